//! The steps of `close` and `fsync`, which make a file's data and name as durable as its policy
//! requires.
//!
//! Small changes go into the replicated journal. Otherwise the file is committed, and the sync waits
//! for its replicas and then for its name.
//!
//! Such a sync waits for the current content. If another writer's commit replaces the content
//! meanwhile, the sync waits for the new one, because the metadata that it makes durable refers to
//! the newest content.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use rustix::io::Errno;

use super::acknowledge::{NameSync, Next, RecordWait};
use crate::replication::{Level, Quorum, Receipt, ReplicationError, WaitOn};
use crate::runtime::{Step, failpoint};
use crate::types::Cid;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::{Handle, HandleId};
use crate::vfs::journal::patch::Patched;

/// Maximum number of times that a sync waits for content that other writers keep replacing, or for
/// a file that they keep busy.
const MAX_ROUNDS: u32 = 64;

/// The progress of a sync.
enum Stage {
    Begin,
    /// The content is committed.
    Committed,
    /// The changes are in a journal record.
    Journaled(RecordWait),
    /// The content is replicated, and the name follows.
    Naming(NameSync),
}

/// A `close` or `fsync` in progress.
struct SyncRequest {
    vfs: Arc<Vfs>,
    handle: Arc<Handle>,
    quorum: Quorum,
    stage: Stage,
    /// The root whose replicas were last waited for.
    copied: Option<Cid>,
    rounds: u32,
    busy_waits: u32,
}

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
            let wanted = wanted(&handle).filter(|_| !vfs.is_following());
            let Some(wanted) = wanted else { return Ok(Step::Done(())) };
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
        let quorum = Quorum { policy: vfs.policy_of(handle.node.ino)?, with_metadata: false };
        let vfs = Arc::clone(vfs);
        Ok(Self {
            vfs,
            handle,
            quorum,
            stage: Stage::Begin,
            copied: None,
            rounds: 0,
            busy_waits: 0,
        })
    }

    fn flush(&mut self) -> Next {
        if let Stage::Begin = self.stage {
            if self.has_no_name() {
                return Ok(Step::Done(()));
            }
            if self.quorum.policy.wait_on == WaitOn::Fsync {
                self.vfs.commit_closed(&self.handle.node);
                return Ok(Step::Done(()));
            }
            if self.handle.interrupted.load(Ordering::Acquire) {
                // The process was signalled, so do not hold it up with a second wait.
                self.vfs.commit_later(&self.handle.node);
                return Err(Errno::INTR.into());
            }
        }
        let next = self.replicate()?;
        if let (Step::Done(()), Stage::Journaled(_)) = (&next, &self.stage) {
            self.handle.node.pending.update(|changes| changes.closed = Some(Instant::now()));
        }
        Ok(next)
    }

    fn fsync(&mut self) -> Next {
        if let Stage::Begin = self.stage {
            self.quorum.with_metadata = true;
            if self.has_no_name() && !self.is_linkable() {
                // An unlinked file's data survives anything but a crash, synced or not. Only the
                // unlink needs to be made durable.
                self.vfs.persist()?;
                return Ok(Step::Done(()));
            }
            if self.is_local() && self.vfs.sync_staged(&self.handle)? {
                self.vfs.persist()?;
                self.vfs.checkpointer.note_local_sync();
                return self.synced();
            }
        }
        match self.replicate()? {
            Step::Done(()) => self.synced(),
            wait @ Step::Wait(_) => Ok(wait),
        }
    }

    /// Takes the next step towards the policy's level.
    fn replicate(&mut self) -> Next {
        let ino = self.handle.node.ino;
        loop {
            match &mut self.stage {
                Stage::Begin => return self.journal_or_commit(),
                Stage::Journaled(wait) => {
                    match wait.receipt() {
                        Receipt::Stored => {}
                        Receipt::Late => self.vfs.commit_later(&self.handle.node),
                        Receipt::Refused => return Ok(self.commit()),
                    }
                    return Ok(Step::Done(()));
                }
                Stage::Committed => {
                    if let Some(wait) = self.copies()? {
                        return Ok(wait);
                    }
                    self.vfs.release_chains(
                        self.vfs.namespace.chain(ino).map(|one| (ino, one)),
                        true,
                    )?;
                    // Without a journal, a checkpoint for each `close` would cost too much.
                    if !self.quorum.with_metadata && !self.vfs.journal.serves(&self.quorum) {
                        if self.is_local() {
                            self.vfs.persist()?;
                        }
                        return Ok(Step::Done(()));
                    }
                    if self.copied.is_none() && self.quorum.with_metadata && !self.is_local() {
                        self.vfs.namespace.settle_empty(ino)?;
                    }
                    self.stage = Stage::Naming(NameSync::Begin);
                }
                Stage::Naming(names) => match names.step(&self.vfs, &self.quorum)? {
                    Step::Done(()) if self.is_replaced() => self.stage = Stage::Committed,
                    next => return Ok(next),
                },
            }
        }
    }

    fn journal_or_commit(&mut self) -> Next {
        if self.is_local() || !self.vfs.journal.serves(&self.quorum) {
            return Ok(self.commit());
        }
        let mut ended = self.vfs.commits_ended.subscribe();
        match self.vfs.patch(&self.handle, &self.quorum)? {
            Patched::Added(chain) => {
                let wait = RecordWait::default();
                self.stage = Stage::Journaled(wait.clone());
                wait.begin(&self.vfs, &self.quorum, Some(&chain))
            }
            Patched::NeedsBase => Ok(self.copies()?.unwrap_or_else(|| self.commit())),
            // A commit would upload every leaf that the journal has changes of.
            Patched::Busy if self.busy_waits < MAX_ROUNDS => {
                self.busy_waits += 1;
                let node = Arc::clone(&self.handle.node);
                Ok(Step::wait(async move {
                    // An error means that the volume is closed, which the retry reports.
                    drop(ended.wait_for(|_| !node.is_busy()).await);
                    Ok(())
                }))
            }
            Patched::Busy | Patched::Unsuitable => Ok(self.commit()),
        }
    }

    fn is_local(&self) -> bool {
        self.quorum.policy.level == Level::LocalDurability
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
        !self.is_local() && self.content() != self.copied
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
            let waiter = self.vfs.replicator.registry().waiter(&self.quorum.policy, false, true);
            if waiter.accepts_degraded() {
                return Ok(None);
            }
            return Err(ReplicationError::Io(std::io::Error::other(text)).into());
        }
        let level = self.vfs.replicator.level_of_write(&root, &self.quorum.policy);
        Ok(Some(Step::wait(async move {
            level.await?;
            failpoint::reach("vfs.fsync.replicated");
            Ok(())
        })))
    }
}
