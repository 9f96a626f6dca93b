//! The filesystem of a follower. Its tree changes without any request from its kernel, so the
//! kernel's caches need care.
//!
//! An *update* is a batch of the writer's changes, which becomes visible at one moment. It includes
//! the patches that are so far only in the writer's journal.
//!
//! - Attributes: those of the changing inodes are invalidated before the update, and no reply may
//!   be cached until it has ended.
//! - Names and listings: these are not cached at all. A notification that invalidates a name can
//!   block behind a request to this daemon, and would then keep a killed daemon from exiting.
//! - Pages: before a `read`, the kernel drops a file's pages if it sees a new modification time
//!   (see `ActiveVfs::revalidate`). A memory mapping makes no such check, so the pages of open
//!   files are also invalidated after the update.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{InodeRecord, MetadataError, Tree};
use cairnfs_replication::{PatchedFile, PatchedFiles, ReplicationError, TreeReader};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::locks::FileLocks;
use crate::cache::directory_cids::DirectoryCidCache;
use crate::cache::external_creates::CreateScope;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::handle::HandleTable;
use crate::node::NodeTable;
use crate::shared::Shared;

/// The time for which a deleted inode can still be opened.
const DELETED_RETENTION: Duration = Duration::from_secs(10);
/// The maximum number of deleted inodes that are remembered.
const MAX_DELETED: usize = 4096;
/// A scope that covers all inodes. An update is announced as a creation with this scope, which
/// keeps the kernel from caching any reply until it ends.
const EVERY_INODE: CreateScope = CreateScope { parent: Ino::ROOT, first_ino: Ino(0) };

/// The state that only a follower has.
#[derive(Default)]
struct FollowerState {
    /// Locked for writing while an update becomes visible.
    barrier: RwLock<()>,
    /// The files whose data must be read from their patches.
    files: RwLock<PatchedFiles>,
    /// The inodes that the update in progress changes, as they were before it.
    changing: Mutex<HashMap<Ino, LastState>>,
    /// Recently deleted inodes. A lookup may have found one just before, for an `open` that
    /// follows.
    deleted: RwLock<HashMap<Ino, LastState>>,
    /// The tree was read since the last [`FollowedTree::take_use`].
    was_read: AtomicBool,
}

/// An inode as it was before an update changed or deleted it.
struct LastState {
    record: InodeRecord,
    /// The file's patches, if it had any.
    patched: Option<Arc<PatchedFile>>,
    /// When the entry may be dropped from `deleted`. It has no meaning in `changing`.
    expiry: Instant,
}

component! {
    /// The part of a follower's tree that is not in its metadata.
    pub struct FollowedTree(
        shared: &Shared,
        kernel: &Arc<KernelCaches>,
        locks: &Arc<FileLocks>,
    ) {
        /// `None` on a writer.
        following: Option<FollowerState> =
            shared.replicator.registry().is_following().then(FollowerState::default),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        handles: Arc<HandleTable> = Arc::clone(&shared.handles),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        directory_cids: Arc<DirectoryCidCache> = Arc::clone(&shared.directory_cids),
        kernel: Arc<KernelCaches> = Arc::clone(kernel),
        locks: Arc<FileLocks> = Arc::clone(locks),
    }
}

impl FollowedTree {
    pub fn is_following(&self) -> bool {
        self.following.is_some()
    }

    /// On a follower, returns a guard during which no update becomes visible. Call it with no lock
    /// held.
    pub(crate) fn stable_view(&self) -> Option<RwLockReadGuard<'_, ()>> {
        let following = self.following.as_ref()?;
        following.was_read.store(true, Ordering::Relaxed);
        Some(following.barrier.read())
    }

    /// Returns whether a follower's tree was read since the last call, or has an open file.
    pub(crate) fn take_use(&self) -> bool {
        let Some(following) = &self.following else { return false };
        following.was_read.swap(false, Ordering::Relaxed) || self.handles.count() > 0
    }

    /// Returns the patches of a follower's file, if its data must be read from them.
    pub(crate) fn patched(&self, ino: Ino) -> Option<Arc<PatchedFile>> {
        let following = self.following.as_ref()?;
        let file = following.files.read().get(&ino).cloned();
        file.or_else(|| following.deleted.read().get(&ino)?.patched.clone())
    }

    /// Returns the stored record of an inode. On a follower, it may have just been deleted.
    pub(crate) fn stored_record(&self, ino: Ino) -> Result<InodeRecord, MetadataError> {
        match self.tree.inode(ino) {
            Err(MetadataError::NotFound) => self.deleted_record(ino).ok_or(MetadataError::NotFound),
            record => record,
        }
    }

    fn deleted_record(&self, ino: Ino) -> Option<InodeRecord> {
        let following = self.following.as_ref()?;
        let last = following.deleted.read().get(&ino)?.record.clone();
        Some(InodeRecord { nlink: 0, ..last })
    }

    /// Remembers the inodes that the last update has deleted.
    fn remember_deletions(&self, following: &FollowerState) -> Result<(), MetadataError> {
        debug_assert!(following.barrier.is_locked_exclusive(), "an update is published unlocked");

        let now = Instant::now();
        let mut deleted = following.deleted.write();
        deleted.retain(|_, last| last.expiry > now);
        for (ino, last) in std::mem::take(&mut *following.changing.lock()) {
            if deleted.len() < MAX_DELETED && self.tree.linked_inode(ino)?.is_none() {
                deleted.insert(ino, LastState { expiry: now + DELETED_RETENTION, ..last });
            }
        }
        Ok(())
    }

    /// Returns all of a follower's files whose data must be read from their patches.
    pub fn patched_files(&self) -> PatchedFiles {
        match &self.following {
            Some(following) => following.files.read().clone(),
            None => PatchedFiles::default(),
        }
    }

    /// Adds the changes that are only in the journal to a record.
    pub(crate) fn apply_patches(&self, ino: Ino, record: &mut InodeRecord) {
        // A sealed file has been committed by the writer, so its record includes the patches.
        if let Some(file) = self.patched(ino).filter(|file| !file.is_sealed) {
            record.ctime = record.ctime_with(file.chain.mtime);
            record.mtime = file.chain.mtime;
            record.size = file.chain.size;
            record.holes = 0;
        }
    }

    /// Reloads the open files. One that the writer has deleted keeps its last content. Returns
    /// those whose data has changed.
    fn reload_open_files(&self, files: &mut PatchedFiles) -> Result<Vec<Ino>, MetadataError> {
        let mut changed = Vec::new();
        for node in self.nodes.all() {
            let old_record = node.row();
            let record = match self.tree.inode(node.ino) {
                Err(MetadataError::NotFound) => InodeRecord { nlink: 0, ..old_record.clone() },
                record => record?,
            };
            // The new patches omit a deleted file, so its old ones stay for those who have it open.
            if record.nlink == 0
                && record.version == old_record.version
                && let Some(patched) = self.patched(node.ino)
            {
                files.entry(node.ino).or_insert(patched);
            }

            let old_patches = self.patched(node.ino);
            let has_new_patches =
                files.get(&node.ino).map(Arc::as_ptr) != old_patches.as_ref().map(Arc::as_ptr);
            if has_new_patches || record.content != old_record.content {
                changed.push(node.ino);
            }
            if record != old_record {
                node.state.write().apply_stored_record(record);
            }
        }

        Ok(changed)
    }
}

impl TreeReader for FollowedTree {
    fn set_updating(&self, updating: bool) {
        if updating {
            // No particular name is being created, so none is given.
            self.kernel.begin_create(EVERY_INODE, b"");
        } else {
            self.kernel.end_create(EVERY_INODE);
        }
    }

    fn invalidate(&self, ino: Ino) {
        self.kernel.invalidate_attributes(ino);
        // The update may delete this inode, so keep its present state for `remember_deletions`.
        let Some(following) = &self.following else { return };
        let mut changing = following.changing.lock();
        if changing.len() < MAX_DELETED
            && let Ok(Some(record)) = self.tree.linked_inode(ino)
        {
            let patched = self.patched(ino);
            changing.insert(ino, LastState { record, patched, expiry: Instant::now() });
        }
    }

    fn publish(
        &self,
        commit: &mut dyn FnMut() -> Result<PatchedFiles, ReplicationError>,
    ) -> Result<(), ReplicationError> {
        let Some(following) = &self.following else { return commit().map(drop) };
        let _barrier = following.barrier.write();

        // The caches are invalidated even if the commit fails.
        let committed = commit();
        self.inode_cache.invalidate_all();
        self.directory_cids.invalidate_all();

        let mut files = committed?;
        let changed = self.reload_open_files(&mut files)?;
        self.remember_deletions(following)?;
        *following.files.write() = files;
        self.locks.wake_readers();
        for ino in changed {
            self.kernel.invalidate_data(ino);
        }
        Ok(())
    }
}
