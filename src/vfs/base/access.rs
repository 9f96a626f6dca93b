//! Decides whether the filesystem accepts changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::following::FollowedTree;
use crate::replication::Checkpointer;
use crate::types::Ino;
use crate::vfs::cut::bursts::Bursts;
use crate::vfs::error::VfsError;
use crate::vfs::options::VfsOptions;
use crate::vfs::shared::Shared;

/// Refuses changes on a mount that is read-only, follows, is frozen or is fenced.
pub(crate) struct WriteAccess {
    /// Changes are refused, as in a fenced session, but pending ones are still replicated.
    frozen: AtomicBool,
    checkpointer: Arc<Checkpointer>,
    options: Arc<VfsOptions>,
    bursts: Arc<Bursts>,
    following: Arc<FollowedTree>,
}

impl WriteAccess {
    pub fn new(shared: &Shared, following: &Arc<FollowedTree>) -> Arc<Self> {
        Arc::new(Self {
            frozen: AtomicBool::default(),
            checkpointer: Arc::clone(&shared.checkpointer),
            options: Arc::clone(&shared.options),
            bursts: Arc::clone(&shared.bursts),
            following: Arc::clone(following),
        })
    }

    /// Fails with `EROFS` if the mount is read-only or fenced, or if any of `inos` is frozen.
    pub fn refuse_read_only(&self, inos: &[Ino]) -> Result<(), VfsError> {
        if self.options.read_only || inos.iter().any(|ino| ino.is_frozen()) {
            return Err(rustix::io::Errno::ROFS.into());
        }
        self.bursts.note_request();
        self.refuse_fenced()
    }

    /// A fenced mount accepts no new data, not even through descriptors that are already open.
    pub fn refuse_fenced(&self) -> Result<(), VfsError> {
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
}
