//! The commit: the only path by which staged data becomes content-addressed blocks.
//!
//! A batch of files is hashed, its blocks are made durable with one flush, and the inodes get their
//! new root CIDs in one transaction (decision 0001). Each file's state is locked while its batch
//! runs, so concurrent writes wait and none is lost. A failure is latched in the file, which keeps
//! its staged data and is retried.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::RwLockWriteGuard;
use tokio::sync::oneshot;

use super::committer::{CommitRequest, Committer, notify_waiters};
use super::leaf_hashes::LeafHashes;
use super::write_behind::HashedLeaf;
use crate::content::{Changed, ContentError, Link, holes, rebuild};
use crate::metadata::{
    ContentCommit, ContentRecord, CopyRecord, CopyState, InodeRecord, MetadataError, VerifyMethod,
};
use crate::runtime::{Step, failpoint};
use crate::store::{PackTicket, SealedLeaf, StagedLeaves, Staging};
use crate::telemetry;
use crate::types::{BackendId, Block, Checksum, Cid, Ino, Timestamp};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::journal::dirty_ranges::DirtyRanges;
use crate::vfs::node::{Node, NodeState};
use crate::vfs::ops::graft::GraftContent;

/// The result of hashing one file.
struct HashedFile {
    commit: ContentCommit,
    /// Blocks to append to the pack.
    blocks: Vec<Block>,
    /// Leaves that stay in the staging file.
    sealed: Vec<SealedLeaf>,
    /// The checksums of the large ones among them.
    checksums: Vec<(Cid, Checksum)>,
    /// The pack position that covers the blocks already appended.
    appended: PackTicket,
}

/// A file whose changed leaves are hashed.
pub(in crate::vfs) struct Rebuild<'r> {
    pub ino: Ino,
    /// Has the base content and the new modification time.
    pub record: &'r InodeRecord,
    /// The size of the base.
    pub original_size: u64,
    pub size: u64,
    pub changes: &'r Changed,
}

fn run_committer(weak: &Weak<Vfs>) {
    loop {
        let Some(vfs) = weak.upgrade() else { return };
        vfs.write_due_access_times();
        vfs.write_due_reads();
        vfs.retry_due();
        vfs.sweep_due();
        match vfs.committer.take(Committer::batch_bytes(vfs.options.commit_bytes)) {
            Some(batch) => vfs.commit_batch(batch),
            None if vfs.committer.is_stopped() => return,
            None => {}
        }
    }
}

impl Vfs {
    /// Starts the commit threads, which end when the filesystem is closed or dropped.
    pub(crate) fn start_committer(self: &Arc<Self>) -> Result<(), VfsError> {
        let weak = Arc::downgrade(self);
        self.committer
            .start(move || run_committer(&weak))
            .map_err(|e| VfsError::Replication(e.into()))
    }

    /// Queues a file for commit without waiting for the result.
    pub(crate) fn commit_later(&self, node: &Arc<Node>) {
        self.committer.push(node, None);
        if self.memory_bytes.load(Ordering::Relaxed) > self.options.dirty_bytes / 2 {
            self.committer.expedite();
        }
    }

    /// Queues a closed file for commit, or leaves it to the sealer if the journal has its changes.
    pub(crate) fn commit_closed(&self, node: &Arc<Node>) {
        node.pending.update(|changes| changes.closed = Some(Instant::now()));
        let is_short = self.memory_bytes.load(Ordering::Relaxed) > self.options.dirty_bytes / 2;
        if is_short || !node.pending.is_journaled() {
            self.commit_later(node);
        }
    }

    /// Queues a dirty file for commit. The future resolves when the file is durable locally.
    pub(crate) fn begin_commit(
        &self,
        node: &Arc<Node>,
    ) -> impl Future<Output = Result<(), VfsError>> + Send + use<> {
        let begun = node.state.read().dirty.then(|| {
            let (done, ended) = oneshot::channel();
            self.committer.push(node, Some(done));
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

    /// Commits all dirty files, and makes their data and metadata durable locally.
    ///
    /// # Errors
    /// Returns the first failure.
    pub fn commit_all(&self) -> Result<(), VfsError> {
        let mut first = Ok(());
        let named = self.nodes.all().into_iter().filter(|node| node.state.read().record.nlink > 0);
        let waits: Vec<_> = named.map(|node| self.begin_commit(&node)).collect();
        for wait in waits {
            let ended = self.replicator.block_on(wait);
            first = first.and(ended);
        }
        first?;
        self.persist()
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
        // Write-behind keeps uploading while it hashes, and does not block the files' writers.
        self.hash_queue.finish(|node| nodes.contains_key(&node));
        let policies = self.policy_changes();
        // Protects the blocks from garbage collection until their records are written.
        let commit = self.store.begin_commit();
        // Lock in inode order, so that two batches cannot deadlock.
        let batch: Vec<Arc<Node>> = nodes.values().map(|r| Arc::clone(&r.node)).collect();
        let mut locked: Vec<(&Arc<Node>, RwLockWriteGuard<'_, NodeState>)> =
            batch.iter().map(|node| (node, node.state.write())).collect();
        for (node, state) in &locked {
            self.mark_busy(node, state);
        }
        let mut failures: BTreeMap<Ino, VfsError> = BTreeMap::new();
        let mut hashed: BTreeMap<Ino, HashedFile> = BTreeMap::new();
        let mut waits = Vec::new();
        for (node, state) in &mut locked {
            let Some(request) = nodes.get(&node.ino) else { continue };
            // An unlinked file is committed only if a caller waits for it.
            let wanted = !request.waiters.is_empty();
            if !state.dirty || (state.record.nlink == 0 && !wanted) {
                continue;
            }
            match self.near(&request.fetched, || self.hash(node, state)) {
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
                    if !state.dirty {
                        node.pending.clear();
                    }
                    if kept && result.commit.enqueue {
                        roots.extend(result.commit.root);
                    }
                }
            }
            Err(error) => {
                let (errno, text) = (error.errno(), error.to_string());
                for ino in hashed.keys() {
                    failures.insert(*ino, VfsError::Latched(errno, text.clone()));
                }
            }
        }
        for (node, state) in &locked {
            if let Some(error) = failures.get(&node.ino) {
                self.commit_failed(node, error);
            } else if !state.dirty || state.record.nlink == 0 {
                self.retries.ended(node.ino);
            }
        }
        // Invalidate directory CIDs before other threads can see the files as clean.
        for ino in hashed.keys() {
            if let Err(error) = self.content_changed(*ino) {
                tracing::warn!(%error, %ino, "cannot invalidate a file's parent CIDs; clearing the cache");
                self.directory_cids.clear();
            }
        }
        for (node, _) in &locked {
            self.clear_busy(node);
        }
        drop(locked);
        self.commits_ended.send_modify(|count| *count += 1);
        drop(batch);
        drop(commit);
        if self.policy_changes() != policies {
            self.follow_policies(hashed.keys().copied());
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

    /// Invalidates the kernel's attributes if the hole count reported while the file was dirty
    /// differs from the committed one.
    fn correct_holes(&self, node: &Node) {
        let reported_holes = node.reported_holes.swap(u64::MAX, Ordering::AcqRel);
        let wrong = reported_holes != u64::MAX
            && node.state.try_read().is_none_or(|state| state.record.holes != reported_holes);
        if wrong {
            self.changed_behind(node.ino);
        }
    }

    fn is_gone(&self, ino: Ino) -> bool {
        match self.namespace.inode(ino) {
            Ok(row) => row.nlink == 0,
            Err(error) => matches!(error, MetadataError::NotFound),
        }
    }

    /// Makes the blocks durable with one flush, then writes the records in one transaction.
    fn make_durable(
        &self,
        locked: &mut [(&Arc<Node>, RwLockWriteGuard<'_, NodeState>)],
        hashed: &BTreeMap<Ino, HashedFile>,
    ) -> Result<Vec<Result<bool, VfsError>>, VfsError> {
        let blocks: Vec<Block> =
            hashed.values().flat_map(|result| result.blocks.iter().cloned()).collect();
        let hashed_ahead = hashed.values().map(|result| result.appended).max().unwrap_or_default();
        let ticket = self.store.append(&blocks)?.max(hashed_ahead);
        failpoint::reach("vfs.commit.appended");
        let mut sealed: Vec<(&mut Staging, Vec<SealedLeaf>)> = Vec::new();
        for (node, state) in locked.iter_mut() {
            if let (Some(result), Some(staging)) = (hashed.get(&node.ino), state.staging.as_mut())
                && !result.sealed.is_empty()
            {
                sealed.push((staging, result.sealed.clone()));
            }
        }
        let checksums: HashMap<Cid, Checksum> =
            hashed.values().flat_map(|result| result.checksums.iter().copied()).collect();
        self.store.seal_with_checksums(&mut sealed, &checksums)?;
        failpoint::reach("vfs.commit.sealed");
        self.store.sync(ticket)?;
        failpoint::reach("vfs.commit.durable");
        let commits: Vec<ContentCommit> =
            hashed.values().map(|result| result.commit.clone()).collect();
        let flags = match self.namespace.commit_contents(&commits) {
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
    fn sync_unsealed(state: &mut NodeState, result: &HashedFile) -> Result<(), VfsError> {
        match &mut state.staging {
            Some(staging) if result.sealed.is_empty() => Ok(staging.sync_bytes()?),
            _ => Ok(()),
        }
    }

    fn commit_one(&self, commit: &ContentCommit) -> Result<bool, VfsError> {
        let flags = self.namespace.commit_contents(std::slice::from_ref(commit))?;
        Ok(flags == [true])
    }

    /// Discards the staged data and marks the file clean once the inode has its new root.
    fn finish_commit(
        &self,
        state: &mut NodeState,
        commit: &ContentCommit,
        kept: bool,
    ) -> Result<(), VfsError> {
        self.cuts.captures.committed(commit);
        (state.chain, state.unjournaled) = (None, DirtyRanges::default());
        if let Some(staging) = state.staging.take() {
            self.account_dirty_bytes(state);
            staging.discard_unless_sealed()?;
        }
        failpoint::reach("vfs.commit.settled");
        telemetry::metrics().vfs_commits.inc();
        state.leaves = None;
        *state.unlisted_reads.get_mut() = 0;
        state.dirty = false;
        state.recorded = false;
        self.inodes.invalidate(commit.ino);
        if kept {
            if let Some((old, new)) = state.record.content.zip(commit.root) {
                self.replicator.note_edit(old, new);
            }
            state.record.content = commit.root;
            state.record.profile.clone_from(&commit.record.profile);
            state.record.size = commit.size;
            state.record.holes = commit.record.holes;
            state.stored_size = commit.size;
            state.record.version += 1;
        } else {
            self.namespace.stage_growth(commit.ino, 0, true)?;
        }
        Ok(())
    }

    /// Hashes the changed leaves of a file. On failure, such as a missing block, the hashes
    /// computed so far are kept for the retry.
    fn hash(&self, node: &Arc<Node>, state: &mut NodeState) -> Result<HashedFile, VfsError> {
        let mut hashes = std::mem::take(&mut state.hashes);
        let hashed = self.hash_with(node, state, &mut hashes);
        if hashed.is_err() {
            state.hashes = hashes;
        }
        hashed
    }

    fn hash_with(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        hashes: &mut LeafHashes,
    ) -> Result<HashedFile, VfsError> {
        let record = state.record.clone();
        let numbers = self.policy_numbers(node.ino, &record)?;
        let Some(staging) = state.staging.as_mut() else {
            // Only times changed.
            let content = match &record.content {
                Some(root) => self.namespace.content(root)?,
                None => None,
            };
            let link =
                Link { cid: record.content.unwrap_or_default(), size: record.size, tsize: 0 };
            let fallback = self.new_record(numbers, &link, (1, true), &record.profile);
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
        let base = self.base_of(&record, staging.original_size());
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
            (Committer::batch_bytes(self.options.commit_bytes) / leaf_size).max(1);
        let leaves_per_append = if in_file { dirty.len() } else { leaves_per_append as usize };
        for part in dirty.chunks(leaves_per_append.max(1)) {
            if !blocks.is_empty() {
                appended = self.store.append(&std::mem::take(&mut blocks))?.max(appended);
            }
            for HashedLeaf { index, hash, block } in self.hash_leaves(staging, part, known)? {
                let link = hash.link;
                if seen.insert(link.cid) {
                    match block {
                        Some(data) => blocks.push(Block { cid: link.cid, data }),
                        None if in_file => {
                            known.insert(index, hash);
                            let is_kept = Checksum::is_kept_for(link.size as usize);
                            checksums.extend(
                                hash.checksum.filter(|_| is_kept).map(|sum| (link.cid, sum)),
                            );
                            let (offset, len) = (index * leaf_size, link.size as u32);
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
        let (commit, nodes) = self.rebuild_content(&rebuild, numbers)?;
        blocks.extend(nodes);
        Ok(HashedFile { commit, blocks, sealed, checksums, appended })
    }

    /// Builds the DAG of a changed file. Returns its commit and the new interior nodes.
    pub(in crate::vfs) fn rebuild_content(
        &self,
        &Rebuild { ino, record, original_size, size, changes }: &Rebuild<'_>,
        numbers: Vec<u32>,
    ) -> Result<(ContentCommit, Vec<Block>), VfsError> {
        let profile = self.options.profile;
        let base = match &record.content {
            Some(root) if record.profile.is_empty() => {
                self.namespace.content(root)?.map(|base| (*root, base))
            }
            _ => None,
        };
        // The unchanged parts are local only if the base content was.
        let whole = base.as_ref().is_none_or(|(_, base)| base.is_here());
        let old =
            base.map(|(root, base)| Link { cid: root, size: original_size, tsize: base.tsize });
        let metrics = telemetry::metrics();
        metrics.vfs_leaves_hashed.inc_by(changes.leaves.len() as u64);
        let mut nodes = Vec::new();
        let (root, count, holes) = if size == 0 {
            (None, 0, 0)
        } else {
            let rebuilt = rebuild(
                &profile,
                old.as_ref(),
                size,
                (changes, &self.zeros),
                &mut |id| self.load(id),
                &mut |cid, data| {
                    self.count_hashed(data.len() as u64);
                    nodes.push(Block { cid, data });
                    Ok::<(), ContentError>(())
                },
            )?;
            metrics.vfs_nodes_hashed.inc_by(rebuilt.nodes_hashed);
            let holes = self.holes_after(record.holes, old.as_ref(), changes, size)?;
            (Some(rebuilt.root), rebuilt.blocks, holes)
        };
        let link = root.unwrap_or(Link { cid: Cid::default(), size: 0, tsize: 0 });
        let commit = ContentCommit {
            shared: false,
            ino,
            version: record.version,
            root: root.map(|root| root.cid),
            // Content that is not fully local has no replica yet.
            enqueue: self.wants_copies(&numbers) || !whole,
            record: ContentRecord { holes, ..self.new_record(numbers, &link, (count, whole), "") },
            size,
            mtime: record.mtime,
        };
        Ok((commit, nodes))
    }

    /// Returns `commit` under the policies `numbers`.
    pub(in crate::vfs) fn with_policy(
        &self,
        commit: ContentCommit,
        numbers: Vec<u32>,
    ) -> ContentCommit {
        let policy = self.replicator.policies().of(&numbers);
        let record = ContentRecord {
            min: policy.min,
            target: policy.target,
            max: policy.max,
            pin: self.replicator.judge(&policy, &commit.record.copies),
            policies: numbers,
            ..commit.record
        };
        ContentCommit {
            record,
            enqueue: commit.enqueue || self.replicator.wants_copies(&policy),
            ..commit
        }
    }

    /// Frees the space of zero leaves, preallocated or written, before the staging file becomes a
    /// segment.
    fn punch_zero_leaves(&self, staging: &Staging, changes: &Changed) -> Result<(), VfsError> {
        let chunk = u64::from(self.options.profile.chunk_size);
        let data = changes.leaves.iter().filter(|(_, link)| !self.zeros.covers(link));
        Ok(staging.give_back(data.map(|(at, link)| at * chunk..at * chunk + link.size))?)
    }

    /// Returns the hole bytes of a changed file: the old total, minus the holes in changed leaves,
    /// plus the new holes. The cost is proportional to the change.
    fn holes_after(
        &self,
        before: u64,
        old: Option<&Link>,
        changes: &Changed,
        size: u64,
    ) -> Result<u64, VfsError> {
        let chunk = u64::from(self.options.profile.chunk_size);
        let of_leaves = changes.leaves.values().filter(|link| self.zeros.covers(link));
        let of_runs = changes.zeros.iter().map(|run| (run.end - run.start) * chunk);
        let new: u64 = of_leaves.map(|link| link.size).sum::<u64>() + of_runs.sum::<u64>();
        let Some(old) = old.filter(|_| before > 0) else { return Ok(new) };
        let mut leaves: Vec<Range<u64>> = changes.leaves.keys().map(|at| *at..at + 1).collect();
        leaves.extend(changes.zeros.iter().cloned());
        leaves.sort_by_key(|run| run.start);
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let cut = size.min(old.size)..old.size;
        for range in leaves.iter().map(|run| run.start * chunk..run.end * chunk).chain([cut]) {
            match ranges.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => ranges.push(range),
            }
        }
        let gone = holes(old, &ranges, &self.zeros, &mut |id| self.load(id))?;
        Ok(before.saturating_sub(gone) + new)
    }

    fn wants_copies(&self, numbers: &[u32]) -> bool {
        self.replicator.wants_copies(&self.replicator.policies().of(numbers))
    }

    pub(in crate::vfs) fn new_record(
        &self,
        numbers: Vec<u32>,
        link: &Link,
        (blocks, whole): (u64, bool),
        profile: &str,
    ) -> ContentRecord {
        let policy = self.replicator.policies().of(&numbers);
        let now: Timestamp = self.now();
        let local = CopyRecord {
            backend: BackendId::local(),
            state: CopyState::Verified,
            at: now,
            method: VerifyMethod::Written,
        };
        // Data in a local cache does not count as a replica.
        let counts = whole && !self.replicator.registry().is_local_cache();
        let copies = if counts { vec![local] } else { Vec::new() };
        ContentRecord {
            size: link.size,
            tsize: link.tsize,
            blocks,
            refs: 0,
            profile: profile.to_owned(),
            min: policy.min,
            target: policy.target,
            max: policy.max,
            pin: self.replicator.judge(&policy, &copies),
            copies,
            holes: 0,
            policies: numbers,
            created_s: now.seconds,
            accessed_s: now.seconds,
        }
    }

    /// Builds the commit that attaches content already in the store to a new inode.
    pub(crate) fn content_commit(
        &self,
        ino: Ino,
        record: &InodeRecord,
        content: &GraftContent,
        mtime: Timestamp,
    ) -> Result<ContentCommit, VfsError> {
        let numbers = self.policy_numbers(ino, record)?;
        // If the holes cannot be counted, assume none; the figure may be too low.
        let all = 0..content.link.size;
        let counted = holes(&content.link, &[all], &self.zeros, &mut |id| self.load(id));
        let holes = counted.unwrap_or_default();
        let enqueue = self.wants_copies(&numbers);
        let blocks = (content.blocks, true);
        let counted = self.new_record(numbers, &content.link, blocks, &content.profile);
        Ok(ContentCommit {
            shared: false,
            ino,
            version: record.version,
            root: Some(content.link.cid),
            record: ContentRecord { holes, ..counted },
            enqueue,
            size: content.link.size,
            mtime,
        })
    }
}
