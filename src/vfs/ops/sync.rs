//! The steps of `close` and `fsync`, which make a file's data and name as durable as its policy
//! requires.
//!
//! A sync runs in steps. The policy's level says how many copies of the data it waits for. Its
//! *quorum* adds whether it also waits for the required copies of the metadata, as an `fsync` does.
//!
//! Small changes go into a record of the replicated journal, as a patch. Otherwise the file is
//! *committed*, which hashes it into blocks. The sync then waits for the replicas of those blocks,
//! and after that for the metadata with the file's name. Metadata is replicated in a record, or
//! else in a checkpoint. With a single backend, that record is sent during the upload.
//!
//! If another writer's commit replaces the content meanwhile, the sync also waits for the new
//! content, because the metadata that it makes durable refers to the newest one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use cairnfs_base::runtime::{Clock, Step, failpoint};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::{Catalog, Chain, Chains, VolumeFacts};
use cairnfs_replication::{
    Checkpointer, Journal, Level, Policy, Quorum, Receipt, ReplicationError, Replicator, Ticket,
    WaitOn, WaitProgress, WriteResult,
};
use cairnfs_store::Staging;
use rustix::io::Errno;

use super::dir::NewlyProtected;
use super::tree_sync::TreeSyncs;
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::following::FollowedTree;
use crate::base::ignoring::Ignoring;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::error::{Result, VfsError};
use crate::handle::{Handle, HandleId, HandleTable, OpenOptions};
use crate::journal::patch::{PatchOutcome, Patcher};
use crate::journal::sealer::{ReleaseCause, Sealer};
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::Committer;
use crate::write::staged::Flusher;

/// Maximum number of times that a sync waits for content that other writers keep replacing, or for
/// a file that they keep busy.
const MAX_ROUNDS: u32 = 64;
/// The bytes of file data in a wait that concerns only metadata.
const NO_FILE_DATA: u64 = 0;

/// The progress of a sync.
enum Stage {
    Begin,
    /// The commit has been started. It has ended by the time of the next step.
    Committed,
    /// The changes are in a journal record.
    Journaled(RecordWait),
    /// Like `Committed`, for an ignored file, which needs only the local disk.
    CommittedIgnored,
    /// The content is replicated, and the metadata with the file's name is next.
    SyncingMetadata(MetadataSync),
}

/// A `close` or `fsync` in progress.
struct SyncRequest {
    syncs: Arc<Syncs>,
    handle: Arc<Handle>,
    quorum: Quorum,
    stage: Stage,
    /// The root CID of the content whose replicas were last waited for.
    awaited_root: Option<Cid>,
    /// The record that was sent during the upload of that content, and names it.
    early_record: Option<Ticket>,
    /// The number of contents whose replicas have been waited for.
    content_waits: u32,
    /// The number of waits for a commit or another sync that held the file's lock.
    busy_waits: u32,
}

component! {
    /// Makes files and names as durable as their policies require.
    pub(crate) struct Syncs(shared: &Shared, base: &Base, write: &WritePath) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        facts: Arc<VolumeFacts> = Arc::clone(&shared.namespace.facts),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        checkpointer: Arc<Checkpointer> = Arc::clone(&shared.checkpointer),
        journal: Arc<Journal> = Arc::clone(&shared.journal),
        handles: Arc<HandleTable> = Arc::clone(&shared.handles),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        following: Arc<FollowedTree> = Arc::clone(&base.following),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        ignoring: Arc<Ignoring> = Arc::clone(&base.ignoring),
        trees: Arc<TreeSyncs> = TreeSyncs::new(shared, base, write),
        flusher: Arc<Flusher> = Arc::clone(&write.flusher),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        patcher: Arc<Patcher> = Arc::clone(&write.patcher),
        sealer: Arc<Sealer> = Arc::clone(&write.sealer),
    }
}

impl Syncs {
    /// Returns the steps of a `close`, which do nothing unless the handle has unflushed changes.
    pub fn flush_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> SyncStep + Send + use<> {
        // Later writes through a duplicate descriptor are left to that descriptor's close.
        self.sync_steps(id, Handle::unflushed, |request, changes| {
            let next = request.flush()?;
            // An `O_TMPFILE` file must be flushed again after it is linked.
            if matches!(next, Step::Done(())) && !request.is_linkable() {
                request.handle.mark_flushed(changes);
            }
            Ok(next)
        })
    }

    /// Returns the steps of an `fsync`, which make the file's data and name durable.
    pub fn fsync_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> SyncStep + Send + use<> {
        self.sync_steps(id, |_| Some(()), |request, ()| request.fsync())
    }

    /// Like an `fsync`, but puts the data into blocks even if it is small or the file has no name.
    pub fn seal_steps(self: &Arc<Self>, id: HandleId) -> impl FnMut() -> SyncStep + Send + use<> {
        self.sync_steps(id, |_| Some(()), |request, ()| request.seal())
    }

    /// Returns the steps that wait for `files` as their `close` would.
    ///
    /// The files have their new names already, and an error would tell the kernel otherwise. So a
    /// failure is left to the file's next `fsync` or `close`, and to an `fsync` of its directory.
    pub fn protect_steps(
        self: &Arc<Self>,
        mut files: NewlyProtected,
    ) -> impl FnMut() -> SyncStep + Send + use<> {
        let syncs = Arc::clone(self);
        let mut in_progress: Option<SyncRequest> = None;
        let has_failed = Arc::new(AtomicBool::default());
        move || loop {
            let Some(request) = &mut in_progress else {
                let Some(ino) = files.pop() else { return Ok(Step::Done(())) };
                let handle = Handle::new(syncs.inodes.node(ino)?, OpenOptions::default());
                in_progress = Some(SyncRequest::new(&syncs, Arc::new(handle))?);
                continue;
            };

            let node = Arc::clone(&request.handle.node);
            let latch = move |error: VfsError| {
                tracing::warn!(ino = %node.ino, %error, "cannot protect a renamed file yet");
                node.failures.lock().add(error.errno(), error.to_string());
            };
            if !has_failed.swap(false, Ordering::AcqRel) {
                match request.flush() {
                    Ok(Step::Done(())) if request.quorum.policy.wait_on == WaitOn::Close => {
                        syncs.ignoring.note_synced(request.handle.node.ino);
                    }
                    Ok(Step::Done(())) => {}
                    Ok(Step::Wait(wait)) => {
                        let has_failed = Arc::clone(&has_failed);
                        return Ok(Step::wait(async move {
                            has_failed.store(wait.await.map_err(latch).is_err(), Ordering::Release);
                            Ok(())
                        }));
                    }
                    Err(error) => latch(error),
                }
            }
            in_progress = None;
        }
    }

    /// Calls `prepare` once, before the first step, and passes its result to every step. `None`
    /// means that there is nothing to sync.
    fn sync_steps<T: Copy + Send>(
        self: &Arc<Self>,
        id: HandleId,
        prepare: fn(&Handle) -> Option<T>,
        step: fn(&mut SyncRequest, T) -> SyncStep,
    ) -> impl FnMut() -> SyncStep + Send + use<T> {
        let syncs = Arc::clone(self);
        let mut in_progress = None;
        move || {
            if let Some((request, prepared)) = &mut in_progress {
                return step(request, *prepared);
            }

            let handle = syncs.handles.get(id)?;
            handle.check_failures()?;
            let Some(prepared) = prepare(&handle) else { return Ok(Step::Done(())) };
            if syncs.following.is_following() {
                return Ok(Step::Done(()));
            }

            let (request, _) = in_progress.insert((SyncRequest::new(&syncs, handle)?, prepared));
            step(request, prepared)
        }
    }

    /// Records that a signal interrupted a wait on this handle. Its next close returns `EINTR`
    /// instead of waiting.
    pub fn interrupted(&self, id: HandleId) {
        if let Ok(handle) = self.handles.get(id) {
            handle.interrupted.store(true, Ordering::Release);
            handle.note_change();
        }
    }

    /// Returns the steps that make all names as durable as the policy of `ino` requires. They first
    /// wait for the files there that have stopped being ignored.
    pub fn sync_directory_steps(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl FnMut() -> Result<Step<(), VfsError>> + Send + use<> {
        let syncs = Arc::clone(self);
        let mut metadata_sync = MetadataSync::Begin;
        let mut quorum = None;
        move || {
            if syncs.following.is_following() {
                return Ok(Step::Done(()));
            }
            if let Some(quorum) = &quorum {
                return metadata_sync.step(&syncs, quorum);
            }

            syncs.ignoring.settle()?;
            if syncs.inodes.record(ino)?.is_ignored {
                return syncs.flusher.persist().map(Step::Done);
            }
            let policy = syncs.policies.policy_of(ino)?;
            let quorum = quorum.insert(Quorum { policy, with_metadata: true });
            match syncs.trees.await_newly_protected(ino)? {
                Step::Done(()) => metadata_sync.step(&syncs, quorum),
                wait @ Step::Wait(_) => Ok(wait),
            }
        }
    }

    /// Syncs a whole tree: waits for the data at and below `ino`, calls `before_metadata`, and
    /// waits for the metadata. Returns the worst outcome of those waits.
    ///
    /// `progress` receives the number of inodes synced, and the number found so far.
    pub fn sync_with(
        &self,
        ino: Ino,
        before_metadata: &dyn Fn(),
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<WriteResult> {
        let worst = self.trees.sync_data(ino, progress)?;
        self.sealer.release_chains(self.chains.all(), ReleaseCause::Acknowledgement)?;
        before_metadata();
        let policy = self.policies.policy_of(ino)?;
        Ok(worst.max(self.checkpointer.acknowledge(&policy)?))
    }

    /// Returns the policy that applies to the writes at `ino`.
    fn write_policy(&self, ino: Ino) -> Result<Policy> {
        if self.ignoring.is_in_use() && self.inodes.record(ino)?.is_ignored {
            return Ok(Policy::of_ignored_files());
        }
        self.policies.policy_of(ino)
    }

    /// Returns whether the policy of `ino` makes a close wait for durability.
    pub fn waits_on_close(&self, ino: Ino) -> Result<bool> {
        Ok(self.write_policy(ino)?.wait_on == WaitOn::Close)
    }

    /// Returns whether a close at `ino` waits, and uses the journal, so that it makes the name
    /// durable too.
    pub fn journals_on_close(&self, ino: Ino) -> Result<bool> {
        let policy = self.write_policy(ino)?;
        Ok(policy.wait_on == WaitOn::Close
            && self.journal.serves(&Quorum { policy, with_metadata: false }))
    }

    /// Returns whether a later close of this handle may have to wait or report an error.
    pub fn close_waits(&self, id: HandleId) -> bool {
        let Ok(handle) = self.handles.get(id) else { return false };
        handle.options.write && self.waits_on_close(handle.node.ino).unwrap_or(true)
    }

    /// Returns whether a flush of this handle would have to wait now.
    pub fn flush_waits(&self, id: HandleId) -> bool {
        let Ok(handle) = self.handles.get(id) else { return false };
        handle.unflushed().is_some() && self.waits_on_close(handle.node.ino).unwrap_or(false)
    }

    /// Returns a function that turns a failed wait for `bytes` of file data into ENOSPC, if full
    /// backends are the cause.
    fn no_space_mapper(
        &self,
        quorum: &Quorum,
        bytes: u64,
    ) -> impl FnOnce(ReplicationError) -> ReplicationError + Send + use<> {
        let replicator = Arc::clone(&self.replicator);
        let policy = quorum.policy.clone();
        move |error| replicator.voter_space().explain(error, &policy, bytes)
    }

    /// Records the file's staged (uncommitted) data in the local metadata, without hashing it. A
    /// small file or append is stored in the metadata row itself. Other data is synced to its
    /// staging file, and the row refers to that.
    ///
    /// Returns false if the file should be committed instead: it has no staged data, or the data is
    /// in memory, too large for the row, and was not synced before. Most such files are written
    /// once, and a batched commit is cheaper than a staging file of their own.
    fn try_record_staged(&self, handle: &Handle) -> Result<bool> {
        let node = &handle.node;
        let mut state = node.state.write();
        let was_synced = state.note_sync();
        let is_inlined = state.staging().is_some_and(Staging::is_row);
        if !state.staging().is_some_and(Staging::fits_record) {
            if state.staging().is_none_or(|staging| !was_synced && staging.is_in_memory()) {
                return Ok(false);
            }
            self.flusher.sync_bytes_of(handle, &mut state)?;
            failpoint::reach("vfs.fsync.staged");
        }

        self.flusher.record_staged(node, &mut state)?;
        node.pending.update(|changes| changes.acknowledged = true);
        failpoint::reach("vfs.fsync.recorded");
        self.budget.account_dirty_bytes(&mut state);
        drop(state);
        if is_inlined && !was_synced {
            self.committer.commit_later(node);
        }
        Ok(true)
    }
}

impl SyncRequest {
    fn new(syncs: &Arc<Syncs>, handle: Arc<Handle>) -> Result<Self> {
        let quorum = Quorum { policy: syncs.write_policy(handle.node.ino)?, with_metadata: false };
        let syncs = Arc::clone(syncs);
        Ok(Self {
            syncs,
            handle,
            quorum,
            stage: Stage::Begin,
            awaited_root: None,
            early_record: None,
            content_waits: 0,
            busy_waits: 0,
        })
    }

    /// Takes the next step of a `close`.
    fn flush(&mut self) -> SyncStep {
        if let Stage::Begin = self.stage {
            if self.has_no_name() {
                return Ok(Step::Done(()));
            }
            if self.quorum.policy.wait_on == WaitOn::Fsync {
                self.syncs.committer.commit_closed(&self.handle.node);
                return Ok(Step::Done(()));
            }
            if self.handle.interrupted.load(Ordering::Acquire) {
                // The process was signalled, so do not hold it up with a second wait.
                self.syncs.committer.commit_later(&self.handle.node);
                return Err(Errno::INTR.into());
            }
        }

        let next = self.replicate()?;
        if matches!(next, Step::Done(())) && matches!(self.stage, Stage::Journaled(_)) {
            // The sealer commits the file later, in a batch with other closed ones.
            let now = self.syncs.clock.instant();
            self.handle.node.pending.update(|changes| changes.closed = Some(now));
        }
        Ok(next)
    }

    /// Takes the next step of an `fsync`.
    fn fsync(&mut self) -> SyncStep {
        if let Stage::Begin = self.stage {
            self.quorum.with_metadata = true;
            if self.has_no_name() && !self.is_linkable() {
                // An unlinked file's data survives anything but a crash, synced or not. Only the
                // unlink needs to be made durable.
                self.syncs.flusher.persist()?;
                return Ok(Step::Done(()));
            }

            if self.is_ignored()? {
                if !self.syncs.try_record_staged(&self.handle)? {
                    return Ok(self.start_ignored_commit());
                }
                self.syncs.flusher.persist()?;
                return self.complete();
            }

            let needs_no_backend =
                self.needs_only_local_disk() || self.syncs.journal.is_met_locally(&self.quorum);
            if needs_no_backend && self.handle.options.write {
                self.note_unreplicated()?;
            }

            if self.needs_only_local_disk() && self.syncs.try_record_staged(&self.handle)? {
                self.syncs.flusher.persist()?;
                self.syncs.checkpointer.note_local_sync();
                return self.complete();
            }
        }

        match self.replicate()? {
            Step::Done(()) => self.complete(),
            wait @ Step::Wait(_) => Ok(wait),
        }
    }

    /// Takes the next step of a sync that always commits the file.
    fn seal(&mut self) -> SyncStep {
        if let Stage::Begin = self.stage {
            self.quorum.with_metadata = true;
            let is_ignored = self.is_ignored()?;
            return Ok(if is_ignored { self.start_ignored_commit() } else { self.start_commit() });
        }
        match self.replicate()? {
            Step::Done(()) => self.complete(),
            wait @ Step::Wait(_) => Ok(wait),
        }
    }

    /// Takes the next step towards the policy's level.
    fn replicate(&mut self) -> SyncStep {
        loop {
            match &mut self.stage {
                Stage::Begin => return self.journal_or_commit(),
                Stage::Journaled(wait) => {
                    match wait.receipt() {
                        Receipt::Stored => {}
                        // The record has missed its deadline, which the policy accepts.
                        Receipt::Late => self.syncs.committer.commit_later(&self.handle.node),
                        // The journal cannot meet the quorum, so replicate blocks instead.
                        Receipt::Refused => return Ok(self.start_commit()),
                    }
                    return Ok(Step::Done(()));
                }
                Stage::CommittedIgnored => return self.syncs.flusher.persist().map(Step::Done),
                Stage::Committed => {
                    if let Some(wait) = self.wait_for_replicas()? {
                        self.early_record = self.record_during_upload()?;
                        return Ok(wait);
                    }

                    if !self.prepare_metadata_sync()? {
                        return Ok(Step::Done(()));
                    }
                    let first_step = match self.take_early_record()? {
                        Some(ticket) => MetadataSync::Sent(ticket),
                        None => MetadataSync::Begin,
                    };
                    self.stage = Stage::SyncingMetadata(first_step);
                }
                Stage::SyncingMetadata(metadata_sync) => match metadata_sync
                    .step(&self.syncs, &self.quorum)?
                {
                    Step::Done(()) if self.is_content_replaced() => self.stage = Stage::Committed,
                    // A checkpoint that was written during the upload is older than this record.
                    Step::Done(()) if self.syncs.journal.is_bypassed_by_a_backend() => {
                        self.syncs.sealer.request_checkpoint();
                        return Ok(Step::Done(()));
                    }
                    next => return Ok(next),
                },
            }
        }
    }

    /// Sends the record with the file's name at once if that is safe, which saves a round trip.
    fn record_during_upload(&self) -> Result<Option<Ticket>> {
        let Syncs { journal, flusher, replicator, .. } = &*self.syncs;
        let Some(root) = &self.awaited_root else { return Ok(None) };
        if !journal.may_precede_blocks(self.handle.node.ino, &self.quorum) {
            return Ok(None);
        }

        replicator.hurry_upload(root);
        flusher.persisting(|| Ok(Some(journal.flush(None)?)))
    }

    /// Returns the record that was sent during the upload, unless the upload has fallen short. A
    /// new record must then tell a recovery that the content was acknowledged nevertheless.
    fn take_early_record(&mut self) -> Result<Option<Ticket>> {
        let Some((ticket, root)) = self.early_record.take().zip(self.awaited_root) else {
            return Ok(None);
        };
        let copies = self.syncs.journal.progress(&root, &self.quorum.policy)?;
        Ok(copies.is_some_and(|copies| copies.have >= copies.want).then_some(ticket))
    }

    /// Does the local work that follows the replication of the content. Returns whether the file's
    /// name must be replicated too.
    fn prepare_metadata_sync(&self) -> Result<bool> {
        let ino = self.handle.node.ino;
        let chain = self.syncs.chains.get(ino).map(|chain| (ino, chain));
        self.syncs.sealer.release_chains(chain, ReleaseCause::Acknowledgement)?;

        // Without a journal, a checkpoint for each `close` would cost too much.
        if !self.quorum.with_metadata && !self.syncs.journal.serves(&self.quorum) {
            self.syncs.flusher.persist()?;
            self.leave_name_to_checkpoint();
            return Ok(false);
        }

        // If the file is empty, mark that as deliberate, so that a recovery does not fall back on
        // its earlier content.
        if self.awaited_root.is_none() && self.quorum.with_metadata && !self.needs_only_local_disk()
        {
            self.syncs.catalog.settle_empty(ino)?;
        }
        Ok(true)
    }

    /// Has the name of a closed file replicated by a checkpoint soon. Until a backend has that one,
    /// it does not count as up to date.
    fn leave_name_to_checkpoint(&self) {
        let Syncs { journal, checkpointer, sealer, .. } = &*self.syncs;
        // If the level needs no backend, the next record takes the name to those with a journal.
        let needs_backend = !self.needs_only_local_disk() && !journal.is_met_locally(&self.quorum);
        if needs_backend || journal.is_bypassed_by_a_backend() {
            checkpointer.note_local_sync();
            sealer.request_checkpoint();
        }
    }

    /// Puts the file's changes into the journal if it can, and otherwise starts a commit.
    fn journal_or_commit(&mut self) -> SyncStep {
        if self.needs_only_local_disk() || !self.syncs.journal.serves(&self.quorum) {
            return Ok(self.start_commit());
        }

        let mut commits = self.syncs.locks.watch_commits();
        match self.syncs.patcher.patch(&self.handle, &self.quorum)? {
            PatchOutcome::Added(chain) => {
                let wait = RecordWait::default();
                self.stage = Stage::Journaled(wait.clone());
                wait.begin(&self.syncs, &self.quorum, Some(&chain))
            }
            // The committed content beneath the patch must be replicated first.
            PatchOutcome::NeedsBase => match self.wait_for_replicas()? {
                Some(wait) => Ok(wait),
                None => Ok(self.start_commit()),
            },
            // Wait for the file's lock and try again. A commit instead would upload every leaf that
            // the file's earlier patches have touched.
            PatchOutcome::Busy if self.busy_waits < MAX_ROUNDS => {
                self.busy_waits += 1;
                let node = Arc::clone(&self.handle.node);
                Ok(Step::wait(async move {
                    // An error means that the volume is closed, which the retry reports.
                    drop(commits.wait_for(|_| !node.is_busy()).await);
                    Ok(())
                }))
            }
            PatchOutcome::Busy | PatchOutcome::Unsuitable => Ok(self.start_commit()),
        }
    }

    /// Returns whether the file is ignored. If it seems so, but its directory has just been moved,
    /// this waits for the verdict, and adopts the policy that follows from it.
    fn is_ignored(&mut self) -> Result<bool> {
        if !self.syncs.ignoring.is_in_use() {
            return Ok(false);
        }
        if self.handle.node.row().is_ignored {
            self.syncs.ignoring.settle()?;
        }

        let inode = self.handle.node.row();
        self.quorum.policy = self.syncs.policies.policy_of_locked(&inode)?;
        Ok(inode.is_ignored)
    }

    fn start_ignored_commit(&mut self) -> Step<(), VfsError> {
        let committed = self.start_commit();
        self.stage = Stage::CommittedIgnored;
        committed
    }

    fn needs_only_local_disk(&self) -> bool {
        self.quorum.policy.level == Level::LocalDurability
    }

    /// Records that this call may succeed before a backend has the data. A recovery that lacks the
    /// data then knows that a program may have relied on it.
    fn note_unreplicated(&self) -> Result<()> {
        Ok(self.syncs.facts.note_unreplicated_acknowledgement(self.syncs.clock.now())?)
    }

    fn has_no_name(&self) -> bool {
        self.handle.node.row().nlink == 0
    }

    /// Returns whether the file is from `O_TMPFILE` and may still get a name. Programs sync such a
    /// file before they link it, so its `fsync` must do all the work.
    fn is_linkable(&self) -> bool {
        self.handle.node.linkable.load(Ordering::Acquire)
    }

    /// Completes a sync, unless another writer has taken over the volume. Later closes need not
    /// report an earlier interruption.
    fn complete(&self) -> SyncStep {
        self.syncs.replicator.registry().refuse_if_fenced().map_err(ReplicationError::from)?;
        self.handle.interrupted.store(false, Ordering::Release);
        Ok(Step::Done(()))
    }

    /// Queues the file's commit, and returns the wait for it.
    fn start_commit(&mut self) -> Step<(), VfsError> {
        self.stage = Stage::Committed;
        let handle = Arc::clone(&self.handle);
        handle.node.pending.update(|changes| changes.is_awaited = true);
        let committed = self.syncs.committer.begin_commit(&handle.node);
        Step::wait(async move {
            if let Err(error) = committed.await {
                // This call reports the failure, so the handle's next one must not repeat it.
                handle.mark_reported();
                return Err(error);
            }
            failpoint::reach("vfs.fsync.committed");
            Ok(())
        })
    }

    fn content(&self) -> Option<Cid> {
        self.handle.node.row().content
    }

    /// Returns whether the file's content differs from the one last waited for, as after another
    /// writer's commit.
    fn is_content_replaced(&self) -> bool {
        !self.needs_only_local_disk() && self.content() != self.awaited_root
    }

    /// Returns a wait for the replicas of the file's current content, or `None` if no wait is
    /// needed.
    fn wait_for_replicas(&mut self) -> Result<Option<Step<(), VfsError>>> {
        if !self.is_content_replaced() {
            return Ok(None);
        }

        self.awaited_root = self.content();
        self.early_record = None;
        let Some(root) = self.awaited_root else { return Ok(None) };
        self.content_waits += 1;
        if self.content_waits > MAX_ROUNDS {
            self.accept_unreplicated()?;
            return Ok(None);
        }

        let level = self.syncs.replicator.level_of_write(&root, &self.quorum.policy);
        let record = self.handle.node.row();
        let data_bytes = record.size.saturating_sub(record.holes);
        let map_error = self.syncs.no_space_mapper(&self.quorum, data_bytes);
        Ok(Some(Step::wait(async move {
            level.await.map_err(map_error)?;
            failpoint::reach("vfs.fsync.replicated");
            Ok(())
        })))
    }

    /// Ends the wait for content that other writers keep replacing. Fails unless the policy accepts
    /// a write that has not reached its level.
    fn accept_unreplicated(&self) -> Result<()> {
        let wait = WaitProgress { is_on_backend: false, is_late: true };
        let registry = self.syncs.replicator.registry();
        let waiter = registry.waiter(&self.quorum.policy, wait);
        if waiter.accepts_degraded() {
            return self.note_unreplicated();
        }

        let text = "concurrent writers replace the file faster than it can be replicated";
        Err(ReplicationError::Io(std::io::Error::other(text)).into())
    }
}

/// The result of one step of a sync.
pub type SyncStep = Result<Step<(), VfsError>>;

/// A wait for a journal record. Clones share its outcome, which the step after the wait reads.
#[derive(Clone, Default)]
struct RecordWait {
    /// Set when the wait has ended.
    receipt: Arc<OnceLock<Receipt>>,
}

impl RecordWait {
    /// Writes a record of all changes so far, and returns the wait for it and for `chain`.
    pub fn begin(&self, syncs: &Syncs, quorum: &Quorum, chain: Option<&Chain>) -> SyncStep {
        let ticket = syncs.flusher.persisting(|| Ok(syncs.journal.flush(chain)?))?;
        Ok(self.wait_for(syncs, quorum, ticket))
    }

    /// Returns the wait for a record that has been written.
    fn wait_for(&self, syncs: &Syncs, quorum: &Quorum, ticket: Ticket) -> Step<(), VfsError> {
        let journal = Arc::clone(&syncs.journal);
        let quorum = quorum.clone();
        let outcome = self.clone();
        let map_error = syncs.no_space_mapper(&quorum, NO_FILE_DATA);
        Step::wait(async move {
            let receipt = journal.wait(ticket, &quorum).await.map_err(map_error)?;
            outcome.receipt.get_or_init(|| receipt);
            Ok(())
        })
    }

    /// Returns the outcome of the wait. One that has failed counts as refused.
    pub fn receipt(&self) -> Receipt {
        self.receipt.get().copied().unwrap_or(Receipt::Refused)
    }
}

/// Makes the metadata as durable as a quorum requires: with a record, or else with a checkpoint.
enum MetadataSync {
    Begin,
    /// A record with the metadata is on its way already.
    Sent(Ticket),
    Journaled(RecordWait),
    Done,
}

impl MetadataSync {
    pub fn step(&mut self, syncs: &Syncs, quorum: &Quorum) -> SyncStep {
        match std::mem::replace(self, Self::Done) {
            Self::Begin if syncs.journal.serves(quorum) => {
                let wait = RecordWait::default();
                *self = Self::Journaled(wait.clone());
                wait.begin(syncs, quorum, None)
            }
            Self::Sent(ticket) => {
                let wait = RecordWait::default();
                *self = Self::Journaled(wait.clone());
                Ok(wait.wait_for(syncs, quorum, ticket))
            }
            Self::Journaled(wait) if wait.receipt() != Receipt::Refused => Ok(Step::Done(())),
            Self::Begin | Self::Journaled(_) => checkpoint(syncs, quorum),
            Self::Done => Ok(Step::Done(())),
        }
    }
}

/// Records a checkpoint, and returns the wait until it has the copies that `quorum` requires.
fn checkpoint(syncs: &Syncs, quorum: &Quorum) -> SyncStep {
    let recorded = syncs.flusher.persisting(|| Ok(syncs.checkpointer.record(&quorum.policy)?))?;
    let Some(sequence) = recorded else { return Ok(Step::Done(())) };

    let replicated = syncs.checkpointer.reached(sequence, &quorum.policy);
    let map_error = syncs.no_space_mapper(quorum, NO_FILE_DATA);
    // The outcome is dropped: the volume's status reports a checkpoint that is only queued.
    Ok(Step::wait(async move { Ok(replicated.await.map(drop).map_err(map_error)?) }))
}
