//! The commit: the only path by which staged data becomes content-addressed blocks.
//!
//! A batch of files is hashed, its blocks are made durable with one flush, and the inodes get their
//! new root CIDs in one transaction (see `src/docs/design/writes.md`). Each file's state is locked
//! while its batch runs, so concurrent writes wait and none is lost. A failure is latched in the
//! file, which keeps its staged data and is retried.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::RwLockWriteGuard;
use tokio::sync::oneshot;

use super::blocked_commits::BlockedCommits;
use super::commit_queue::{CommitQueue, CommitRequest, notify_waiters};
use super::content_builder::{ContentBuilder, Rebuild};
use super::hash_queue::HashQueue;
use super::leaf_hashes::LeafHashes;
use super::retry_schedule::RetrySchedule;
use super::staged::Flusher;
use super::write_behind::{HashedLeaf, LeafHasher};
use crate::content::{Changed, Link, Zeros};
use crate::metadata::{Catalog, ContentCommit, MetadataError, QuotaMeter, Tree};
use crate::replication::Replicator;
use crate::runtime::{Step, failpoint};
use crate::store::{LocalStore, PackTicket, SealedLeaf, StagedLeaves, Staging};
use crate::telemetry;
use crate::types::macros::component;
use crate::types::{Block, Checksum, Cid, Ino, RangeChecksums};
use crate::vfs::base::Base;
use crate::vfs::base::budget::DirtyBudget;
use crate::vfs::base::inodes::Inodes;
use crate::vfs::base::locks::FileLocks;
use crate::vfs::base::policies::Policies;
use crate::vfs::base::read_times::ReadTimes;
use crate::vfs::cache::directory_cids::DirectoryCidCache;
use crate::vfs::cache::inodes::InodeCache;
use crate::vfs::cache::kernel::KernelCaches;
use crate::vfs::cut::capture::Captures;
use crate::vfs::error::{Result, VfsError};
use crate::vfs::node::{Node, NodeTable};
use crate::vfs::node_state::NodeState;
use crate::vfs::options::VfsOptions;
use crate::vfs::read::content::ContentReader;
use crate::vfs::read::demand_fetch::DemandFetch;
use crate::vfs::shared::Shared;

/// The result of hashing one file.
struct HashedFile {
    commit: ContentCommit,
    /// Blocks to append to the pack.
    blocks: Vec<Block>,
    /// Leaves that stay in the staging file.
    sealed: Vec<SealedLeaf>,
    /// The checksums of the large ones among them.
    checksums: Vec<(Cid, RangeChecksums)>,
    /// The pack position that covers the blocks already appended.
    appended: PackTicket,
}

fn run_committer(weak: &Weak<Committer>) {
    loop {
        let Some(committer) = weak.upgrade() else { return };
        committer.read_times.write_due_access_times();
        committer.read_times.write_due_reads();
        committer.retry_due();
        committer.sweep_due();
        match committer.commit_queue.take(CommitQueue::batch_bytes(committer.options.commit_bytes))
        {
            Some(batch) => committer.commit_batch(batch),
            None if committer.commit_queue.is_stopped() => return,
            None => {}
        }
    }
}

component! {
    /// Commits dirty files, and retries those that fail.
    pub(crate) struct Committer(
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
        zeros: Arc<Zeros> = Arc::clone(&shared.zeros),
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
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        builder: Arc<ContentBuilder> = Arc::clone(builder),
        hasher: Arc<LeafHasher> = Arc::clone(hasher),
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
    pub fn commit_later(&self, node: &Arc<Node>) {
        self.commit_queue.push(node, None);
        if self.budget.memory_bytes() > self.options.dirty_bytes / 2 {
            self.commit_queue.expedite();
        }
    }

    /// Queues a closed file for commit, or leaves it to the sealer if the journal has its changes.
    pub fn commit_closed(&self, node: &Arc<Node>) {
        node.pending.update(|changes| changes.closed = Some(Instant::now()));
        let is_short = self.budget.memory_bytes() > self.options.dirty_bytes / 2;
        if is_short || !node.pending.is_journaled() {
            self.commit_later(node);
        }
    }

    /// Queues a dirty file for commit. The future resolves when the file is durable locally.
    pub fn begin_commit(
        &self,
        node: &Arc<Node>,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        let begun = node.state.read().is_dirty().then(|| {
            let (done, ended) = oneshot::channel();
            self.commit_queue.push(node, Some(done));
            ended
        });

        async move {
            let Some(ended) = begun else { return Ok(()) };
            match ended.await {
                Ok(Ok(())) => Ok(()),
                Ok(Err((errno, text))) => Err(VfsError::Latched(errno, text)),
                // The committer has stopped.
                Err(_) => Err(rustix::io::Errno::SHUTDOWN.into()),
            }
        }
    }

    /// Commits every dirty file that has a name. The error is that of the first one that fails.
    pub fn commit_all(&self) -> Result<()> {
        match self.commit_named_files().pop_first() {
            Some((ino, error)) => Err(self.naming_file(ino, error)),
            None => self.flusher.persist(),
        }
    }

    /// Commits every dirty file that has a name, and returns those that failed.
    pub fn commit_named_files(&self) -> BTreeMap<Ino, VfsError> {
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

    /// Adds a file's path to the failure of its commit, for a caller that did not name that file.
    pub fn naming_file(&self, ino: Ino, error: VfsError) -> VfsError {
        match error {
            VfsError::Latched(errno, text) => {
                VfsError::Latched(errno, format!("{}: {text}", self.inodes.event_subject(ino)))
            }
            other => other,
        }
    }

    fn commit_batch(self: &Arc<Self>, requests: Vec<CommitRequest>) {
        let mut nodes: BTreeMap<Ino, CommitRequest> = BTreeMap::new();
        for request in requests {
            request.node.queued.store(false, Ordering::Release);
            match nodes.entry(request.node.ino) {
                Entry::Occupied(mut entry) => entry.get_mut().waiters.extend(request.waiters),
                Entry::Vacant(entry) => drop(entry.insert(request)),
            }
        }

        for request in nodes.values() {
            Self::start_writeback(request);
        }

        // Write-behind keeps uploading while it hashes, and does not block the files' writers.
        self.hash_queue.finish(self.hasher.hash_batch_len(), |node| nodes.contains_key(&node));
        let policies = self.policies.policy_changes();

        // Protects the blocks from garbage collection until their records are written.
        let commit = self.store.begin_commit();

        // Lock in inode order, so that two batches cannot deadlock.
        let batch: Vec<Arc<Node>> = nodes.values().map(|r| Arc::clone(&r.node)).collect();
        let mut locked: Vec<(&Arc<Node>, RwLockWriteGuard<'_, NodeState>)> =
            batch.iter().map(|node| (node, node.state.write())).collect();
        for (node, state) in &locked {
            self.locks.mark_busy(node, state);
        }

        let mut failures: BTreeMap<Ino, VfsError> = BTreeMap::new();
        let mut hashed: BTreeMap<Ino, HashedFile> = BTreeMap::new();
        let mut waits = Vec::new();
        for (node, state) in &mut locked {
            let Some(request) = nodes.get(&node.ino) else { continue };
            // An unlinked file is committed only if a caller waits for it.
            let wanted = !request.waiters.is_empty();
            if !state.is_dirty() || (state.record().nlink == 0 && !wanted) {
                continue;
            }

            match self.fetch.with_fetched(&request.fetched, || self.hash(node, state)) {
                Ok(Step::Done(result)) => match Self::sync_unsealed(state, &result) {
                    Ok(()) => drop(hashed.insert(node.ino, result)),
                    Err(error) => drop(failures.insert(node.ino, error)),
                },
                Ok(Step::Wait(wait)) => waits.push((node.ino, wait)),
                Err(error) => drop(failures.insert(node.ino, error)),
            }
        }

        for (ino, wait) in waits {
            if let Some(request) = nodes.remove(&ino) {
                self.commit_after_fetch(wait, request);
            }
        }
        failpoint::reach("vfs.commit.hashed");

        let committed = self.make_durable(&mut locked, &hashed);
        let mut roots = Vec::new();
        match committed {
            Ok(flags) => {
                for ((ino, result), kept) in hashed.iter().zip(flags) {
                    let Ok(at) = locked.binary_search_by_key(ino, |(node, _)| node.ino) else {
                        continue;
                    };
                    let (node, state) = &mut locked[at];
                    let kept = match kept {
                        Ok(kept) => kept,
                        Err(error) => {
                            failures.insert(*ino, error);
                            continue;
                        }
                    };
                    if !kept && !self.is_gone(*ino) {
                        // Only the committer sets an inode's content, so this should not happen. If
                        // it does, keep the staged data.
                        failures.insert(*ino, rustix::io::Errno::IO.into());
                        continue;
                    }

                    if let Err(error) = self.finish_commit(state, &result.commit, kept) {
                        failures.insert(*ino, error);
                    }

                    if !state.is_dirty() {
                        node.pending.clear();
                    }

                    if kept && result.commit.enqueue {
                        roots.extend(result.commit.root);
                    }
                }
            }
            Err(error) => {
                let errno = error.errno();
                let text = error.to_string();
                for ino in hashed.keys() {
                    failures.insert(*ino, VfsError::Latched(errno, text.clone()));
                }
            }
        }

        for (node, state) in &locked {
            if let Some(error) = failures.get(&node.ino) {
                self.commit_failed(node, error);
            } else if !state.is_dirty() || state.record().nlink == 0 {
                self.retries.ended(node.ino);
            }
        }

        // Invalidate directory CIDs before other threads can see the files as clean.
        for ino in hashed.keys() {
            if let Err(error) = self.inodes.content_changed(*ino) {
                tracing::warn!(%error, %ino, "cannot invalidate a file's parent CIDs; clearing the cache");
                self.directory_cids.clear();
            }
        }

        for (node, _) in &locked {
            self.locks.clear_busy(node);
        }
        drop(locked);
        self.locks.wake_readers();
        drop(batch);
        drop(commit);
        if self.policies.policy_changes() != policies {
            self.policies.follow_policies(hashed.keys().copied());
        }

        self.replicator.submit(&roots);
        for request in nodes.values() {
            self.correct_holes(&request.node);
        }

        for (ino, CommitRequest { node, waiters, .. }) in nodes {
            let outcome = failures.get(&ino).map_or(Ok(()), |e| Err((e.errno(), e.to_string())));
            notify_waiters(waiters, &outcome);
            self.nodes.retire(&node);
        }
    }

    /// Lets the disk write a file's data while it is hashed.
    fn start_writeback(request: &CommitRequest) {
        let Some(state) = request.node.state.try_read() else { return };
        if let Some(staging) = state.staging().filter(|_| state.record().nlink > 0) {
            staging.start_writeback();
        }
    }

    /// Invalidates the kernel's attributes if the hole count reported while the file was dirty
    /// differs from the committed one.
    fn correct_holes(&self, node: &Node) {
        let reported_holes = node.reported_holes.swap(u64::MAX, Ordering::AcqRel);
        let wrong = reported_holes != u64::MAX
            && node.state.try_read().is_none_or(|state| state.record().holes != reported_holes);
        if wrong {
            self.kernel.invalidate_attributes(node.ino);
        }
    }

    fn is_gone(&self, ino: Ino) -> bool {
        match self.tree.inode(ino) {
            Ok(row) => row.nlink == 0,
            Err(error) => matches!(error, MetadataError::NotFound),
        }
    }

    /// Makes the blocks durable with one flush, then writes the records in one transaction.
    fn make_durable(
        &self,
        locked: &mut [(&Arc<Node>, RwLockWriteGuard<'_, NodeState>)],
        hashed: &BTreeMap<Ino, HashedFile>,
    ) -> Result<Vec<Result<bool>>> {
        let blocks: Vec<Block> =
            hashed.values().flat_map(|result| result.blocks.iter().cloned()).collect();
        let hashed_ahead = hashed.values().map(|result| result.appended).max().unwrap_or_default();
        let ticket = self.store.append(&blocks)?.max(hashed_ahead);
        failpoint::reach("vfs.commit.appended");

        let mut sealed: Vec<(&mut Staging, Vec<SealedLeaf>)> = Vec::new();
        for (node, state) in locked.iter_mut() {
            if let (Some(result), Some(staging)) = (hashed.get(&node.ino), state.staging_mut())
                && !result.sealed.is_empty()
            {
                sealed.push((staging, result.sealed.clone()));
            }
        }

        let checksums: HashMap<Cid, RangeChecksums> =
            hashed.values().flat_map(|result| result.checksums.iter().cloned()).collect();
        self.store.seal_with_checksums(&mut sealed, &checksums)?;
        failpoint::reach("vfs.commit.sealed");
        self.store.sync(ticket)?;
        failpoint::reach("vfs.commit.durable");

        let commits: Vec<ContentCommit> =
            hashed.values().map(|result| result.commit.clone()).collect();
        let flags = match self.catalog.commit_contents(&commits) {
            Ok(flags) => flags.into_iter().map(Ok).collect(),
            // Retry individually, so that a damaged or over-quota record does not fail the others.
            Err(_) if commits.len() > 1 => commits.iter().map(|one| self.commit_one(one)).collect(),
            Err(error) => return Err(error.into()),
        };
        failpoint::reach("vfs.commit.committed");
        Ok(flags)
    }

    /// Syncs a staging file that does not become a segment. Its data was read back for hashing, so
    /// a writeback error must be detected.
    fn sync_unsealed(state: &mut NodeState, result: &HashedFile) -> Result<()> {
        match state.staging_mut() {
            Some(staging) if result.sealed.is_empty() => Ok(staging.sync_bytes()?),
            _ => Ok(()),
        }
    }

    fn commit_one(&self, commit: &ContentCommit) -> Result<bool> {
        let flags = self.catalog.commit_contents(std::slice::from_ref(commit))?;
        Ok(flags == [true])
    }

    /// Discards the staged data and marks the file clean once the inode has its new root.
    fn finish_commit(
        &self,
        state: &mut NodeState,
        commit: &ContentCommit,
        kept: bool,
    ) -> Result<()> {
        self.captures.committed(commit);
        state.set_chain(None);
        if let Some(staging) = state.take_staging() {
            self.budget.account_dirty_bytes(state);
            staging.discard_unless_sealed()?;
        }
        failpoint::reach("vfs.commit.settled");
        telemetry::metrics().vfs_commits.inc();

        let before = state.record().content;
        state.mark_clean(kept.then_some(commit));
        self.inode_cache.invalidate(commit.ino);
        if !kept {
            self.quota_meter.stage_growth(commit.ino, 0, true)?;
        } else if let Some((old, new)) = before.zip(commit.root) {
            self.replicator.note_edit(old, new);
        }
        Ok(())
    }

    /// Hashes the changed leaves of a file. On failure, such as a missing block, the hashes
    /// computed so far are kept for the retry.
    fn hash(&self, node: &Arc<Node>, state: &mut NodeState) -> Result<HashedFile> {
        let mut hashes = std::mem::take(state.hashes_mut());
        let hashed = self.hash_with(node, state, &mut hashes);
        if hashed.is_err() {
            *state.hashes_mut() = hashes;
        }
        hashed
    }

    fn hash_with(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        hashes: &mut LeafHashes,
    ) -> Result<HashedFile> {
        let record = state.record().clone();
        let numbers = self.policies.policy_numbers(node.ino, &record)?;
        let Some(staging) = state.staging_mut() else {
            // Only times changed.
            let content = match &record.content {
                Some(root) => self.catalog.content(root)?,
                None => None,
            };

            let link =
                Link { cid: record.content.unwrap_or_default(), size: record.size, tsize: 0 };
            let fallback = self.builder.new_record(numbers, &link, 1, true, &record.profile);
            let commit = ContentCommit {
                shared: false,
                ino: node.ino,
                version: record.version,
                root: record.content,
                record: content.unwrap_or(fallback),
                enqueue: false,
                size: record.size,
                mtime: record.mtime,
            };

            return Ok(HashedFile {
                commit,
                blocks: Vec::new(),
                sealed: Vec::new(),
                checksums: Vec::new(),
                appended: PackTicket::default(),
            });
        };

        let profile = self.options.profile;
        let mut blocks = Vec::new();
        let mut sealed = Vec::new();
        let mut checksums = Vec::new();
        let base = self.reader.base_of(&record, staging.original_size());
        let foreign = !record.profile.is_empty();
        let leaf_size = u64::from(profile.chunk_size);

        // After a failed sync, the data read back may differ from the data written.
        staging.check_poison()?;
        let StagedLeaves { data: dirty, zeros } = staging.leaves_to_commit(foreign)?;
        if staging.len() > leaf_size && staging.is_in_memory() && !dirty.is_empty() {
            staging.spill()?;
        }

        for index in &dirty {
            staging.complete_leaf(*index, &base)?;
        }

        let known = hashes.of(staging.id());
        let in_file = !staging.is_in_memory() && profile.raw_leaves;
        let mut changes = Changed { leaves: BTreeMap::new(), zeros };
        if !changes.zeros.is_empty()
            && let Some(link) = self.zeros.full(0)
        {
            blocks.push(Block { cid: link.cid, data: self.zeros.leaf_block() });
        }

        let mut seen = std::collections::HashSet::new();
        let mut appended = PackTicket::default();

        // Leaves that do not stay in the staging file are appended to the pack in chunks, which
        // bounds memory use for a file of any size.
        let leaves_per_append =
            (CommitQueue::batch_bytes(self.options.commit_bytes) / leaf_size).max(1);
        let leaves_per_append = if in_file { dirty.len() } else { leaves_per_append as usize };
        for part in dirty.chunks(leaves_per_append.max(1)) {
            if !blocks.is_empty() {
                appended = self.store.append(&std::mem::take(&mut blocks))?.max(appended);
            }

            for HashedLeaf { index, hash, block } in
                self.hasher.hash_leaves(staging, part, known)?
            {
                let link = hash.link;
                if seen.insert(link.cid) {
                    match block {
                        Some(data) => blocks.push(Block { cid: link.cid, data }),
                        None if in_file => {
                            if Checksum::is_kept_for(link.size as usize) {
                                checksums.extend(hash.checksums.clone().map(|of| (link.cid, of)));
                            }
                            known.insert(index, hash);
                            let offset = index * leaf_size;
                            let len = link.size as u32;
                            sealed.push(SealedLeaf { cid: link.cid, offset, len });
                        }
                        None => {
                            let mut data = Vec::new();
                            staging.read_leaf(index, &mut data)?;
                            blocks.push(Block { cid: link.cid, data: Bytes::from(data) });
                        }
                    }
                }
                changes.leaves.insert(index, link);
            }
        }

        self.punch_zero_leaves(staging, &changes)?;
        let original_size = staging.original_size();
        let size = staging.len();
        let rebuild =
            Rebuild { ino: node.ino, record: &record, original_size, size, changes: &changes };
        let (commit, nodes) = self.builder.rebuild_content(&rebuild, numbers)?;
        blocks.extend(nodes);
        Ok(HashedFile { commit, blocks, sealed, checksums, appended })
    }

    /// Frees the space of zero leaves, preallocated or written, before the staging file becomes a
    /// segment.
    fn punch_zero_leaves(&self, staging: &Staging, changes: &Changed) -> Result<()> {
        let chunk = u64::from(self.options.profile.chunk_size);
        let data = changes.leaves.iter().filter(|(_, link)| !self.zeros.covers(link));
        Ok(staging.give_back(data.map(|(at, link)| at * chunk..at * chunk + link.size))?)
    }

    /// Periodically drops unused nodes.
    fn sweep_due(&self) {
        self.retries.sweep_if_due(|| self.nodes.sweep());
    }

    /// Latches a commit failure for the file's open handles and schedules a retry. The caller
    /// notifies the waiters directly.
    fn commit_failed(&self, node: &Node, error: &VfsError) {
        tracing::error!(ino = %node.ino, %error, "cannot commit a file; keeping its data and retrying");
        node.failures.lock().add(error.errno(), error.to_string());
        self.retries.failed(node.ino);
    }

    fn retry_due(&self) {
        for ino in self.retries.due() {
            match self.nodes.get(ino) {
                Some(node) => self.commit_later(&node),
                None => self.retries.ended(ino),
            }
        }
    }

    /// Syncs and records the staged data that could not be committed at shutdown.
    ///
    /// # Errors
    /// Returns the first failure, after trying every file.
    pub fn record_uncommitted(&self) -> Result<()> {
        let mut first = Ok(());
        for node in self.nodes.all() {
            let kept = self.record_node(&node);
            if let Err(error) = &kept {
                tracing::error!(ino = %node.ino, %error, "cannot save a file at shutdown; its uncommitted writes are lost");
            }
            first = first.and(kept);
        }
        first
    }

    fn record_node(&self, node: &Arc<Node>) -> Result<()> {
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
            let Err(error) = fetched else { return committer.commit_queue.push_request(request) };
            committer.commit_failed(&request.node, &error);
            notify_waiters(request.waiters, &Err((error.errno(), error.to_string())));
        });
    }

    /// Commits the dirty files that are not open, which copies less than freezing them does. One
    /// that fails stays dirty, and is frozen like an open one.
    pub fn commit_closed_files(&self) {
        let is_closed = |node: &&Arc<Node>| {
            node.opens.load(Ordering::Acquire) == 0
                && node.pending.get().is_some()
                && node.row().nlink > 0
        };
        let nodes = self.nodes.all();
        let waits: Vec<_> =
            nodes.iter().filter(is_closed).map(|node| self.begin_commit(node)).collect();
        drop(nodes);

        for wait in waits {
            if let Err(error) = self.replicator.block_on(wait) {
                tracing::debug!(%error, "cannot commit a closed file before a cut");
            }
        }
    }
}
