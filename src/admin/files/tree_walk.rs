//! A resumable depth-first walk of the directory tree.
//!
//! The walk keeps one [`Level`] for each directory on the current path, and reads its entries in
//! small batches. Its position is a short list of numbers, so a listing can continue in a later
//! request without any state in the daemon. Those numbers are the cookies of directory entries.

use std::collections::VecDeque;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{DentryRecord, MetadataError, Namespace};

/// Number of entries read per batch.
const ENTRIES_PER_READ: usize = 64;

/// The walk's position in one directory on the current path.
struct Level {
    directory: Ino,
    path: Vec<u8>,
    /// Cookie of the last visited entry.
    cookie: u64,
    /// The entries that have been read but not visited.
    buffered: VecDeque<(Name, DentryRecord)>,
}

/// The position of a walk: the cookie of the last visited entry in each directory on the current
/// path.
///
/// Cookies are stable and never reused, so an entry that exists throughout the walk is visited
/// exactly once, despite concurrent changes.
pub(crate) struct TreeWalk {
    levels: Vec<Level>,
}

impl TreeWalk {
    /// Starts a walk of everything below `directory`.
    pub fn below(directory: Ino, path: Vec<u8>) -> Self {
        Self { levels: vec![Level::new(directory, path)] }
    }

    /// Resumes a walk at a [`TreeWalk::position`], skipping directories that have been removed.
    pub fn resume(
        namespace: &Namespace,
        directory: Ino,
        path: Vec<u8>,
        position: &[u64],
    ) -> Result<Self, MetadataError> {
        let mut walk = Self::below(directory, path);
        for (depth, cookie) in position.iter().enumerate() {
            let Some(level) = walk.levels.last_mut() else { break };
            level.cookie = *cookie;
            if depth + 1 == position.len() {
                break;
            }

            // Read the entry with this cookie, which is the subdirectory that the walk was inside.
            let page = namespace.read_directory(level.directory, cookie.saturating_sub(1), 1)?;
            let Some((name, dentry)) = page.entries.into_iter().next() else { break };
            if dentry.cookie != *cookie || dentry.kind != FileKind::Directory {
                break;
            }

            let path = level.path_of(&name);
            walk.levels.push(Level::new(dentry.ino, path));
        }

        Ok(walk)
    }

    /// Returns the position to pass to `resume`.
    pub fn position(&self) -> Vec<u64> {
        self.levels.iter().map(|level| level.cookie).collect()
    }

    /// Returns the next entry and its path, or `None` at the end. A directory precedes its entries.
    pub fn next(
        &mut self,
        namespace: &Namespace,
    ) -> Result<Option<(Vec<u8>, DentryRecord)>, MetadataError> {
        while let Some(level) = self.levels.last_mut() {
            if level.buffered.is_empty() {
                let page =
                    namespace.read_directory(level.directory, level.cookie, ENTRIES_PER_READ)?;
                level.buffered = page.entries.into();
            }

            let Some((name, dentry)) = level.buffered.pop_front() else {
                self.levels.pop();
                continue;
            };
            level.cookie = dentry.cookie;
            let path = level.path_of(&name);
            if dentry.kind == FileKind::Directory {
                self.levels.push(Level::new(dentry.ino, path.clone()));
            }
            return Ok(Some((path, dentry)));
        }

        Ok(None)
    }
}

impl Level {
    fn new(directory: Ino, path: Vec<u8>) -> Self {
        Self { directory, path, cookie: 0, buffered: VecDeque::new() }
    }

    fn path_of(&self, name: &Name) -> Vec<u8> {
        let mut path = self.path.clone();
        if !path.is_empty() && !path.ends_with(b"/") {
            path.push(b'/');
        }
        path.extend_from_slice(name.as_bytes());
        path
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cairnfs_base::types::Timestamp;
    use cairnfs_metadata::{MemoryEngine, NewNode};

    use super::*;

    fn make(tree: &Namespace, parent: Ino, name: &str, kind: FileKind) -> Ino {
        let now = Timestamp::default();
        let target = Vec::new();
        let umask = None;
        let node = NewNode { kind, mode: 0o755, uid: 0, gid: 0, umask, rdev: 0, target, now };
        tree.create(parent, &Name::new(name).unwrap(), &node).unwrap().ino
    }

    fn remaining_paths(tree: &Namespace, mut walk: TreeWalk) -> Vec<String> {
        let mut paths = Vec::new();
        while let Some((path, _)) = walk.next(tree).unwrap() {
            paths.push(String::from_utf8(path).unwrap());
        }
        paths
    }

    #[test]
    fn walk_resumes_after_visited_entries_are_removed() {
        let tree =
            Namespace::open(Arc::new(MemoryEngine::default()), Timestamp::default()).unwrap();
        let file = FileKind::File;
        let directory = FileKind::Directory;
        let outer = make(&tree, Ino::ROOT, "a", directory);
        for n in 0..150 {
            make(&tree, outer, &format!("f{n}"), file);
        }

        let deep = make(&tree, outer, "deep", directory);
        make(&tree, deep, "x", file);
        make(&tree, deep, "y", file);
        make(&tree, Ino::ROOT, "z", file);
        let all_paths = remaining_paths(&tree, TreeWalk::below(Ino::ROOT, Vec::new()));
        assert_eq!(all_paths.len(), 155);
        assert_eq!(all_paths[151..], ["a/deep", "a/deep/x", "a/deep/y", "z"]);

        // Resume from every possible position.
        for visited_count in 0..all_paths.len() {
            let mut walk = TreeWalk::below(Ino::ROOT, Vec::new());
            for _ in 0..visited_count {
                walk.next(&tree).unwrap();
            }
            let resumed_walk =
                TreeWalk::resume(&tree, Ino::ROOT, Vec::new(), &walk.position()).unwrap();
            assert_eq!(
                remaining_paths(&tree, resumed_walk),
                all_paths[visited_count..],
                "{visited_count}"
            );
        }

        // Resuming inside a removed directory continues after it.
        let mut walk = TreeWalk::below(Ino::ROOT, Vec::new());
        for _ in 0..153 {
            walk.next(&tree).unwrap();
        }

        let position = walk.position();
        for name in ["x", "y"] {
            tree.unlink(deep, &Name::new(name).unwrap(), Timestamp::default()).unwrap();
        }

        tree.entries.rmdir(outer, &Name::new("deep").unwrap(), Timestamp::default()).unwrap();
        let resumed_walk = TreeWalk::resume(&tree, Ino::ROOT, Vec::new(), &position).unwrap();
        assert_eq!(remaining_paths(&tree, resumed_walk), ["z"]);
    }
}
