//! Lists the deleted paths that the restore points still have.
//!
//! A path counts as deleted if it does not exist now and its inode has lost a name. So a file that
//! was renamed, replaced or already restored is not listed.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use cairnfs_base::types::error::Result;
use cairnfs_base::types::input::time::rfc3339_rounded_up;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{MetadataError, Namespace, RestorePoint, TreeView};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::operations::past::{DeletedPath, DeletedPaths, ListDeleted};

use super::browse::{describe, node_at};
use super::open::Timeline;
use super::state::is_hidden;
use super::trail::history;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListDeleted>()];

/// Number of directory names at which their cache is emptied.
const MAX_CACHED_NAMES: usize = 100_000;
/// Bounds the walk to the root in damaged metadata.
const MAX_DEPTH: usize = 4096;

/// A cache of the names that directories had at restore points. An inode records its parent but not
/// its name, so building a path would otherwise scan the entries of every ancestor each time.
#[derive(Default)]
pub(super) struct DirectoryNames {
    cache: HashMap<DirectoryAtPoint, Name>,
}

#[derive(PartialEq, Eq, Hash)]
struct DirectoryAtPoint {
    point: u64,
    ino: Ino,
}

impl DirectoryNames {
    /// Returns the name of the directory `ino` in `parent`. A miss caches all of its siblings too.
    fn name_in(
        &mut self,
        view: &TreeView<'_>,
        point: u64,
        parent: Ino,
        ino: Ino,
    ) -> Result<Option<Name>, MetadataError> {
        let key = DirectoryAtPoint { point, ino };
        if let Some(name) = self.cache.get(&key) {
            return Ok(Some(name.clone()));
        }

        let mut own_name = None;
        let mut last_name = None;
        loop {
            let page = view.dentries_after(parent, last_name.as_ref())?;
            let Some((name, _)) = page.last() else { return Ok(own_name) };
            last_name = Some(name.clone());
            if self.cache.len() >= MAX_CACHED_NAMES {
                self.cache.clear();
            }

            for (name, entry) in page {
                if entry.kind == FileKind::Directory {
                    self.cache.insert(DirectoryAtPoint { point, ino: entry.ino }, name);
                }
            }
            if own_name.is_none() {
                own_name = self.cache.get(&key).cloned();
            }
        }
    }

    /// Returns the path of a directory at a point, unless it had no visible one.
    pub fn path_of(
        &mut self,
        view: &TreeView<'_>,
        point: u64,
        mut ino: Ino,
    ) -> Result<Option<Vec<Name>>, MetadataError> {
        let mut names = Vec::new();
        while ino != Ino::ROOT && names.len() < MAX_DEPTH {
            let Some(inode) = view.find_inode(ino)? else { break };
            let name = self.name_in(view, point, inode.parent, ino)?;
            let Some(name) = name.filter(|name| !is_hidden(name.as_bytes())) else { break };
            names.push(name);
            ino = inode.parent;
        }
        names.reverse();
        Ok((ino == Ino::ROOT).then_some(names))
    }
}

/// Opens a restore point, unless it has just expired.
pub(super) fn open_point(
    namespace: &Namespace,
    point: u64,
) -> Result<Option<TreeView<'_>>, MetadataError> {
    match namespace.views.at(point) {
        Err(MetadataError::NotFound) => Ok(None),
        view => view.map(Some),
    }
}

/// The position of a deleted path in the listing: the newest point first, and then by path.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    point: Reverse<u64>,
    path: Vec<Name>,
}

/// Collects the newest deletions.
struct Search<'n> {
    volume: &'n Volume,
    current: TreeView<'n>,
    /// The text that a name must contain, in lower case.
    term: Option<String>,
    max_results: usize,
    names: DirectoryNames,
    /// The directory that was visited last. Entries arrive grouped by directory.
    cached_directory: Ino,
    /// The path of that directory at each point, or `None` if its entries are not listed.
    cached_paths: HashMap<u64, Option<Vec<Name>>>,
    results: BTreeMap<Rank, DeletedPath>,
    /// The point of each path in `results`.
    point_of_result: HashMap<Vec<Name>, u64>,
}

impl Search<'_> {
    /// Returns the path that `directory` had, if its deleted entries are listed.
    fn listed_path(
        &mut self,
        point: u64,
        directory: Ino,
    ) -> Result<Option<Vec<Name>>, MetadataError> {
        if self.cached_directory != directory {
            self.cached_directory = directory;
            self.cached_paths.clear();
        }

        let vacant = match self.cached_paths.entry(point) {
            Entry::Occupied(cached) => return Ok(cached.get().clone()),
            Entry::Vacant(vacant) => vacant,
        };

        let Some(view) = open_point(&self.volume.namespace, point)? else { return Ok(None) };
        let mut path = self.names.path_of(&view, point, directory)?;
        if let Some(names) = &path
            // Without a search term, a directory that is itself deleted stands for its entries.
            && self.term.is_none()
            && self.current.find_inode(directory)?.is_none_or(|inode| inode.nlink == 0)
            && self.current.resolve(Ino::ROOT, names)?.is_none()
        {
            path = None;
        }
        Ok(vacant.insert(path).clone())
    }

    /// Returns whether a deletion that was last seen at `point` can enter the results. Once they
    /// are full, only a deletion that is newer than their oldest one can.
    fn has_capacity_for(&self, point: u64) -> bool {
        if self.results.len() < self.max_results {
            return true;
        }
        self.results.keys().next_back().is_none_or(|oldest| Reverse(point) < oldest.point)
    }

    /// Considers one name that `directory` had at `point`, and lists it if it counts as deleted.
    fn visit(
        &mut self,
        point: &RestorePoint,
        directory: Ino,
        name: Name,
    ) -> Result<(), MetadataError> {
        let number = point.number;
        let name_contains =
            |term: &str| String::from_utf8_lossy(name.as_bytes()).to_lowercase().contains(term);
        if is_hidden(name.as_bytes()) || !self.term.as_deref().is_none_or(name_contains) {
            return Ok(());
        }

        if !self.has_capacity_for(number) {
            return Ok(());
        }

        let Some(mut path) = self.listed_path(number, directory)? else { return Ok(()) };
        if self.current.resolve(directory, std::slice::from_ref(&name))?.is_some() {
            return Ok(());
        }

        path.push(name);
        let is_already_listed =
            self.point_of_result.get(&path).is_some_and(|listed_at| *listed_at >= number);
        if is_already_listed || self.current.resolve(Ino::ROOT, &path)?.is_some() {
            return Ok(());
        }

        let Some(view) = open_point(&self.volume.namespace, number)? else { return Ok(()) };
        let Some(old) = node_at(&view, &path)? else { return Ok(()) };
        // If the inode still has as many names as it had then, it was only renamed.
        let Some(ino) = old.inode else { return Ok(()) };
        let links = if old.is_directory() { 1 } else { view.inode(ino)?.nlink };
        if self.current.find_inode(ino)?.is_some_and(|inode| inode.nlink >= links) {
            return Ok(());
        }

        let entry = describe(self.volume, &self.current, &path, &old)?;
        let last_seen = rfc3339_rounded_up(point.created);
        self.insert(number, path, DeletedPath { entry, last_seen });
        Ok(())
    }

    /// Lists `path` as last seen at `point`, in place of any older entry for it. Drops the last
    /// entry if the list then exceeds its limit.
    fn insert(&mut self, point: u64, path: Vec<Name>, deleted: DeletedPath) {
        if let Some(older) = self.point_of_result.insert(path.clone(), point) {
            self.results.remove(&Rank { point: Reverse(older), path: path.clone() });
        }

        self.results.insert(Rank { point: Reverse(point), path }, deleted);
        if self.results.len() > self.max_results
            && let Some((last, _)) = self.results.pop_last()
        {
            self.point_of_result.remove(&last.path);
        }
        debug_assert_eq!(
            self.results.len(),
            self.point_of_result.len(),
            "each path is listed once"
        );
    }
}

impl Operation for ListDeleted {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<DeletedPaths> {
        volume.vfs.finish_restore_point()?;
        let current = volume.namespace.views.now()?;
        // `None` stands for all directories.
        let directories: BTreeSet<Option<Ino>> = if let Some(path) = &self.directory {
            // A directory that was deleted and created again has had several inodes.
            let (names, _) = split_path(path)?;
            let path_states = Timeline::without_backups(volume, |timeline| {
                history(timeline, &timeline.in_volume, &names)
            })?;
            path_states.iter().filter_map(|path| path.node()?.inode).map(Some).collect()
        } else {
            [None].into()
        };

        let limit = usize::from(self.limit);
        let mut search = Search {
            volume,
            current,
            term: self.name.as_deref().map(str::to_lowercase),
            // One result beyond the limit shows whether there are more.
            max_results: limit + 1,
            names: DirectoryNames::default(),
            cached_directory: Ino::ROOT,
            cached_paths: HashMap::new(),
            results: BTreeMap::new(),
            point_of_result: HashMap::new(),
        };

        for directory in directories {
            volume
                .namespace
                .versions
                .each_former_entry(directory, &mut |point, parent, name| {
                    search.visit(point, parent, name)
                })?;
        }

        Ok(DeletedPaths {
            has_more: search.results.len() > limit,
            paths: search.results.into_values().take(limit).collect(),
            is_recording: volume.restore_points.interval().is_some(),
        })
    }
}
