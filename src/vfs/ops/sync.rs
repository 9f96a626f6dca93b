//! The steps of `close` and `fsync`, which make a file's data and name as durable as its policy
//! requires.
//!
//! A sync waits for the file's current content. If another writer's commit replaces the content
//! meanwhile, the sync waits for the new one, because the metadata that it makes durable refers to
//! the newest content.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::io::Errno;

use crate::replication::{Level, OnDegraded, Policy, ReplicationError, WaitOn};
use crate::runtime::{Step, failpoint};
use crate::types::Cid;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::{Handle, HandleId};

/// Maximum number of times that a sync waits for content that other writers keep replacing.
const MAX_ROUNDS: u32 = 64;

/// The progress of a sync.
enum Stage {
    Begin,
    /// The content is committed.
    Committed,
    /// The metadata is replicated.
    Checkpointed,
}

/// A `close` or `fsync` in progress.
struct SyncRequest {
    vfs: Arc<Vfs>,
    handle: Arc<Handle>,
    policy: Policy,
    stage: Stage,
    /// The root whose replicas were last waited for.
    copied: Option<Cid>,
    rounds: u32,
}

type Next = Result<Step<(), VfsError>, VfsError>;

impl Vfs {
    /// The steps of [`Vfs::flush`].
    pub fn flush_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> Next + Send + use<> {
        // Later writes through a duplicate descriptor are left to that descriptor's close.
        self.sync_steps(id, Handle::unflushed, |syncing, changes| {
            let next = syncing.flush()?;
            // An `O_TMPFILE` file must be flushed again after it is linked.
            if matches!(next, Step::Done(())) && !syncing.is_linkable() {
                syncing.handle.mark_flushed(changes);
            }
            Ok(next)
        })
    }

    /// The steps of [`Vfs::fsync`].
    pub fn fsync_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> Next + Send + use<> {
        self.sync_steps(id, |_| Some(()), |syncing, ()| syncing.fsync())
    }

    /// Calls `wanted` once, before the first step, and passes its result to every step.
    fn sync_steps<T: Copy + Send>(
        self: &Arc<Self>,
        id: HandleId,
        wanted: fn(&Handle) -> Option<T>,
        step: fn(&mut SyncRequest, T) -> Next,
    ) -> impl FnMut() -> Next + Send + use<T> {
        let (vfs, mut in_progress) = (Arc::clone(self), None);
        move || {
            if let Some((syncing, wanted)) = &mut in_progress {
                return step(syncing, *wanted);
            }
            let handle = vfs.handle(id)?;
            handle.deliver()?;
            let Some(wanted) = wanted(&handle) else { return Ok(Step::Done(())) };
            let (syncing, _) = in_progress.insert((SyncRequest::new(&vfs, handle)?, wanted));
            step(syncing, wanted)
        }
    }

    /// Records that a signal interrupted a wait on this handle. Its next close returns `EINTR`
    /// instead of waiting.
    pub fn interrupted(&self, id: HandleId) {
        if let Ok(handle) = self.handle(id) {
            handle.interrupted.store(true, Ordering::Release);
            handle.changed();
        }
    }
}

impl SyncRequest {
    fn new(vfs: &Arc<Vfs>, handle: Arc<Handle>) -> Result<Self, VfsError> {
        let policy = vfs.policy_of(handle.node.ino)?;
        let vfs = Arc::clone(vfs);
        Ok(Self { vfs, handle, policy, stage: Stage::Begin, copied: None, rounds: 0 })
    }

    fn flush(&mut self) -> Next {
        if let Stage::Begin = self.stage {
            if self.has_no_name() {
                return Ok(Step::Done(()));
            }
            if self.policy.wait_on == WaitOn::Fsync {
                self.vfs.commit_later(&self.handle.node);
                return Ok(Step::Done(()));
            }
            if self.handle.interrupted.load(Ordering::Acquire) {
                // The process was signalled, so do not hold it up with a second wait.
                self.vfs.commit_later(&self.handle.node);
                return Err(Errno::INTR.into());
            }
            return Ok(self.commit());
        }
        if let Some(wait) = self.copies()? {
            return Ok(wait);
        }
        if self.policy.level == Level::LocalDurability {
            self.vfs.persist()?;
        }
        Ok(Step::Done(()))
    }

    fn fsync(&mut self) -> Next {
        loop {
            match self.stage {
                Stage::Begin if self.has_no_name() && !self.is_linkable() => {
                    // An unlinked file's data survives anything but a crash, synced or not. Only
                    // the unlink needs to be made durable.
                    self.vfs.persist()?;
                    return Ok(Step::Done(()));
                }
                Stage::Begin => {
                    let local = self.policy.level == Level::LocalDurability;
                    if local && self.vfs.sync_staged(&self.handle)? {
                        self.vfs.persist()?;
                        self.vfs.checkpointer.note_local_sync();
                        return self.synced();
                    }
                    return Ok(self.commit());
                }
                Stage::Committed => {
                    if let Some(wait) = self.copies()? {
                        return Ok(wait);
                    }
                    if self.copied.is_none() && self.policy.level != Level::LocalDurability {
                        self.vfs.namespace.settle_empty(self.handle.node.ino)?;
                    }
                    self.stage = Stage::Checkpointed;
                    if let Step::Wait(wait) = self.vfs.checkpoint_names(&self.policy)? {
                        return Ok(Step::Wait(wait));
                    }
                }
                Stage::Checkpointed if self.is_replaced() => self.stage = Stage::Committed,
                Stage::Checkpointed => return self.synced(),
            }
        }
    }

    fn has_no_name(&self) -> bool {
        self.handle.node.row().nlink == 0
    }

    /// Programs sync an `O_TMPFILE` file before they link it, so its `fsync` must do all the work.
    fn is_linkable(&self) -> bool {
        self.handle.node.linkable.load(Ordering::Acquire)
    }

    /// Completes a sync. Later closes need not report an earlier interruption.
    fn synced(&self) -> Next {
        self.vfs.replicator.registry().refuse_if_fenced().map_err(ReplicationError::from)?;
        self.handle.interrupted.store(false, Ordering::Release);
        Ok(Step::Done(()))
    }

    fn commit(&mut self) -> Step<(), VfsError> {
        self.stage = Stage::Committed;
        let handle = Arc::clone(&self.handle);
        let committed = self.vfs.begin_commit(&handle.node);
        Step::wait(async move {
            committed.await.inspect_err(|_| handle.mark_reported())?;
            failpoint::reach("vfs.fsync.committed");
            Ok(())
        })
    }

    fn content(&self) -> Option<Cid> {
        self.handle.node.row().content
    }

    /// Returns whether the file's content differs from the one last waited for, as after another
    /// writer's commit.
    fn is_replaced(&self) -> bool {
        self.policy.level != Level::LocalDurability && self.content() != self.copied
    }

    /// Returns a wait for the replicas of the file's current content, or `None` if no wait is
    /// needed.
    fn copies(&mut self) -> Result<Option<Step<(), VfsError>>, VfsError> {
        if !self.is_replaced() {
            return Ok(None);
        }
        self.copied = self.content();
        let Some(root) = self.copied else { return Ok(None) };
        self.rounds += 1;
        if self.rounds > MAX_ROUNDS {
            let text = "concurrent writers replace the file faster than it can be replicated";
            return match self.policy.on_degraded {
                OnDegraded::Queue => Ok(None),
                OnDegraded::Fail => Err(ReplicationError::Io(std::io::Error::other(text)).into()),
            };
        }
        let level = self.vfs.replicator.level(&root, &self.policy);
        Ok(Some(Step::wait(async move {
            level.await?;
            failpoint::reach("vfs.fsync.replicated");
            Ok(())
        })))
    }
}
