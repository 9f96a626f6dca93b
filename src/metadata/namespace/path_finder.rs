//! Finds the paths of files by their content, for messages and listings.
//!
//! There is no index from roots to inodes, so a lookup scans the inode table. The scan is bounded,
//! and its results are cached.

use std::collections::{HashMap, hash_map};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::{Cid, Ino, Name, printable_path};
use quick_cache::sync::Cache;

use crate::checkpoint::change::Change;
use crate::checkpoint::tables::Table;
use crate::engine::scan::continue_if;
use crate::error::{MetadataError, Result};
use crate::namespace::limits::SNAPSHOTS_FOLDER;
use crate::open::Namespace;
use crate::records::PinState;

/// Maximum number of inodes read per lookup.
const SCAN_LIMIT: usize = 2_000_000;
/// Maximum number of inodes read for the further paths of shared contents, which are not cached.
const SHARED_SCAN_LIMIT: usize = 100_000;
/// Directory entries read at a time.
const PAGE: usize = 1024;
/// Number of roots whose lookup is cached.
const CACHE_ENTRIES: usize = 4096;
/// The time for which a failed lookup is cached.
const MISS_TTL: Duration = Duration::from_mins(1);

/// A name in a directory of a file that has the content `root`.
struct Entry {
    root: Cid,
    directory: Ino,
    name: Name,
}

impl Entry {
    /// Returns the printable path of the entry, given the path of its directory.
    fn path_in(&self, directory_path: &[u8]) -> String {
        let parent = directory_path.strip_suffix(b"/").unwrap_or(directory_path);
        printable_path(&[parent, b"/", self.name.as_bytes()].concat())
    }
}

/// The cached result of a lookup: the entry of a file with the content, or the time at which none
/// was found.
#[derive(Clone)]
enum CachedLookup {
    Found { directory: Ino, name: Name },
    Missed(Instant),
}

/// Maps a root CID to the path of one file with that content.
pub struct PathFinder {
    namespace: Arc<Namespace>,
    cache: Cache<Cid, CachedLookup>,
}

impl PathFinder {
    pub fn new(namespace: Arc<Namespace>) -> Self {
        Self { namespace, cache: Cache::new(CACHE_ENTRIES) }
    }

    /// Returns a printable path from the volume root for each of `roots`. Roots without a named
    /// file are omitted.
    pub fn paths(&self, roots: impl IntoIterator<Item = Cid>) -> Result<HashMap<Cid, String>> {
        let entries = self.find_entries(roots)?;

        let mut directories = HashMap::new();
        let mut paths = HashMap::new();
        for entry in entries {
            let parent = match directories.entry(entry.directory) {
                hash_map::Entry::Occupied(cached) => cached.into_mut(),
                hash_map::Entry::Vacant(slot) => slot.insert(self.directory_path(entry.directory)?),
            };
            if let Some(parent) = parent {
                paths.insert(entry.root, entry.path_in(parent));
            }

            let Entry { root, directory, name } = entry;
            self.cache.insert(root, CachedLookup::Found { directory, name });
        }

        Ok(paths)
    }

    /// Finds one directory entry for each of `roots`, in the cache or else by a scan.
    fn find_entries(&self, roots: impl IntoIterator<Item = Cid>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut files_to_find = HashMap::new();
        for root in roots {
            match self.cache.get(&root) {
                Some(CachedLookup::Found { directory, name })
                    if self.content_of(directory, &name)? == Some(root) =>
                {
                    entries.push(Entry { root, directory, name });
                }
                Some(CachedLookup::Missed(missed_at)) if missed_at.elapsed() < MISS_TTL => {}
                _ if self.namespace.content(&root)?.is_some_and(|record| record.refs > 0) => {
                    // Cache a miss in advance. The caller replaces it if the scan finds a file.
                    self.cache.insert(root, CachedLookup::Missed(Instant::now()));
                    files_to_find.insert(root, 1);
                }
                // No file has this content, so a scan would find nothing.
                _ => {}
            }
        }

        for (directory, files) in self.scan(files_to_find, SCAN_LIMIT)? {
            entries.extend(self.names_in(directory, files)?);
        }
        Ok(entries)
    }

    /// Returns up to `limit` sorted paths for each root, given with its number of files. Paths in
    /// snapshots come last. On a large volume, a shared content may get only the one path that
    /// [`PathFinder::paths`] finds.
    pub fn several_paths(
        &self,
        roots: &[(Cid, u64)],
        limit: u64,
    ) -> Result<HashMap<Cid, Vec<String>>> {
        let first_paths = self.paths(roots.iter().map(|(root, _)| *root))?;
        let mut paths: HashMap<Cid, Vec<String>> =
            first_paths.into_iter().map(|(root, path)| (root, vec![path])).collect();

        // Only a content that several files share can have further paths.
        let mut files_to_find = HashMap::new();
        for &(root, file_count) in roots {
            if file_count > 1 {
                files_to_find.insert(root, limit.min(file_count));
            }
        }
        for (directory, files) in self.scan(files_to_find, SHARED_SCAN_LIMIT)? {
            let Some(parent) = self.directory_path(directory)? else { continue };
            for entry in self.names_in(directory, files)? {
                let path = entry.path_in(&parent);
                let root_paths = paths.entry(entry.root).or_default();
                if (root_paths.len() as u64) < limit && !root_paths.contains(&path) {
                    root_paths.push(path);
                }
            }
        }

        let in_snapshot =
            |path: &str| path.split('/').nth(1).map(str::as_bytes) == Some(SNAPSHOTS_FOLDER);
        for root_paths in paths.values_mut() {
            root_paths.sort_unstable_by(|a, b| (in_snapshot(a), a).cmp(&(in_snapshot(b), b)));
        }
        Ok(paths)
    }

    /// Returns up to `limit` roots from the replication queue that are below their minimum replica
    /// count, riskiest first.
    pub fn riskiest(&self, limit: usize) -> Result<Vec<Cid>> {
        let mut roots = Vec::new();
        for (_, root) in self.namespace.waiting_page(None)?.into_iter().take(limit) {
            let record = self.namespace.content(&root)?;
            if record.is_some_and(|record| record.pin == PinState::BelowMin) {
                roots.push(root);
            }
        }
        Ok(roots)
    }

    /// Returns the path of a directory, or `None` if it has been removed.
    fn directory_path(&self, directory: Ino) -> Result<Option<Vec<u8>>> {
        Ok(unless_removed(self.namespace.path_of(directory))?.flatten())
    }

    /// Returns the current content of the file `name` in `directory`, if there is one.
    fn content_of(&self, directory: Ino, name: &Name) -> Result<Option<Cid>> {
        let entry = self.namespace.lookup(directory, name);
        let inode = unless_removed(entry.and_then(|entry| self.namespace.inode(entry.ino)))?;
        Ok(inode.and_then(|inode| inode.content))
    }

    /// Reads up to `limit` inodes to find as many files for each root as `files_to_find` says.
    /// Returns the root of each file that was found, grouped by parent directory.
    fn scan(
        &self,
        mut files_to_find: HashMap<Cid, u64>,
        limit: usize,
    ) -> Result<HashMap<Ino, HashMap<Ino, Cid>>> {
        let mut by_directory = HashMap::<_, HashMap<_, _>>::new();
        let mut scanned = 0;
        if files_to_find.is_empty() {
            return Ok(by_directory);
        }

        self.namespace.each_row(&[Table::Inodes], &mut |row| {
            if let Change::Inode(ino, Some(inode)) = row
                && let Some(root) = inode.content
                && inode.nlink > 0
                && let Some(remaining) = files_to_find.get_mut(&root)
            {
                *remaining = remaining.saturating_sub(1);
                if *remaining == 0 {
                    files_to_find.remove(&root);
                }
                by_directory.entry(inode.parent).or_default().insert(ino, root);
            }

            scanned += 1;
            continue_if(!files_to_find.is_empty() && scanned != limit)
        })?;
        Ok(by_directory)
    }

    /// Lists a directory once to find the names of `files`.
    fn names_in(&self, directory: Ino, mut files: HashMap<Ino, Cid>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut after = 0;
        while let Some(page) =
            unless_removed(self.namespace.read_directory(directory, after, PAGE))?
        {
            for (name, entry) in page.entries {
                after = entry.cookie;
                if let Some(root) = files.remove(&entry.ino) {
                    entries.push(Entry { root, directory, name });
                }
            }
            if page.last || files.is_empty() {
                break;
            }
        }

        Ok(entries)
    }
}

/// Maps `NotFound` to `None`, because files and directories may be removed during a lookup.
fn unless_removed<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(MetadataError::NotFound) => Ok(None),
        result => result.map(Some),
    }
}
