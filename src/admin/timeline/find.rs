//! `cairn find`: searches the names of the current tree and of every saved state.
//!
//! Each path is listed once, with the newest state that has it. Restore points share almost all
//! names with the current tree, so only the entries that were removed after them are read. Backups
//! share most directories, each of which is read once.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use cairnfs_archive::backup::error::catch_damage;
use cairnfs_archive::backup::patterns::NamePattern;
use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::{Error, ErrorCode, Result, damaged, not_found};
use cairnfs_base::types::{Cid, FileKind, Name, cid, printable};
use cairnfs_metadata::MetadataError;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::restore_points::{FindNames, FoundName, FoundNames};
use xxhash_rust::xxh3::xxh3_128;

use super::deleted::{DirectoryNames, open_point};
use super::open::{Contact, Timeline};
use super::select::unless_unknown;
use super::state::{Source, State, is_hidden, joined, path_of};
use super::trail::{history, trash_version_state};
use crate::operation::{Context, Operation, Registered, register};
use crate::trash::tree::TrashTree;

pub(crate) const OPERATIONS: &[Registered] = &[register::<FindNames>()];

/// The number of searched listings at which their set is emptied.
const MAX_SEARCHED: usize = 1 << 20;
/// Number of directories between progress reports.
const PROGRESS_EVERY: u64 = 256;

/// The newest state that has a matching path.
struct Match {
    state: Rc<State>,
    kind: FileKind,
    size: u64,
}

/// One search in progress.
struct Search<'s, 't> {
    timeline: &'s Timeline<'t>,
    pattern: &'s NamePattern,
    limit: usize,
    progress: Progress<'s>,
    matches: BTreeMap<Vec<Name>, Match>,
    has_more: bool,
    /// A hash of the path and the listing of each directory of a backup that has been searched.
    searched: HashSet<u128>,
    directories: u64,
}

impl Search<'_, '_> {
    fn add(&mut self, names: Vec<Name>, state: &Rc<State>, node: &Node) {
        let is_full = self.matches.len() >= self.limit;
        let found = Match { state: Rc::clone(state), kind: node.kind, size: node.size() };
        match self.matches.entry(names) {
            Entry::Vacant(_) if is_full => self.has_more = true,
            Entry::Vacant(entry) => drop(entry.insert(found)),
            Entry::Occupied(mut entry) if entry.get().state.sequence < state.sequence => {
                entry.insert(found);
            }
            Entry::Occupied(_) => {}
        }
    }

    /// Returns whether a directory has yet to be searched, and notes that it now has been.
    fn is_new(&mut self, names: &[Name], listing: Option<&Cid>) -> bool {
        let Some(listing) = listing else { return true };
        if self.searched.len() == MAX_SEARCHED {
            self.searched.clear();
        }
        self.searched.insert(xxh3_128(&[cid::bytes(listing), joined(names)].concat()))
    }

    /// Searches the directory `top`, which `state` has at the path `names`.
    fn search_tree(&mut self, state: &State, names: Vec<Name>, top: Node) -> Result<()> {
        let timeline = self.timeline;
        let pattern = self.pattern;
        let open = timeline.open(state)?;
        let state = Rc::new(state.clone());
        let mut pending = vec![(names, top)];
        while let Some((names, directory)) = pending.pop() {
            if !directory.is_directory() || !self.is_new(&names, directory.listing.as_ref()) {
                continue;
            }
            self.directories += 1;
            if self.directories.is_multiple_of(PROGRESS_EVERY) {
                timeline.interruption.check("the search")?;
                let what = "folders searched".into();
                (self.progress)(ProgressReport { what, done: self.directories, total: None });
            }

            let is_loaded = |name: &[u8], is_directory| {
                (is_directory || pattern.matches(name)) && !is_hidden(name)
            };
            let searched = open.tree().entries_where(&directory, Box::new(is_loaded));
            let searched = searched.and_then(|entries| {
                for entry in entries {
                    let (name, node) = entry?;
                    let is_match = pattern.matches(name.as_bytes());
                    let path = [names.as_slice(), &[name]].concat();
                    if is_match {
                        self.add(path.clone(), &state, &node);
                    }
                    pending.extend(node.is_directory().then_some((path, node)));
                }
                Ok(())
            });
            if let Err(reason) = catch_damage(searched)? {
                timeline.note_failure(&state, damaged(format!("{}: {reason}", path_of(&names))));
            }
        }
        Ok(())
    }

    /// Like [`Self::search_tree`]. A backup that cannot be read is noted, and does not end the search.
    fn search_state(&mut self, state: &State, names: Vec<Name>, top: Node) -> Result<()> {
        match self.search_tree(state, names, top) {
            Err(error) if state.backup().is_some() => self.timeline.note_failure(state, error),
            // The snapshot has just been removed.
            Err(Error { code: ErrorCode::NotFound, .. }) => {}
            outcome => return outcome,
        }
        self.timeline.interruption.check("the search")
    }

    /// Searches the names that restore points have and the current tree lacks. `folders` are the
    /// paths that the searched folder has had.
    fn search_points(&mut self, folders: &HashSet<Vec<Name>>) -> Result<(), MetadataError> {
        let namespace = &self.timeline.volume.namespace;
        let mut states = BTreeMap::new();
        for state in &self.timeline.in_volume {
            if let Source::Point(point) = &state.source {
                states.insert(point.number, Rc::new(state.clone()));
            }
        }

        let mut directory_names = DirectoryNames::default();
        namespace.versions.each_former_entry(None, &mut |point, directory, name| {
            if is_hidden(name.as_bytes()) || !self.pattern.matches(name.as_bytes()) {
                return Ok(());
            }
            let Some(state) = states.get(&point.number) else { return Ok(()) };
            let Some(view) = open_point(namespace, point.number)? else { return Ok(()) };
            let Some(mut names) = directory_names.path_of(&view, point.number, directory)? else {
                return Ok(());
            };

            if folders.iter().any(|folder| names.starts_with(folder))
                && let Some(ino) = view.resolve(directory, std::slice::from_ref(&name))?
            {
                names.push(name);
                self.add(names, state, &Node::load(&view, ino)?);
            }
            Ok(())
        })
    }

    fn search_all(&mut self, folder: &[Name], contact: Contact) -> Result<()> {
        let timeline = self.timeline;
        let states = timeline.states(contact)?;
        let mut folders = HashSet::from([folder.to_vec()]);
        for path in history(timeline, &states, folder)?.into_iter().rev() {
            let Some(found) = path.found else { continue };
            folders.insert(found.names.clone());
            if !matches!(path.state.source, Source::Point(_)) && !self.has_more {
                self.search_state(&path.state, found.names, found.node)?;
            }
        }

        // A snapshot or a backup may also be of a directory below the folder.
        for state in states.iter().rev() {
            let (top, _) = split_path(state.top_path().as_bytes())?;
            if top.len() > folder.len() && top.starts_with(folder) && !self.has_more {
                let node = timeline.open(state)?.top;
                if top.last().is_some_and(|name| self.pattern.matches(name.as_bytes())) {
                    self.add(top.clone(), &Rc::new(state.clone()), &node);
                }
                self.search_state(state, top, node)?;
            }
        }

        self.search_points(&folders)?;
        let is_wanted = |name: &Name| self.pattern.matches(name.as_bytes());
        for version in TrashTree::deleted_files(timeline.volume, &is_wanted)? {
            // The trash's time says too little to displace a state that has the path.
            if version.names.starts_with(folder) && !self.matches.contains_key(&version.names) {
                let state = Rc::new(trash_version_state(version.tree, &version.node));
                self.add(version.names, &state, &version.node);
            }
        }
        Ok(())
    }
}

fn find(
    timeline: &Timeline<'_>,
    request: &FindNames,
    progress: Progress<'_>,
) -> Result<FoundNames> {
    let (folder, _) = split_path(&request.path)?;
    let mut search = Search {
        timeline,
        pattern: &NamePattern::new(&request.pattern)?,
        limit: request.limit as usize,
        progress,
        matches: BTreeMap::new(),
        has_more: false,
        searched: HashSet::new(),
        directories: 0,
    };
    search.search_all(&folder, Contact::Brief)?;
    if search.matches.is_empty() && timeline.is_waiting_for_target() {
        search.searched.clear();
        search.search_all(&folder, Contact::Patient)?;
    }

    let describe = |(names, found): (Vec<Name>, Match)| FoundName {
        path: path_of(&names),
        at: found.state.moment(),
        kind: found.kind.as_str().to_owned(),
        size: (found.kind == FileKind::File).then_some(found.size),
    };
    let paths: Vec<FoundName> = search.matches.into_iter().map(describe).collect();
    if paths.is_empty() && !search.has_more {
        return Err(nothing_matches(timeline, &request.pattern, &folder));
    }
    Ok(FoundNames { paths, has_more: search.has_more, notes: timeline.notes() })
}

fn nothing_matches(timeline: &Timeline<'_>, pattern: &str, folder: &[Name]) -> Error {
    let pattern = printable(pattern);
    let absence = not_found(format!(
        "no name in {} matches `{pattern}`, now or in any saved state",
        path_of(folder)
    ));
    unless_unknown(timeline, &format!("a name that matches `{pattern}`"), absence)
}

impl Operation for FindNames {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<FoundNames> {
        Timeline::with(volume, client, &self.keys, |timeline| find(timeline, &self, progress))
    }
}
