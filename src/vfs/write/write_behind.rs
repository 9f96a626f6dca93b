//! Write-behind: hashes full leaves behind a sequential writer, so that the commit only has to hash
//! the tail. Each write to a leaf raises its generation, and a hash is valid only while that is
//! unchanged. Leaves whose background hash is late, dropped or failed are hashed by the commit.
//!
//! A long stream would occupy the page cache twice, as the FUSE file and as the staging file.
//! Leaves are therefore evicted from the staging file's cache once they are hashed and either
//! uploaded or not due for upload.
//!
//! The queue and its threads are in the module `hash_queue`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::content::{Link, Zeros, encode_leaves};
use cairnfs_base::runtime::buffers;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{RangeChecksums, SegmentId, sha256};
use cairnfs_replication::{Level, Policy, Replicator, WaitOn};
use cairnfs_store::{LeafReader, NoBase, Staging};

use super::content_builder::ContentBuilder;
use super::hash_queue::{HashQueue, LeafRange};
use super::leaf_hashes::LeafHash;
use super::streaming_upload::StagedLeaf;
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::policies::Policies;
use crate::error::{Result, VfsError};
use crate::node::Node;
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::shared::Shared;

/// Number of consecutive leaves that make a long stream. Leaves this far behind the writer are
/// assumed to be on disk.
const STREAM_LEAVES: u64 = 64;
/// Minimum number of leaves that are worth a thread.
const LEAVES_PER_THREAD: usize = 4;

/// A full leaf that was read from its staging file without the file's lock.
struct WrittenLeaf {
    node: Arc<Node>,
    index: u64,
    /// The staging file that the leaf was read from.
    staging: SegmentId,
    reader: LeafReader,
    bytes: Bytes,
    checksums: RangeChecksums,
    /// The file's policy, if it makes a close or sync wait for backends.
    awaited_policy: Option<Policy>,
}

/// A leaf of a file that is being committed.
pub(crate) struct HashedLeaf {
    pub index: u64,
    pub hash: LeafHash,
    /// The block, unless it is a range of the staging file.
    pub block: Option<Bytes>,
}

component! {
    /// Hashes staged leaves, behind a writer or for a commit.
    pub struct LeafHasher(shared: &Shared, base: &Base, builder: &Arc<ContentBuilder>) {
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        zeros: Arc<Zeros> = Arc::clone(&shared.zeros),
        hash_queue: Arc<HashQueue> = Arc::clone(&shared.hash_queue),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        builder: Arc<ContentBuilder> = Arc::clone(builder),
    }
}

impl LeafHasher {
    /// Returns how many leaves a thread hashes at once.
    pub(crate) fn hash_batch_len(&self) -> usize {
        let leaf_size = self.options.profile.chunk_size as usize;
        let bytes_per_thread =
            self.options.commit_bytes as usize / self.options.hash_threads.max(1);
        sha256::batch_len(leaf_size).min(bytes_per_thread / leaf_size).max(1)
    }

    /// Starts the hashing threads, which end when the filesystem is dropped.
    pub fn start(self: &Arc<Self>) -> Result<()> {
        let weak = Arc::downgrade(self);
        let hash = move |ranges: &[LeafRange]| {
            if let Some(hasher) = weak.upgrade() {
                hasher.hash_written_leaves(ranges);
            }
        };
        let started = self.hash_queue.start(self.options.hash_threads, self.hash_batch_len(), hash);
        started.map_err(|e| VfsError::Replication(e.into()))
    }

    /// Queues the leaves that a write completed for hashing, if a caller will wait for their hashes
    /// or they belong to a long stream.
    pub(crate) fn note_written(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        start: u64,
        len: u64,
    ) {
        let is_sequential = state.hashes().sequential_range.end == start;
        let run_start = if is_sequential { state.hashes().sequential_range.start } else { start };
        debug_assert!(run_start <= start, "a run of writes ends before it starts");
        state.hashes_mut().sequential_range = run_start..start + len;

        let leaf_size = u64::from(self.options.profile.chunk_size);
        let mut filled_leaves = start / leaf_size..(start + len) / leaf_size;
        let is_in_file = state.staging().is_some_and(|staging| !staging.is_in_memory());
        // The first leaf can fill up in memory. It is queued with the write that spills it.
        let fills_leaf_in_memory = !is_in_file && !filled_leaves.is_empty();
        if std::mem::replace(&mut state.hashes_mut().has_full_leaf_in_memory, fills_leaf_in_memory)
        {
            filled_leaves.start = 0;
        }
        if !is_sequential
            || !is_in_file
            || filled_leaves.is_empty()
            || !self.options.profile.raw_leaves
        {
            return;
        }

        // Under these policies, a sync or a close has to wait for more than a local flush.
        let is_awaited = self.policies.policy_of_locked(state.record()).is_ok_and(|policy| {
            policy.level != Level::LocalDurability || policy.wait_on == WaitOn::Close
        });
        if is_awaited || start - run_start >= STREAM_LEAVES * leaf_size {
            self.hash_queue.push(node, filled_leaves);
        }
    }

    /// Hashes one batch of the write-behind queue.
    fn hash_written_leaves(&self, ranges: &[LeafRange]) {
        let mut leaves = Vec::new();
        for range in ranges {
            let Some(node) = range.node.upgrade() else { continue };
            leaves.extend(
                range.leaves.clone().filter_map(|index| self.read_unhashed_leaf(&node, index)),
            );
        }

        let data: Vec<&[u8]> = leaves.iter().map(|leaf| &*leaf.bytes).collect();
        let links = encode_leaves(&self.options.profile, &data);
        for (leaf, (link, _)) in leaves.into_iter().zip(links) {
            self.record_hash(leaf, link);
        }
    }

    /// Reads a full leaf for hashing. Returns `None` if it is hashed already or cannot be read.
    fn read_unhashed_leaf(&self, node: &Arc<Node>, index: u64) -> Option<WrittenLeaf> {
        let state = node.state.read();
        let staging = state.staging()?;
        let reader = staging.leaf_reader(index)?;
        let staging = staging.id();
        if state.hashes().has(staging, index, reader.generation()) {
            return None;
        }

        let awaited_policy = self.policy_awaiting_replicas(&state);
        drop(state);

        // The commit reports read errors.
        let bytes = reader.read().ok()?;
        // Take the checksums now, while the leaf is in the processor's cache. A whole batch would
        // not fit there.
        let checksums = RangeChecksums::of(&bytes);
        Some(WrittenLeaf {
            node: Arc::clone(node),
            index,
            staging,
            reader,
            bytes,
            checksums,
            awaited_policy,
        })
    }

    /// Keeps the hash of a leaf for the commit, unless the leaf has changed since it was read, and
    /// adds the leaf to the streaming upload.
    fn record_hash(&self, leaf: WrittenLeaf, link: Link) {
        let WrittenLeaf { node, index, staging: id, reader, bytes, checksums, awaited_policy } =
            leaf;
        let generation = reader.generation();
        // Leaves of zeros are not streamed to the backends.
        let upload_policy = if self.zeros.covers(&link) { None } else { awaited_policy };

        let mut state = node.state.write();
        let is_unchanged = state
            .staging()
            .is_some_and(|staging| staging.id() == id && staging.generation(index) == generation);
        let mut evictable = Vec::new();
        if is_unchanged {
            let checksum = checksums.whole();
            let hash = LeafHash { generation, link, checksums: Some(checksums) };
            let previous = state.hashes_mut().for_staging(id).insert(index, hash);
            // Upload each leaf only once, or a file that is overwritten repeatedly would fill the
            // backends.
            if previous.is_none()
                && let Some(policy) = upload_policy
            {
                let in_memory = self.budget.memory_bytes();
                let memory_limit = (self.options.dirty_bytes / 2).saturating_sub(in_memory);
                let retained = self.hash_queue.retained.retain(bytes, memory_limit);
                let leaf = StagedLeaf { index, link, reader, checksum, retained };
                let size = state.record().size;
                let send = |run: &_| self.replicator.send_early(&policy, size, run);
                evictable = state.hashes_mut().upload.add(leaf, send);
            }
        }

        // A leaf this far behind the writer should be on disk, so its cached pages can be dropped.
        if let Some(old_index) = index.checked_sub(STREAM_LEAVES) {
            evictable.extend(self.evictable_leaf(&mut state, old_index));
        }
        drop(state);

        for leaf in &evictable {
            leaf.uncache();
        }
        self.builder.count_hashed(link.size);
    }

    /// Returns the file's policy if it makes a close or sync wait for backends.
    pub(super) fn policy_awaiting_replicas(&self, state: &NodeState) -> Option<Policy> {
        let policy = self.policies.policy_of_locked(state.record()).ok()?;
        let is_local = matches!(policy.level, Level::LocalDurability | Level::Progressive);
        // An unlinked file is never replicated, and a hard-linked file has the policies of all its
        // names.
        (!is_local && state.record().nlink == 1 && self.replicator.wants_copies(&policy))
            .then_some(policy)
    }

    /// Returns the leaf if neither a commit nor an upload will read it again.
    fn evictable_leaf(&self, state: &mut NodeState, index: u64) -> Option<LeafReader> {
        let id = state.staging()?.id();
        let hashed_generation = state.hashes_mut().for_staging(id).get(&index)?.generation;
        let reader = state.staging()?.leaf_reader(index)?;
        if reader.generation() != hashed_generation {
            return None;
        }

        let policy = self.policies.policy_of_locked(state.record()).ok()?;
        (state.record().is_ignored || !self.replicator.wants_copies(&policy)).then_some(reader)
    }

    /// Hashes the `dirty` leaves that have no valid entry in `cached_hashes`, in parallel when
    /// there are many. Returns all of them in order.
    pub(crate) fn hash_leaves(
        &self,
        staging: &Staging,
        dirty: &[u64],
        cached_hashes: &BTreeMap<u64, LeafHash>,
    ) -> Result<Vec<HashedLeaf>> {
        let mut leaves = Vec::with_capacity(dirty.len());
        let mut unhashed = Vec::new();
        for &index in dirty {
            let cached = cached_hashes.get(&index);
            match cached.filter(|hash| hash.generation == staging.generation(index)) {
                Some(hash) => leaves.push(HashedLeaf { index, hash: hash.clone(), block: None }),
                None => unhashed.push(index),
            }
        }

        let batch_len = self.hash_batch_len();
        let hash_part = |indexes: &&[u64]| {
            let batches = indexes.chunks(batch_len).map(|batch| self.hash_batch(staging, batch));
            batches.collect::<Result<Vec<_>, _>>()
        };

        // Each thread gets one part, whose length is rounded up to whole batches.
        let even_share = unhashed.len().div_ceil(self.options.hash_threads.max(1));
        let part_len = even_share.max(LEAVES_PER_THREAD).next_multiple_of(batch_len);
        let parts: Vec<_> = unhashed.chunks(part_len).collect();
        let hashed = match parts.as_slice() {
            [only] => vec![hash_part(only)],
            parts => cairnfs_base::runtime::in_parallel(parts, hash_part),
        };
        for part in hashed {
            leaves.extend(part?.into_iter().flatten());
        }

        leaves.sort_by_key(|leaf| leaf.index);
        Ok(leaves)
    }

    /// Reads some leaves and hashes them together.
    fn hash_batch(&self, staging: &Staging, indexes: &[u64]) -> Result<Vec<HashedLeaf>> {
        let profile = &self.options.profile;
        let leaf_size = u64::from(profile.chunk_size);
        let mut buffers = Vec::with_capacity(indexes.len());
        for index in indexes {
            let len = staging.len().saturating_sub(index * leaf_size).min(leaf_size);
            let read = |buffer: &mut [u8]| staging.read_at(index * leaf_size, buffer, &NoBase);
            buffers.push(buffers::filled(len as usize, |buffer| read(buffer).map(drop))?);
            self.builder.count_hashed(len);
        }

        let data: Vec<&[u8]> = buffers.iter().map(AsRef::as_ref).collect();
        let encoded = encode_leaves(profile, &data);
        let in_memory = staging.is_in_memory();
        debug_assert_eq!(encoded.len(), indexes.len(), "a leaf was not hashed");

        let mut leaves = Vec::with_capacity(indexes.len());
        for ((&index, buffer), (link, mut block)) in indexes.iter().zip(buffers).zip(encoded) {
            let checksums = (!in_memory).then(|| RangeChecksums::of(&buffer));
            let hash = LeafHash { generation: staging.generation(index), link, checksums };
            // A leaf in memory has to be copied into the store. Keep it, to avoid a second read.
            if block.is_none() && in_memory {
                block = Some(buffer);
            }
            leaves.push(HashedLeaf { index, hash, block });
        }
        Ok(leaves)
    }
}
