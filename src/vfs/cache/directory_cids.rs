//! The cache of directory CIDs.
//!
//! A directory's CID depends on everything below it, so a change invalidates all of its ancestors.
//! Each change also raises the version of the tree, and a CID that was computed across a change is
//! not kept.
//!
//! A *walk* is the traversal of a subtree that computes a CID. Its result is a [`Link`], which is
//! the CID together with the size of what it names.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::content::Link;
use cairnfs_base::types::Ino;
use quick_cache::sync::Cache;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Concurrent tree walks. Each holds the names of the directories on its path in memory. Further
/// callers wait without a thread, and often find their result cached afterwards.
const MAX_WALKS: usize = 2;
const MIN_CAPACITY: usize = 16;

#[derive(Clone, Copy)]
struct CachedLink {
    link: Link,
    /// The version of the tree at which the link was computed.
    version: u64,
}

/// The links of the directories whose CID has been computed and is still valid.
pub struct DirectoryCidCache {
    links: Cache<Ino, CachedLink>,
    tree_version: AtomicU64,
    walk_permits: Arc<Semaphore>,
}

impl DirectoryCidCache {
    pub fn new(capacity: usize) -> Self {
        Self {
            links: Cache::new(capacity.max(MIN_CAPACITY)),
            tree_version: AtomicU64::new(0),
            walk_permits: Arc::new(Semaphore::new(MAX_WALKS)),
        }
    }

    pub fn len(&self) -> usize {
        self.links.len()
    }

    pub fn get(&self, directory: Ino) -> Option<Link> {
        self.get_since(directory, u64::MAX)
    }

    /// Returns a link that has been valid at least since version `walk_version`.
    pub(crate) fn get_since(&self, directory: Ino, walk_version: u64) -> Option<Link> {
        let cached = self.links.get(&directory)?;
        (cached.version <= walk_version).then_some(cached.link)
    }

    /// Waits for permission to walk a tree.
    pub(crate) fn walk_permit(
        &self,
    ) -> impl Future<Output = Result<OwnedSemaphorePermit, AcquireError>> + Send + use<> {
        Arc::clone(&self.walk_permits).acquire_owned()
    }

    /// The version to read before a walk begins.
    pub fn version(&self) -> u64 {
        self.tree_version.load(Ordering::Acquire)
    }

    /// Caches the result of a walk that began at version `walk_version`, unless the tree has
    /// changed.
    pub fn insert(&self, directory: Ino, link: Link, walk_version: u64) {
        // A change raises the version before it removes entries. In this order, either the change
        // removes the new entry or the check below sees the change.
        if self.version() == walk_version {
            self.links.insert(directory, CachedLink { link, version: walk_version });
        }
        if self.version() != walk_version {
            self.links.remove_if(&directory, |cached| cached.version == walk_version);
        }
    }

    /// Records a change of the tree. Returns whether there are entries that it may invalidate.
    pub fn note_change(&self) -> bool {
        self.tree_version.fetch_add(1, Ordering::AcqRel);
        !self.links.is_empty()
    }

    /// Invalidates a directory and its ancestors.
    pub(crate) fn invalidate_path<E>(
        &self,
        directory: Ino,
        parent_of: impl Fn(Ino) -> Result<Ino, E>,
    ) -> Result<(), E> {
        if !self.note_change() {
            return Ok(());
        }

        let mut ancestor = directory;
        loop {
            self.links.remove(&ancestor);
            if ancestor == Ino::ROOT {
                return Ok(());
            }
            ancestor = parent_of(ancestor)?;
        }
    }

    /// Invalidates every entry, and the results of the walks in progress.
    pub(crate) fn invalidate_all(&self) {
        self.tree_version.fetch_add(1, Ordering::AcqRel);
        self.links.clear();
    }

    /// Drops one entry without raising the version.
    pub fn remove(&self, directory: Ino) {
        self.links.remove(&directory);
    }

    /// Drops the matching entries without raising the version.
    pub(crate) fn remove_matching(&self, matches: impl Fn(&Ino) -> bool) {
        self.links.retain(|ino, _| !matches(ino));
    }

    /// Drops every entry without raising the version.
    pub fn clear(&self) {
        self.links.clear();
    }
}
