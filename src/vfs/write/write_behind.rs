//! Write-behind: hashes full leaves behind a sequential writer, so that the commit only has to hash
//! the tail. A hash is valid only while its leaf's generation is unchanged. Leaves whose background
//! hash is late, dropped or failed are hashed by the commit.
//!
//! A long stream would occupy the page cache twice, as the FUSE file and as the staging file.
//! Leaves are therefore evicted from the staging file's cache once they are hashed and either
//! uploaded or not due for upload.
//!
//! The same threads free the large files that a sync finds unreferenced.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::streaming_upload::StagedLeaf;
use crate::content::{Link, Profile, leaf};
use crate::replication::{Level, Policy, WaitOn};
use crate::store::{LeafReader, Staging};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::{Node, NodeState};

/// Number of consecutive leaves that make a long stream. Leaves this far behind the writer are
/// assumed to be on disk.
const STREAM_LEAVES: u64 = 64;

impl Vfs {
    /// Starts the hashing threads, which end when the filesystem is dropped.
    pub(crate) fn start_write_behind(self: &Arc<Self>) -> Result<(), VfsError> {
        let weak = Arc::downgrade(self);
        let started = self.hash_queue.start(self.options.hash_threads, move |node, index| {
            if let (Some(vfs), Some(node)) = (weak.upgrade(), node.upgrade()) {
                vfs.hash_written_leaf(&node, index);
            }
        });
        started.map_err(|e| VfsError::Replication(e.into()))
    }

    /// Queues the leaves that a write completed for hashing, if a caller will wait for their hashes
    /// or they belong to a long stream.
    pub(crate) fn note_written(
        &self,
        node: &Arc<Node>,
        state: &mut NodeState,
        (start, len): (u64, u64),
    ) {
        let sequential = state.hashes.run.end == start;
        let first = if sequential { state.hashes.run.start } else { start };
        state.hashes.run = first..start + len;
        let size = u64::from(self.options.profile.chunk_size);
        let filled = start / size..(start + len) / size;
        let staged = state.staging.as_ref().is_some_and(|staging| !staging.is_in_memory());
        if !sequential || !staged || filled.is_empty() || !self.options.profile.raw_leaves {
            return;
        }
        let waits = self.policy_of_locked(&state.record).is_ok_and(|policy| {
            policy.level != Level::LocalDurability || policy.wait_on == WaitOn::Close
        });
        if !waits && start - first < STREAM_LEAVES * size {
            return;
        }
        self.hash_queue.push(node, filled);
    }

    fn hash_written_leaf(&self, node: &Arc<Node>, index: u64) {
        let found = {
            let state = node.state.read();
            let staging = state.staging.as_ref();
            staging.and_then(|s| Some((s.id(), s.leaf_reader(index)?, self.awaits_copies(&state))))
        };
        let Some((id, reader, awaited)) = found else { return };
        // The commit reports read errors.
        let Ok(bytes) = reader.read() else { return };
        let (link, _) = leaf(&self.options.profile, &bytes);
        let awaited = awaited.filter(|_| !self.zeros.covers(&link));
        let upload = awaited.map(|policy| (policy, StagedLeaf::new(reader.clone(), &bytes)));
        let mut state = node.state.write();
        let same = state
            .staging
            .as_ref()
            .is_some_and(|s| s.id() == id && s.generation(index) == reader.generation());
        let mut uncacheable = Vec::new();
        if same {
            let previous = state.hashes.of(id).insert(index, (reader.generation(), link));
            // Upload each leaf only once, or a file that is overwritten repeatedly would fill the
            // backends.
            if let (Some((policy, leaf)), None) = (upload, previous) {
                let size = state.record.size;
                let send = |run: &_| self.replicator.send_early(&policy, size, run);
                uncacheable = state.hashes.upload.add((link.cid, link.size), leaf, send);
            }
        }
        uncacheable.extend(
            index.checked_sub(STREAM_LEAVES).and_then(|old| self.uncacheable_leaf(&mut state, old)),
        );
        drop(state);
        uncacheable.iter().for_each(LeafReader::uncache);
        self.count_hashed(link.size);
    }

    /// Returns the file's policy if it makes a close or sync wait for backends.
    fn awaits_copies(&self, state: &NodeState) -> Option<Policy> {
        let policy = self.policy_of_locked(&state.record).ok()?;
        let local = matches!(policy.level, Level::LocalDurability | Level::Progressive);
        // An unlinked file is never replicated, and a hard-linked file has the policies of all its
        // names.
        (!local && state.record.nlink == 1 && self.replicator.wants_copies(&policy))
            .then_some(policy)
    }

    /// Returns the leaf if neither a commit nor an upload will read it again.
    fn uncacheable_leaf(&self, state: &mut NodeState, index: u64) -> Option<LeafReader> {
        let staging = state.staging.as_ref()?;
        let (hashed, _) = state.hashes.of(staging.id()).get(&index)?;
        let reader = staging.leaf_reader(index).filter(|leaf| leaf.generation() == *hashed)?;
        let policy = self.policy_of_locked(&state.record).ok()?;
        (!self.replicator.wants_copies(&policy)).then_some(reader)
    }

    /// Hashes leaves, in parallel when there are many.
    pub(crate) fn hash_leaves(
        &self,
        profile: &Profile,
        staging: &Staging,
        dirty: &[u64],
        known: &BTreeMap<u64, (u64, Link)>,
    ) -> Result<Vec<(u64, Link, Option<Bytes>)>, VfsError> {
        let one = |index: u64, buffer: &mut Vec<u8>| {
            if let Some((generation, link)) = known.get(&index)
                && *generation == staging.generation(index)
            {
                return Ok((index, *link, None));
            }
            staging.read_leaf(index, buffer)?;
            self.count_hashed(buffer.len() as u64);
            let (link, block) = leaf(profile, buffer);
            // Keep an in-memory leaf for the pack, to avoid reading it twice.
            let block =
                block.or_else(|| staging.is_in_memory().then(|| std::mem::take(buffer).into()));
            Ok::<_, VfsError>((index, link, block))
        };
        let threads = self.options.hash_threads.clamp(1, dirty.len().div_ceil(4).max(1));
        if threads == 1 {
            let mut buffer = Vec::new();
            return dirty.iter().map(|index| one(*index, &mut buffer)).collect();
        }
        let part = dirty.len().div_ceil(threads);
        let parts: Vec<_> = dirty.chunks(part).collect();
        let hashed = crate::runtime::in_parallel(&parts, |indexes| {
            let mut buffer = Vec::new();
            indexes.iter().map(|index| one(*index, &mut buffer)).collect::<Result<Vec<_>, _>>()
        });
        let mut all = Vec::with_capacity(dirty.len());
        for part in hashed {
            all.extend(part?);
        }
        Ok(all)
    }
}
