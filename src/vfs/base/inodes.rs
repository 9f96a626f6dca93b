//! Reads inodes through the caches, and keeps those in step with the metadata.
//!
//! A record comes from the first source that has it: the in-memory node of an open or dirty file,
//! the inode cache, or the metadata engine. Code that changes a stored record must then reload or
//! invalidate it, so that the first two do not go stale.

use std::sync::Arc;

use cairnfs_base::runtime::lock_order::{OrderedMutex, OrderedMutexGuard};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, printable_path};
use cairnfs_metadata::{InodeFlags, InodeRecord, MetadataError, Tree};

use super::following::FollowedTree;
use crate::cache::directory_cids::DirectoryCidCache;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::error::Result;
use crate::lock_order::DIRECTORY_STRIPE;
use crate::node::{Node, NodeTable};
use crate::node_state::NodeState;
use crate::shared::Shared;

/// Number of lock stripes that the directories share.
const STRIPES: usize = 256;

/// Maximum directory entries searched to find an inode's path for an event. In a large directory, a
/// full search would take longer than the change itself.
const MAX_PATH_SEARCH_ENTRIES: u64 = 4096;

fn stripe_of(Ino(number): Ino) -> usize {
    number as usize % STRIPES
}

/// The locks of two directories, which are released on drop.
pub(crate) struct DirectoryPairGuard<'g> {
    _lower: OrderedMutexGuard<'g, ()>,
    /// `None` if the directories share a lock.
    _higher: Option<OrderedMutexGuard<'g, ()>>,
}

component! {
    /// The inodes as readers see them, and the directories' locks.
    pub struct Inodes(
        shared: &Shared,
        kernel: &Arc<KernelCaches>,
        following: &Arc<FollowedTree>,
    ) {
        stripes: Vec<OrderedMutex<()>> =
            (0..STRIPES).map(|_| OrderedMutex::new(&DIRECTORY_STRIPE, ())).collect(),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        directory_cids: Arc<DirectoryCidCache> = Arc::clone(&shared.directory_cids),
        kernel: Arc<KernelCaches> = Arc::clone(kernel),
        following: Arc<FollowedTree> = Arc::clone(following),
    }
}

impl Inodes {
    /// Returns the inode's path for use in an event, or its number if a short search finds no path.
    pub(crate) fn event_subject(&self, ino: Ino) -> String {
        match self.tree.path_within(ino, MAX_PATH_SEARCH_ENTRIES).unwrap_or_default() {
            Some(path) => printable_path(&path),
            None => format!("inode {ino}"),
        }
    }

    /// Takes the lock that serializes changes to a directory's entries. Several directories share
    /// each lock.
    pub(crate) fn lock_directory(&self, directory: Ino) -> OrderedMutexGuard<'_, ()> {
        self.stripes[stripe_of(directory)].lock()
    }

    /// Locks two directories, in a fixed order to avoid deadlock.
    pub(crate) fn lock_two_directories(&self, from: Ino, to: Ino) -> DirectoryPairGuard<'_> {
        let from_stripe = stripe_of(from);
        let to_stripe = stripe_of(to);
        if from_stripe == to_stripe {
            return DirectoryPairGuard { _lower: self.stripes[from_stripe].lock(), _higher: None };
        }

        let lower = self.stripes[from_stripe.min(to_stripe)].lock();
        let higher = self.stripes[from_stripe.max(to_stripe)].lock();
        DirectoryPairGuard { _lower: lower, _higher: Some(higher) }
    }

    /// Returns the in-memory state of an inode, and loads it if there is none.
    pub fn node(&self, ino: Ino) -> Result<Arc<Node>> {
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node);
        }

        loop {
            let version = self.inode_cache.version(ino);
            let record = self.record(ino)?;
            // Each change of the record raises the version. Insert under the version's lock, so
            // that a stale record is never published, and load again if it has changed.
            let guard = self.inode_cache.lock(ino);
            if guard.version() == version {
                return self.nodes.get_or_load(ino, || Ok(record));
            }
        }
    }

    /// Returns the inode record as readers see it, including uncommitted writes.
    pub fn record(&self, ino: Ino) -> Result<InodeRecord> {
        if let Some(node) = self.nodes.get(ino) {
            return Ok(node.row());
        }
        if let Some(record) = self.inode_cache.get(ino) {
            return Ok(record);
        }

        let version = self.inode_cache.version(ino);
        let record = self.following.stored_record(ino)?;
        self.inode_cache.insert(ino, record.clone(), version);
        Ok(record)
    }

    /// Refreshes the caches and in-memory state of inodes whose records changed in the engine. Each
    /// record is read under the state lock, so a concurrent commit is either included in it or runs
    /// afterwards.
    pub fn reload(&self, inos: &[Ino]) -> Result<()> {
        for ino in inos {
            self.inode_cache.invalidate(*ino);
            if let Some(node) = self.nodes.get(*ino) {
                let mut state = node.state.write();
                match self.tree.inode(*ino) {
                    Ok(record) => state.apply_stored_record(record),
                    Err(MetadataError::NotFound) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }

        Ok(())
    }

    /// Waits for the changes of directories that are in progress.
    pub(crate) fn await_directory_changes(&self) {
        for stripe in &self.stripes {
            drop(stripe.lock());
        }
    }

    /// Invalidates the CIDs of a directory and its ancestors.
    pub(crate) fn invalidate_directory_cids(&self, directory: Ino) -> Result<()> {
        self.directory_cids.invalidate_path(directory, |ino| Ok(self.record(ino)?.parent))
    }

    /// Invalidates all cached directory CIDs. The next request recomputes a CID and stores its DAG
    /// nodes again, since no record keeps those in the store.
    pub(crate) fn forget_directory_cids(&self) {
        self.directory_cids.invalidate_all();
    }

    /// Invalidates the CIDs of all directories that contain a file whose content changed.
    pub(crate) fn content_changed(&self, ino: Ino) -> Result<()> {
        if self.directory_cids.note_change() {
            for parent in self.tree.parents(ino)? {
                self.invalidate_directory_cids(parent)?;
            }
        }
        Ok(())
    }

    /// Looks up an inode by its number. Fails with `NotFound` if it has no name.
    pub(crate) fn by_number(&self, ino: Ino) -> Result<(Ino, InodeRecord)> {
        let record = self.record(ino)?;
        if record.nlink == 0 {
            return Err(MetadataError::NotFound.into());
        }
        Ok((ino, record))
    }

    /// Returns the flags of chattr(1), which are stored as an extended attribute.
    pub fn flags(&self, ino: Ino) -> Result<InodeFlags> {
        if !self.record(ino)?.has_xattrs {
            return Ok(InodeFlags::default());
        }
        Ok(self.tree.flags(ino)?)
    }

    /// Like [`Self::flags`], for a file that the caller has locked. The flags are cached in
    /// `state`, so that not every write reads them from the metadata.
    pub(crate) fn flags_of_locked(&self, node: &Node, state: &mut NodeState) -> Result<InodeFlags> {
        debug_assert!(node.state.is_locked_exclusive(), "the file is not locked");
        Ok(state.flags_or(|| self.tree.flags(node.ino))?)
    }

    /// Drops the cached attributes of an inode whose record was changed directly.
    pub fn invalidate_attributes(&self, ino: Ino) -> Result<()> {
        self.reload(&[ino])?;
        self.kernel.invalidate_attributes(ino);
        Ok(())
    }
}
