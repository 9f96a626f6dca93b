//! Follows a path back through the saved states, across renames of it and of the folders above it.
//!
//! A state that has the path itself shows what was there, so a file that is saved by a rename keeps
//! its history. Only where the path is missing, the inodes that it has led through in later states
//! are looked for under other names.

use std::collections::HashSet;
use std::rc::Rc;

use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::{ErrorCode, Result};
use cairnfs_base::types::{Ino, Name, cid};
use cairnfs_volume::lookup::split_path;

use super::open::{OpenState, Timeline};
use super::state::{Source, State, joined};
use crate::trash::tree::{TRASH, TrashTree, TrashVersion};

/// The number of former paths that are remembered.
const MAX_ALIASES: usize = 64;
/// The number of characters from the end of its CID that name a version in the trash.
const TRASH_NAME_CHARS: usize = 8;

/// What a state has for a path.
#[derive(Clone)]
pub(crate) struct Found {
    /// The path that it had then, from the volume's root.
    pub names: Vec<Name>,
    pub node: Node,
}

/// A path in one state that covers it.
#[derive(Clone)]
pub(crate) struct PathState {
    pub state: State,
    /// `None` if the path did not exist then.
    pub found: Option<Found>,
}

impl PathState {
    pub fn node(&self) -> Option<&Node> {
        self.found.as_ref().map(|found| &found.node)
    }
}

/// The result of looking a path up in one state.
enum Lookup {
    Found(Box<Found>),
    Absent,
    /// The state is of another directory, or has left the path out.
    NotCovered,
}

/// A path under which the subject of a trail has been seen.
struct Alias {
    names: Vec<Name>,
    /// For each name, the inode that it had in the oldest state so far that has it.
    inodes: Vec<Option<Ino>>,
}

/// What is known about a path from the states that have been visited, newest first.
struct Trail {
    /// The first is the path that the user has named, and the last is the oldest.
    aliases: Vec<Alias>,
    /// The inodes that were searched in vain in a backup of a directory, which is a slow search.
    /// Older backups of that directory are not searched again.
    not_in_backups: HashSet<(String, Ino)>,
}

/// Returns the number that a node has in the live tree.
fn live_inode(node: &Node) -> Option<Ino> {
    node.inode.map(|ino| ino.in_tree_of(Ino::ROOT))
}

impl Alias {
    fn new(names: Vec<Name>) -> Self {
        Self { inodes: vec![None; names.len()], names }
    }

    /// Looks the path up. Returns the result, and the number of its names that lead to the inodes
    /// that they had before, or to any if none is known.
    fn look_up(&mut self, open: &OpenState<'_>) -> Result<(Lookup, usize)> {
        let Some(below_top) = open.state.scope(&self.names) else {
            return Ok((Lookup::NotCovered, 0));
        };
        let top_depth = self.names.len() - below_top.len();
        let nodes = open.nodes_along(below_top)?;
        let is_found = nodes.len() == below_top.len();
        let last = nodes.last().unwrap_or(&open.top);

        // Only a path that exists shows which inodes belong to the subject.
        let is_own = open.state.backup().is_none_or(|backup| backup.is_own);
        let mut unmoved = top_depth;
        for (depth, node) in (top_depth..).zip(&nodes).filter(|_| is_own) {
            let known = &mut self.inodes[depth];
            if known.is_none() || *known == live_inode(node) {
                unmoved = depth + 1;
            }
            if is_found || known.is_none() {
                *known = live_inode(node).or(*known);
            }
        }

        if is_found {
            return Ok((
                Lookup::Found(Box::new(Found { names: self.names.clone(), node: last.clone() })),
                unmoved,
            ));
        }
        let lookup =
            if is_omitted(open, below_top, &nodes)? { Lookup::NotCovered } else { Lookup::Absent };
        Ok((lookup, unmoved))
    }
}

/// Returns whether a state would lack the path `below_top` even if that had existed. `nodes` are
/// those of its first names.
fn is_omitted(open: &OpenState<'_>, below_top: &[Name], nodes: &[Node]) -> Result<bool> {
    let Some(backup) = open.state.backup() else { return Ok(false) };
    let mut directory = Some(nodes.last().unwrap_or(&open.top));
    for end in nodes.len() + 1..=below_top.len() {
        // The last name may have been a directory or not.
        let path = joined(&below_top[..end]);
        if open.tree().omits(directory.take(), &path, true)? {
            return Ok(true);
        }
    }
    Ok(backup.manifest.backend.is_some())
}

impl Trail {
    /// Finds the subject in a state, which must be older than those visited so far.
    fn visit(&mut self, open: &OpenState<'_>) -> Result<Lookup> {
        let mut outcome = Lookup::NotCovered;
        let mut unmoved = Vec::new();
        for alias in &mut self.aliases {
            let (lookup, unmoved_names) = alias.look_up(open)?;
            match lookup {
                Lookup::Found(_) => return Ok(lookup),
                Lookup::Absent => outcome = Lookup::Absent,
                Lookup::NotCovered => {}
            }
            unmoved.push(unmoved_names);
        }

        // The numbers of another volume's inodes mean nothing here.
        if open.state.backup().is_some_and(|backup| !backup.is_own) {
            return Ok(outcome);
        }
        for (position, unmoved) in unmoved.into_iter().enumerate().rev() {
            if let Some(found) = self.find_renamed(open, position, unmoved)? {
                return Ok(Lookup::Found(Box::new(found)));
            }
        }
        Ok(outcome)
    }

    /// Looks for the inodes of one alias under other names, the deepest first. Its first `unmoved`
    /// names are known to be in place.
    fn find_renamed(
        &mut self,
        open: &OpenState<'_>,
        position: usize,
        unmoved: usize,
    ) -> Result<Option<Found>> {
        for depth in (unmoved..self.aliases[position].names.len()).rev() {
            let Some(ino) = self.aliases[position].inodes[depth] else { continue };
            let Some(below_top) = self.path_of(open, ino)? else { continue };

            let (top, _) = split_path(open.state.top_path().as_bytes())?;
            let rest = &self.aliases[position].names[depth + 1..];
            let mut alias = Alias::new([top.as_slice(), &below_top, rest].concat());
            let (lookup, _) = alias.look_up(open)?;

            let is_new = self.aliases.iter().all(|known| known.names != alias.names);
            if is_new && self.aliases.len() < MAX_ALIASES {
                self.aliases.push(alias);
            }
            if let Lookup::Found(found) = lookup {
                return Ok(Some(*found));
            }
        }
        Ok(None)
    }

    /// Returns the names that lead from the top of a state to the inode `ino`.
    fn path_of(&mut self, open: &OpenState<'_>, ino: Ino) -> Result<Option<Vec<Name>>> {
        if live_inode(&open.top) == Some(ino) {
            return Ok(Some(Vec::new()));
        }
        let Some(backup) = open.state.backup() else {
            return Ok(open.tree().path_of(&open.top, ino)?);
        };

        let key = (backup.manifest.path.clone(), ino);
        if self.not_in_backups.contains(&key) {
            return Ok(None);
        }
        let path = open.tree().path_of(&open.top, ino)?;
        if path.is_none() {
            self.not_in_backups.insert(key);
        }
        Ok(path)
    }
}

/// Looks a path up in each of `states` that covers it, and in the current tree, which comes last. A
/// backup that cannot be read is left out, and noted in the timeline.
pub(crate) fn history(
    timeline: &Timeline<'_>,
    states: &[State],
    names: &[Name],
) -> Result<Vec<PathState>> {
    let current = State::current(timeline.volume);
    let mut trail =
        Trail { aliases: vec![Alias::new(names.to_vec())], not_in_backups: HashSet::new() };
    let mut path_states = Vec::new();
    for state in states.iter().chain([&current]).rev() {
        timeline.interruption.check("the search")?;
        let found = match timeline.open(state).and_then(|open| trail.visit(&open)) {
            Ok(Lookup::Found(found)) => Some(*found),
            Ok(Lookup::Absent) => None,
            Ok(Lookup::NotCovered) => continue,
            Err(error) if state.backup().is_some() => {
                timeline.note_failure(state, error);
                continue;
            }
            // The state has just been removed.
            Err(error) if error.code == ErrorCode::NotFound => continue,
            Err(error) => return Err(error),
        };
        path_states.push(PathState { state: state.clone(), found });
    }

    path_states.reverse();
    Ok(path_states)
}

/// Returns the state that stands for `tree`, a part of the trash.
pub(crate) fn trash_state(tree: TrashTree) -> State {
    let time = tree.newest_change();
    State::new(TRASH.into(), time, time.as_nanos(), Source::Trash(Rc::new(tree)))
}

/// Returns the state of the trash that has one version of a file, named after that.
pub(super) fn trash_version_state(tree: TrashTree, node: &Node) -> State {
    let root = node.data().map(|content| cid::text(&content.root)).unwrap_or_default();
    let name = format!("{TRASH}-{}", &root[root.len().saturating_sub(TRASH_NAME_CHARS)..]);
    let mut state = trash_state(tree);
    state.name = name;
    state
}

/// Inserts the versions of a file that only the trash has into its `history`.
pub(super) fn add_trash(
    timeline: &Timeline<'_>,
    history: &mut Vec<PathState>,
    names: &[Name],
) -> Result<()> {
    let is_directory = |path: &PathState| path.node().is_some_and(Node::is_directory);
    if names.is_empty() || history.iter().any(is_directory) {
        return Ok(());
    }

    let in_volume = |path: &&PathState| path.state.backup().is_none();
    let nodes = history.iter().filter(in_volume).filter_map(PathState::node);
    let known: HashSet<_> = nodes.filter_map(|node| Some(node.data()?.root)).collect();
    for version in TrashTree::versions_of(timeline.volume, names, &known)? {
        let position = place_in_history(timeline, history, &version)?;
        let state = trash_version_state(version.tree, &version.node);
        let found = Some(Found { names: names.to_vec(), node: version.node });
        history.insert(position, PathState { state, found });
    }
    Ok(())
}

/// Returns the position of a version from the trash in a path's history.
///
/// The trash records no sequence. But a later version of a path has a higher inode number, or the
/// same one with more commits, and a restore point knows which inodes were created after it. The
/// time decides only what that leaves open.
fn place_in_history(
    timeline: &Timeline<'_>,
    history: &[PathState],
    version: &TrashVersion,
) -> Result<usize> {
    let own = (version.ino, version.commits);
    let mut earliest = 0;
    let mut latest = history.len() - 1;
    for (position, path) in history.iter().enumerate() {
        if matches!(path.state.source, Source::Backup(_) | Source::Trash(_)) {
            continue;
        }

        let other = match path.node().and_then(|node| node.inode) {
            Some(ino) => {
                let (view, _) = path.state.view(timeline.volume)?;
                let record = view.find_inode(ino)?;
                record.map(|record| (ino.in_tree_of(Ino::ROOT), record.version))
            }
            None => None,
        };
        let precedes_inode =
            matches!(&path.state.source, Source::Point(point) if point.first_new_ino <= own.0.0);
        if precedes_inode || other.is_some_and(|other| other < own) {
            earliest = position + 1;
        } else if other.is_some() {
            latest = latest.min(position);
        }
    }

    let time = version.tree.newest_change().as_nanos();
    let by_time = history.iter().take_while(|path| path.state.sequence <= time).count();
    Ok(by_time.max(earliest).min(latest))
}
