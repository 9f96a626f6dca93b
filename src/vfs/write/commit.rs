//! The commit: the only path by which staged data becomes content-addressed blocks.
//!
//! A batch of files is hashed, its blocks are made durable with one flush, and the inodes get their
//! new root CIDs in one transaction (see `src/docs/design/writes.md`). Each file's state is locked
//! while its batch runs, so concurrent writes wait and none is lost.
//!
//! A staging file that holds whole leaves is sealed: it becomes a segment of the local store, so
//! that its data need not be copied.
//!
//! A failure is *latched*, that is, stored in the file for its handles to report. The file keeps
//! its staged data, and is retried.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use cairnfs_base::runtime::lock_order::OrderedWriteGuard;
use cairnfs_base::runtime::{Clock, Step, failpoint};
use cairnfs_base::telemetry;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Block, Cid, Ino, RangeChecksums};
use cairnfs_metadata::{Catalog, ContentCommit, MetadataError, QuotaMeter, Tree};
use cairnfs_replication::Replicator;
use cairnfs_store::{LocalStore, SealedLeaf, Staging};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::blocked_commits::BlockedCommits;
use super::commit_queue::{CommitQueue, CommitRequest, notify_waiters};
use super::content_builder::ContentBuilder;
use super::file_hasher::{FileHasher, HashedFile};
use super::hash_queue::HashQueue;
use super::pending::Changes;
use super::retry_schedule::RetrySchedule;
use super::staged::Flusher;
use super::write_behind::LeafHasher;
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::base::read_times::ReadTimes;
use crate::cache::directory_cids::DirectoryCidCache;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::cut::capture::Captures;
use crate::error::{Result, VfsError};
use crate::node::{CommitFailure, Node, NodeTable};
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::read::demand_fetch::DemandFetch;
use crate::shared::Shared;

/// The value of `Node::reported_holes` while no hole count has been reported to the kernel.
const HOLES_NOT_REPORTED: u64 = u64::MAX;

/// Selects among the files that are closed and not committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClosedFiles {
    All,
    /// Those whose commit is worth its upload. Work that recurs by itself takes only these.
    Cheap,
}

/// A file of a batch, with the write lock of its state.
struct LockedFile<'n> {
    node: &'n Arc<Node>,
    state: OrderedWriteGuard<'n, NodeState>,
}

/// The loop of a commit thread. It also does the periodic work that has no thread of its own.
fn run_committer(weak: &Weak<Committer>) {
    loop {
        let Some(committer) = weak.upgrade() else { return };
        committer.read_times.atimes.write_due();
        committer.read_times.last_reads.write_due();
        committer.queue_due_retries();
        committer.sweep_nodes_if_due();

        let max_bytes = CommitQueue::batch_bytes(committer.options.commit_bytes);
        match committer.commit_queue.next_batch(max_bytes) {
            Some(batch) => committer.commit_batch(batch),
            None if committer.commit_queue.is_stopped() => return,
            None => {}
        }
    }
}

/// Merges the requests for the same file, and lets their files be queued again.
fn merge_requests(requests: Vec<CommitRequest>) -> BTreeMap<Ino, CommitRequest> {
    let mut merged: BTreeMap<Ino, CommitRequest> = BTreeMap::new();
    for request in requests {
        request.node.queued.store(false, Ordering::Release);
        match merged.entry(request.node.ino) {
            Entry::Occupied(mut entry) => entry.get_mut().waiters.extend(request.waiters),
            Entry::Vacant(entry) => {
                entry.insert(request);
            }
        }
    }
    merged
}

component! {
    /// Commits dirty files, and retries those that fail.
    pub struct Committer(
        shared: &Shared,
        base: &Base,
        builder: &Arc<ContentBuilder>,
        hasher: &Arc<LeafHasher>,
        flusher: &Arc<Flusher>,
    ) {
        retries: RetrySchedule = RetrySchedule::default(),
        blocked_commits: BlockedCommits = BlockedCommits::default(),
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        quota_meter: Arc<QuotaMeter> = Arc::clone(&shared.namespace.quota_meter),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        directory_cids: Arc<DirectoryCidCache> = Arc::clone(&shared.directory_cids),
        captures: Arc<Captures> = Arc::clone(&shared.captures),
        hash_queue: Arc<HashQueue> = Arc::clone(&shared.hash_queue),
        commit_queue: Arc<CommitQueue> = Arc::clone(&shared.commit_queue),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        read_times: Arc<ReadTimes> = Arc::clone(&base.read_times),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        fetch: Arc<DemandFetch> = Arc::clone(&base.fetch),
        file_hasher: Arc<FileHasher> = FileHasher::new(shared, base, builder, hasher),
        leaf_hasher: Arc<LeafHasher> = Arc::clone(hasher),
        flusher: Arc<Flusher> = Arc::clone(flusher),
    }
}

impl Committer {
    /// Starts the commit threads, which end when the filesystem is closed or dropped.
    pub fn start(self: &Arc<Self>) -> Result<()> {
        let weak = Arc::downgrade(self);
        self.commit_queue
            .start(move || run_committer(&weak))
            .map_err(|e| VfsError::Replication(e.into()))
    }

    /// Ends the commit threads, which may otherwise keep each other and the volume's files open.
    pub fn stop(&self) {
        self.commit_queue.stop();
    }

    /// Queues a file for commit without waiting for the result.
    pub(crate) fn commit_later(&self, node: &Arc<Node>) {
        self.commit_queue.push(node, None);
        if self.is_short_of_memory() {
            self.commit_queue.expedite();
        }
    }

    /// Queues a closed file for commit. If the replicated journal already has its changes and
    /// memory is not short, the commit is left to the journal's background thread, the sealer.
    pub(crate) fn commit_closed(&self, node: &Arc<Node>) {
        node.pending.update(|changes| changes.closed = Some(self.clock.instant()));
        if self.is_short_of_memory() || !node.pending.is_journaled() {
            self.commit_later(node);
        }
    }

    /// Returns whether uncommitted data uses more than half of its memory budget.
    fn is_short_of_memory(&self) -> bool {
        self.budget.memory_bytes() > self.options.dirty_bytes / 2
    }

    /// Queues a dirty file for commit. The future resolves when the file is durable locally.
    pub fn begin_commit(
        &self,
        node: &Arc<Node>,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        // `None` if the file is clean, so that there is nothing to wait for.
        let outcome = node.state.read().is_dirty().then(|| {
            let (waiter, outcome) = oneshot::channel();
            self.commit_queue.push(node, Some(waiter));
            outcome
        });

        async move {
            let Some(outcome) = outcome else { return Ok(()) };
            match outcome.await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(failure)) => Err(failure.into()),
                // The committer has stopped.
                Err(_) => Err(rustix::io::Errno::SHUTDOWN.into()),
            }
        }
    }

    /// Commits every dirty file that has a name. The error is that of the first one that fails.
    pub fn commit_all(&self) -> Result<()> {
        match self.commit_named_files().pop_first() {
            Some((ino, error)) => Err(self.with_path(ino, error)),
            None => self.flusher.persist(),
        }
    }

    /// Commits every dirty file that has a name, and returns those that failed.
    pub(crate) fn commit_named_files(&self) -> BTreeMap<Ino, VfsError> {
        let named =
            self.nodes.all().into_iter().filter(|node| node.state.read().record().nlink > 0);
        let waits: Vec<_> = named.map(|node| (node.ino, self.begin_commit(&node))).collect();

        let mut failures = BTreeMap::new();
        for (ino, wait) in waits {
            if let Err(error) = self.replicator.block_on(wait) {
                failures.insert(ino, error);
            }
        }
        failures
    }

    /// Adds a file's path to the failure of its commit, for a caller that commits many files.
    pub(crate) fn with_path(&self, ino: Ino, error: VfsError) -> VfsError {
        match error {
            VfsError::Latched(errno, text) => {
                VfsError::Latched(errno, format!("{}: {text}", self.inodes.event_subject(ino)))
            }
            other => other,
        }
    }

    /// Commits a batch of files, and notifies those who wait for them. The failure of one file does
    /// not stop the others.
    fn commit_batch(self: &Arc<Self>, requests: Vec<CommitRequest>) {
        let mut requests = merge_requests(requests);
        for request in requests.values() {
            Self::start_writeback(request);
        }

        // Let the background threads hash the leaves that are queued for these files. Unlike the
        // commit, they upload while they hash, and do not block the files' writers.
        let batch_len = self.leaf_hasher.hash_batch_len();
        self.hash_queue.wait_for_files(batch_len, |ino| requests.contains_key(&ino));
        let policy_changes_before = self.policies.policy_changes();

        // Protects the blocks from garbage collection until their records are written.
        let gc_guard = self.store.begin_commit();
        let nodes: Vec<_> = requests.values().map(|request| Arc::clone(&request.node)).collect();
        let mut locked = self.lock_files(&nodes);

        let mut failures = BTreeMap::new();
        let hashed = self.hash_files(&mut locked, &mut requests, &mut failures);
        failpoint::reach("vfs.commit.hashed");

        let roots = match self.make_durable(&mut locked, &hashed) {
            Ok(applied) => self.mark_files_clean(&mut locked, &hashed, applied, &mut failures),
            Err(error) => {
                let failure = CommitFailure::from(&error);
                for ino in hashed.keys() {
                    failures.insert(*ino, failure.clone().into());
                }
                Vec::new()
            }
        };
        self.schedule_retries(&locked, &failures);

        // Invalidate directory CIDs before other threads can see the files as clean.
        self.invalidate_directory_cids(&hashed);
        self.unlock_files(locked);
        drop(nodes);
        drop(gc_guard);

        // The new records have the policies that were in force when their files were hashed. If any
        // policy has changed since, they must be evaluated again.
        if self.policies.policy_changes() != policy_changes_before {
            self.policies.follow_policies(hashed.keys().copied());
        }
        self.replicator.submit(&roots);

        for request in requests.values() {
            self.invalidate_stale_hole_count(&request.node);
        }
        self.complete_requests(requests, &failures);
    }

    /// Locks the files of a batch and marks them as busy, which lets others read their attributes
    /// without the lock. They must be in inode order, so that two batches cannot deadlock.
    fn lock_files<'n>(&self, nodes: &'n [Arc<Node>]) -> Vec<LockedFile<'n>> {
        debug_assert!(
            nodes.is_sorted_by(|left, right| left.ino < right.ino),
            "a batch is not locked in inode order"
        );

        let locked: Vec<LockedFile<'n>> =
            nodes.iter().map(|node| LockedFile { node, state: node.state.write() }).collect();
        for LockedFile { node, state } in &locked {
            self.locks.mark_busy(node, state);
        }
        locked
    }

    fn unlock_files(&self, locked: Vec<LockedFile<'_>>) {
        for LockedFile { node, .. } in &locked {
            self.locks.clear_busy(node);
        }
        drop(locked);
        self.locks.wake_readers();
    }

    /// Hashes the files that need a commit. A file whose base content has to be fetched first is
    /// removed from `requests`, and joins a later batch.
    fn hash_files(
        self: &Arc<Self>,
        locked: &mut [LockedFile<'_>],
        requests: &mut BTreeMap<Ino, CommitRequest>,
        failures: &mut BTreeMap<Ino, VfsError>,
    ) -> BTreeMap<Ino, HashedFile> {
        let mut hashed = BTreeMap::new();
        let mut fetches = Vec::new();
        for LockedFile { node, state } in locked {
            let ino = node.ino;
            let Some(request) = requests.get(&ino) else { continue };
            // An unlinked file is committed only if a caller waits for it.
            let has_waiters = !request.waiters.is_empty();
            if !state.is_dirty() || (state.record().nlink == 0 && !has_waiters) {
                continue;
            }

            // If a block of the base is missing, this returns a future that fetches it.
            let hash = || self.file_hasher.hash(node, state);
            match self.fetch.with_fetched(&request.fetched, hash) {
                Ok(Step::Done(file)) => {
                    if let Err(error) = Self::sync_unsealed(state, &file) {
                        failures.insert(ino, error);
                    } else {
                        hashed.insert(ino, file);
                    }
                }
                Ok(Step::Wait(fetch)) => fetches.push((ino, fetch)),
                Err(error) => {
                    failures.insert(ino, error);
                }
            }
        }

        for (ino, fetch) in fetches {
            if let Some(request) = requests.remove(&ino) {
                self.commit_after_fetch(fetch, request);
            }
        }
        hashed
    }

    /// Marks the files as clean after [`Self::make_durable`], whose result is `applied`. Returns
    /// the roots that need replicas.
    fn mark_files_clean(
        &self,
        locked: &mut [LockedFile<'_>],
        hashed: &BTreeMap<Ino, HashedFile>,
        applied: Vec<Result<bool>>,
        failures: &mut BTreeMap<Ino, VfsError>,
    ) -> Vec<Cid> {
        debug_assert_eq!(applied.len(), hashed.len(), "a hashed file has no result");

        let mut roots = Vec::new();
        for ((&ino, file), result) in hashed.iter().zip(applied) {
            let Ok(position) = locked.binary_search_by_key(&ino, |file| file.node.ino) else {
                continue;
            };
            let LockedFile { node, state } = &mut locked[position];

            let is_applied = match result {
                Ok(is_applied) => is_applied,
                Err(error) => {
                    failures.insert(ino, error);
                    continue;
                }
            };
            if !is_applied && !self.is_deleted(ino) {
                // Only the committer sets an inode's content, so this should not happen. If it
                // does, keep the staged data.
                failures.insert(ino, rustix::io::Errno::IO.into());
                continue;
            }

            if let Err(error) = self.mark_file_clean(state, &file.commit, is_applied) {
                failures.insert(ino, error);
            }
            if !state.is_dirty() {
                node.pending.clear();
            }
            if is_applied && file.commit.enqueue && !state.record().is_ignored {
                roots.extend(file.commit.root);
            }
        }

        roots
    }

    /// Schedules a retry for each file that failed, and ends the retries of those that need none.
    fn schedule_retries(&self, locked: &[LockedFile<'_>], failures: &BTreeMap<Ino, VfsError>) {
        for LockedFile { node, state } in locked {
            if let Some(error) = failures.get(&node.ino) {
                self.latch_and_schedule_retry(node, error);
            } else if !state.is_dirty() || state.record().nlink == 0 {
                self.retries.remove(node.ino);
            }
        }
    }

    fn invalidate_directory_cids(&self, hashed: &BTreeMap<Ino, HashedFile>) {
        for ino in hashed.keys() {
            if let Err(error) = self.inodes.content_changed(*ino) {
                tracing::warn!(
                    %error,
                    %ino,
                    "cannot invalidate a file's parent CIDs; clearing the cache"
                );
                self.directory_cids.clear();
            }
        }
    }

    /// Sends each file's outcome to its waiters, and drops the nodes that are now idle.
    fn complete_requests(
        &self,
        requests: BTreeMap<Ino, CommitRequest>,
        failures: &BTreeMap<Ino, VfsError>,
    ) {
        for (ino, CommitRequest { node, waiters, .. }) in requests {
            let outcome = match failures.get(&ino) {
                Some(error) => Err(CommitFailure::from(error)),
                None => Ok(()),
            };
            notify_waiters(waiters, &outcome);
            self.nodes.retire(&node);
        }
    }

    /// Lets the disk write a file's data while it is hashed.
    fn start_writeback(request: &CommitRequest) {
        let Some(state) = request.node.state.try_read() else { return };
        if state.record().nlink > 0
            && let Some(staging) = state.staging()
        {
            staging.start_writeback();
        }
    }

    /// Invalidates the kernel's attributes if the hole count reported while the file was dirty
    /// differs from the committed one.
    fn invalidate_stale_hole_count(&self, node: &Node) {
        let reported_holes = node.reported_holes.swap(HOLES_NOT_REPORTED, Ordering::AcqRel);
        let may_differ = reported_holes != HOLES_NOT_REPORTED
            && node.state.try_read().is_none_or(|state| state.record().holes != reported_holes);
        if may_differ {
            self.kernel.invalidate_attributes(node.ino);
        }
    }

    fn is_deleted(&self, ino: Ino) -> bool {
        match self.tree.inode(ino) {
            Ok(record) => record.nlink == 0,
            Err(error) => matches!(error, MetadataError::NotFound),
        }
    }

    /// Makes the blocks durable with one flush, then writes the records in one transaction. Returns
    /// for each hashed file whether its inode got the new root.
    fn make_durable(
        &self,
        locked: &mut [LockedFile<'_>],
        hashed: &BTreeMap<Ino, HashedFile>,
    ) -> Result<Vec<Result<bool>>> {
        let blocks: Vec<Block> =
            hashed.values().flat_map(|file| file.blocks.to_append.iter().cloned()).collect();
        // A ticket is a position in the store up to which `sync` flushes. It must also cover the
        // blocks that were appended during hashing.
        let earlier_ticket =
            hashed.values().map(|file| file.blocks.appended).max().unwrap_or_default();
        let ticket = self.store.append(&blocks)?.max(earlier_ticket);
        failpoint::reach("vfs.commit.appended");

        self.seal_staging_files(locked, hashed)?;
        failpoint::reach("vfs.commit.sealed");

        self.store.sync(ticket)?;
        failpoint::reach("vfs.commit.durable");

        let commits: Vec<ContentCommit> = hashed.values().map(|file| file.commit.clone()).collect();
        let applied = match self.catalog.commit_contents(&commits) {
            Ok(applied) => applied.into_iter().map(Ok).collect(),
            // Retry individually, so that a damaged or over-quota record does not fail the others.
            Err(_) if commits.len() > 1 => {
                commits.iter().map(|commit| self.commit_alone(commit)).collect()
            }
            Err(error) => return Err(error.into()),
        };
        failpoint::reach("vfs.commit.committed");
        Ok(applied)
    }

    /// Turns the staging files that hold leaves into segments of the local store.
    fn seal_staging_files(
        &self,
        locked: &mut [LockedFile<'_>],
        hashed: &BTreeMap<Ino, HashedFile>,
    ) -> Result<()> {
        let mut sealed: Vec<(&mut Staging, Vec<SealedLeaf>)> = Vec::new();
        for LockedFile { node, state } in locked {
            if let Some(file) = hashed.get(&node.ino)
                && let Some(staging) = state.staging_mut()
                && !file.blocks.sealed.is_empty()
            {
                sealed.push((staging, file.blocks.sealed.clone()));
            }
        }

        let checksums: HashMap<Cid, RangeChecksums> =
            hashed.values().flat_map(|file| file.blocks.checksums.iter().cloned()).collect();
        self.store.seal_with_checksums(&mut sealed, &checksums)?;
        Ok(())
    }

    /// Syncs a staging file that does not become a segment. Its data was read back for hashing, so
    /// a writeback error must be detected.
    fn sync_unsealed(state: &mut NodeState, file: &HashedFile) -> Result<()> {
        match state.staging_mut() {
            Some(staging) if file.blocks.sealed.is_empty() => Ok(staging.sync_bytes()?),
            _ => Ok(()),
        }
    }

    /// Writes one file's commit in a transaction of its own. Returns whether its inode got the new
    /// root.
    fn commit_alone(&self, commit: &ContentCommit) -> Result<bool> {
        let applied = self.catalog.commit_contents(std::slice::from_ref(commit))?;
        Ok(applied == [true])
    }

    /// Discards the staged data and marks the file clean. `is_applied` says that the inode has its
    /// new root. It is false only for a file that was deleted.
    fn mark_file_clean(
        &self,
        state: &mut NodeState,
        commit: &ContentCommit,
        is_applied: bool,
    ) -> Result<()> {
        // Point-in-time views of the tree that are being taken get the new content.
        self.captures.committed(commit);
        // The commit ends the file's series of journal patches.
        state.set_chain(None);
        if let Some(staging) = state.take_staging() {
            self.budget.account_dirty_bytes(state);
            staging.discard_unless_sealed()?;
        }
        failpoint::reach("vfs.commit.settled");
        telemetry::metrics().vfs_commits.inc();

        let old_root = state.record().content;
        state.mark_clean(is_applied.then_some(commit));
        self.inode_cache.invalidate(commit.ino);
        if !is_applied {
            // The file is deleted, so its staged bytes no longer count towards any quota.
            let growth = 0;
            let forced = true;
            self.quota_meter.stage_growth(commit.ino, growth, forced)?;
        } else if let Some(old_root) = old_root
            && let Some(new_root) = commit.root
            && !state.record().is_ignored
        {
            self.replicator.note_edit(old_root, new_root);
        }
        Ok(())
    }

    /// Periodically drops the in-memory nodes of files that are no longer in use.
    fn sweep_nodes_if_due(&self) {
        self.retries.sweep_if_due(|| self.nodes.sweep());
    }

    /// Latches a commit failure for the file's open handles and schedules a retry. The caller
    /// notifies the waiters directly.
    fn latch_and_schedule_retry(&self, node: &Node, error: &VfsError) {
        tracing::error!(
            ino = %node.ino,
            %error,
            "cannot commit a file; keeping its data and retrying"
        );
        node.failures.lock().add(error.errno(), error.to_string());
        self.retries.note_failure(node.ino);
    }

    /// Queues the failed commits whose backoff has passed.
    fn queue_due_retries(&self) {
        for ino in self.retries.due() {
            match self.nodes.get(ino) {
                Some(node) => self.commit_later(&node),
                None => self.retries.remove(ino),
            }
        }
    }

    /// Syncs and records the staged data that could not be committed at shutdown.
    ///
    /// # Errors
    /// Returns the first failure, after trying every file.
    pub(crate) fn record_uncommitted(&self) -> Result<()> {
        let mut result = Ok(());
        for node in self.nodes.all() {
            let recorded = self.save_staged_data(&node);
            if let Err(error) = &recorded {
                tracing::error!(
                    ino = %node.ino,
                    %error,
                    "cannot save a file at shutdown; its uncommitted writes are lost"
                );
            }
            result = result.and(recorded);
        }
        result
    }

    /// Syncs and records the staged data of one file, so that the next mount can commit it.
    fn save_staged_data(&self, node: &Arc<Node>) -> Result<()> {
        let mut state = node.state.write();
        if !state.is_dirty() || state.record().nlink == 0 {
            return Ok(());
        }
        let Some(staging) = state.staging_mut() else { return Ok(()) };
        staging.sync()?;
        self.flusher.record_staged(node, &mut state)?;
        tracing::warn!(ino = %node.ino, "cannot commit a file; the next mount will retry");
        Ok(())
    }

    /// Fetches the blocks that a file's commit is missing, then queues the commit again. Other
    /// files are committed meanwhile.
    fn commit_after_fetch(
        self: &Arc<Self>,
        wait: BoxFuture<'static, Result<()>>,
        mut request: CommitRequest,
    ) {
        let ino = request.node.ino;
        if !self.blocked_commits.register(ino, &mut request.waiters) {
            return;
        }

        let committer = Arc::downgrade(self);
        let permits = self.blocked_commits.permits();
        self.replicator.bridge().spawn(async move {
            let permit = permits.acquire().await;
            let fetched = wait.await;
            drop(permit);

            // If the volume is gone, the waiters see their channels close.
            let Some(committer) = committer.upgrade() else { return };
            request.waiters = committer.blocked_commits.take_waiters(ino);
            match fetched {
                Ok(()) => committer.commit_queue.push_request(request),
                Err(error) => {
                    committer.latch_and_schedule_retry(&request.node, &error);
                    notify_waiters(request.waiters, &Err(CommitFailure::from(&error)));
                }
            }
        });
    }

    /// Commits the dirty files that are not open, before a cut (a view of the tree at one moment)
    /// is taken. The cut would otherwise have to copy their data. A file that fails stays dirty,
    /// and the cut treats it like an open one.
    pub(crate) fn commit_closed_files(&self, which: ClosedFiles) {
        let now = self.clock.instant();
        let is_selected =
            |changes: Changes| which == ClosedFiles::All || !changes.stays_in_journal(now);
        let is_closed_and_dirty = |node: &&Arc<Node>| {
            node.opens.load(Ordering::Acquire) == 0
                && node.pending.get().is_some_and(is_selected)
                && node.row().nlink > 0
        };
        let nodes = self.nodes.all();
        let waits: Vec<_> =
            nodes.iter().filter(is_closed_and_dirty).map(|node| self.begin_commit(node)).collect();
        drop(nodes);

        for wait in waits {
            if let Err(error) = self.replicator.block_on(wait) {
                tracing::debug!(%error, "cannot commit a closed file before a cut");
            }
        }
    }
}
