//! Decides whether the filesystem accepts changes.
//!
//! Besides being mounted read-only, a mount refuses changes in three states. A follower only shows
//! the changes of another machine. A fenced mount has been replaced as the volume's writer. A
//! *frozen* mount has been paused with [`WriteAccess::set_frozen`], as when it hands the writer's
//! role to another machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_replication::Checkpointer;

use super::following::FollowedTree;
use crate::cut::bursts::Bursts;
use crate::error::VfsError;
use crate::options::VfsOptions;
use crate::shared::Shared;

component! {
    /// Refuses changes on a mount that is read-only, a follower, frozen or fenced.
    pub struct WriteAccess(shared: &Shared, following: &Arc<FollowedTree>) {
        /// Changes are refused, as in a fenced session, but pending ones are still replicated.
        frozen: AtomicBool = AtomicBool::default(),
        /// The mounts of a cluster have yet to send this new leader their unsynced writes.
        awaits_replay: AtomicBool = AtomicBool::default(),
        checkpointer: Arc<Checkpointer> = Arc::clone(&shared.checkpointer),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        bursts: Arc<Bursts> = Arc::clone(&shared.bursts),
        following: Arc<FollowedTree> = Arc::clone(following),
    }
}

impl WriteAccess {
    /// Fails with `EROFS` if the mount refuses changes, or if any of `inos` is immutable, as the
    /// inodes of a snapshot are.
    pub(crate) fn refuse_read_only(&self, inos: &[Ino]) -> Result<(), VfsError> {
        if self.options.read_only || inos.iter().any(|ino| ino.is_frozen()) {
            return Err(rustix::io::Errno::ROFS.into());
        }
        // Restore points depend on when the volume is quiet, so count this attempt to change it.
        self.bursts.note_request();
        self.refuse_fenced()
    }

    /// Fails if the mount is fenced, frozen or a follower. Such a mount accepts no new data, not
    /// even through descriptors that are already open.
    pub(crate) fn refuse_fenced(&self) -> Result<(), VfsError> {
        if self.following.is_following() || self.is_frozen() || self.checkpointer.is_fenced() {
            return Err(rustix::io::Errno::ROFS.into());
        }
        Ok(())
    }

    pub fn is_frozen(&self) -> bool {
        self.frozen.load(Ordering::Acquire)
    }

    /// Refuses changes, or accepts them again.
    pub fn set_frozen(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::Release);
    }

    pub fn awaits_replay(&self) -> bool {
        self.awaits_replay.load(Ordering::Acquire)
    }

    pub fn set_awaits_replay(&self, awaits: bool) {
        self.awaits_replay.store(awaits, Ordering::Release);
    }
}
