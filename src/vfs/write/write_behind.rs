//! Hashes full leaves behind a sequential writer, so that who waits for the
//! commit has only the tail to wait for. A hash counts only while its leaf's
//! generation stands: whatever is late, dropped or fails is hashed at the commit.
//!
//! A long stream would lie in the kernel's cache twice, as our file and as the staging
//! file. What is hashed, and is copied already or not going to be, leaves the second.
//!
//! The same threads free the large files that a sync finds unneeded.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::streaming_upload::{Outgoing, Staged};
use crate::content::{Link, Profile, leaf};
use crate::replication::{Level, Policy, WaitOn};
use crate::store::{LeafReader, Staging, Unlinked};
use crate::types::SegmentId;
use crate::vfs::Vfs;
use crate::vfs::error::VfsError;
use crate::vfs::node::{Node, NodeState};

/// Leaves that wait. A writer that is faster than that leaves some to the commit.
const QUEUED: usize = 64;
/// So many leaves in a row are a long stream; so far behind its end the disk has them.
const STREAM_LEAVES: u64 = 64;
/// Threads at most; a commit may use more.
const THREADS: usize = 4;

/// Hashes of one staging's leaves.
#[derive(Default)]
pub(crate) struct Hashes {
    staging: Option<SegmentId>,
    /// By leaf: the generation that was hashed, and the link to it.
    leaves: BTreeMap<u64, (u64, Link)>,
    /// What the last writes wrote without a gap.
    run: Range<u64>,
    outgoing: Outgoing,
}

impl Hashes {
    /// What is known of this staging's leaves.
    pub fn of(&mut self, staging: SegmentId) -> &mut BTreeMap<u64, (u64, Link)> {
        if self.staging.replace(staging) != Some(staging) {
            self.leaves.clear();
            self.outgoing = Outgoing::default();
        }
        &mut self.leaves
    }
}

enum Job {
    Hash(Weak<Node>, u64),
    Free(Unlinked),
}

#[derive(Default)]
struct Queue {
    leaves: VecDeque<(Weak<Node>, u64)>,
    /// One at most: more would take the disk faster than it frees them.
    unlinked: Option<Unlinked>,
    stopped: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
}

impl Shared {
    /// `None` at the end.
    fn next(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        loop {
            if queue.stopped {
                return None;
            }
            if let Some(file) = queue.unlinked.take() {
                return Some(Job::Free(file));
            }
            if let Some((node, index)) = queue.leaves.pop_front() {
                return Some(Job::Hash(node, index));
            }
            self.wake.wait(&mut queue);
        }
    }
}

/// The threads end when it is dropped.
#[derive(Default)]
pub(crate) struct Behind {
    shared: Arc<Shared>,
}

impl Drop for Behind {
    fn drop(&mut self) {
        self.shared.queue.lock().stopped = true;
        self.shared.wake.notify_all();
    }
}

impl Behind {
    /// Frees the blocks of a file on one of the threads; one that still waits for that, here.
    pub fn free(&self, file: Unlinked) {
        let earlier = self.shared.queue.lock().unlinked.replace(file);
        self.shared.wake.notify_one();
        drop(earlier);
    }

    pub fn start(vfs: &Arc<Vfs>) -> Result<(), VfsError> {
        for _ in 0..vfs.options.hash_threads.clamp(1, THREADS) {
            let (shared, weak) = (Arc::clone(&vfs.behind.shared), Arc::downgrade(vfs));
            let work = move || {
                while let Some(job) = shared.next() {
                    match job {
                        Job::Hash(node, index) => {
                            if let (Some(vfs), Some(node)) = (weak.upgrade(), node.upgrade()) {
                                vfs.hash_behind(&node, index);
                            }
                        }
                        Job::Free(file) => drop(file),
                    }
                }
            };
            let started = std::thread::Builder::new().name("cairn-hash".into()).spawn(work);
            started.map_err(|e| VfsError::Replication(e.into()))?;
        }
        Ok(())
    }
}

impl Vfs {
    /// After a write: the leaves that it filled are handed on, if somebody is
    /// going to wait for their hashes, or they are of a long stream.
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
        let mut queue = self.behind.shared.queue.lock();
        for index in filled {
            if queue.leaves.len() < QUEUED {
                queue.leaves.push_back((Arc::downgrade(node), index));
                self.behind.shared.wake.notify_one();
            }
        }
    }

    fn hash_behind(&self, node: &Arc<Node>, index: u64) {
        let found = {
            let state = node.state.read();
            let staging = state.staging.as_ref();
            staging.and_then(|s| Some((s.id(), s.leaf_reader(index)?, self.awaits_copies(&state))))
        };
        let Some((id, reader, awaited)) = found else { return };
        // What cannot be read is told by the commit.
        let Ok(bytes) = reader.read() else { return };
        let (link, _) = leaf(&self.options.profile, &bytes);
        let awaited = awaited.filter(|_| !self.zeros.covers(&link));
        let outgoing = awaited.map(|policy| (policy, Staged::new(reader.clone(), &bytes)));
        let mut state = node.state.write();
        let same = state
            .staging
            .as_ref()
            .is_some_and(|s| s.id() == id && s.generation(index) == reader.generation());
        let mut spent = Vec::new();
        if same {
            let earlier = state.hashes.of(id).insert(index, (reader.generation(), link));
            // Once: a file that is written over and over would fill the backends.
            if let (Some((policy, leaf)), None) = (outgoing, earlier) {
                let size = state.record.size;
                let send = |run: &_| self.replicator.send_early(&policy, size, run);
                spent = state.hashes.outgoing.add((link.cid, link.size), leaf, send);
            }
        }
        spent.extend(index.checked_sub(STREAM_LEAVES).and_then(|old| self.spent(&mut state, old)));
        drop(state);
        spent.iter().for_each(LeafReader::uncache);
        self.count_hashed(link.size);
    }

    /// The file's policy, if that makes a close or a sync wait for backends.
    fn awaits_copies(&self, state: &NodeState) -> Option<Policy> {
        let policy = self.policy_of_locked(&state.record).ok()?;
        let local = matches!(policy.level, Level::LocalDurability | Level::Progressive);
        // What has no name is never copied; what has several has the policies of all.
        (!local && state.record.nlink == 1 && self.replicator.wants_copies(&policy))
            .then_some(policy)
    }

    /// The leaf, if neither a commit nor a backend is going to read it.
    fn spent(&self, state: &mut NodeState, index: u64) -> Option<LeafReader> {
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
            // It goes to a pack: not read a second time.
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
        std::thread::scope(|scope| {
            let workers: Vec<_> = dirty
                .chunks(part)
                .map(|indexes| {
                    let one = &one;
                    scope.spawn(move || {
                        let mut buffer = Vec::new();
                        indexes
                            .iter()
                            .map(|index| one(*index, &mut buffer))
                            .collect::<Result<Vec<_>, _>>()
                    })
                })
                .collect();
            let mut all = Vec::with_capacity(dirty.len());
            for worker in workers {
                match worker.join() {
                    Ok(hashed) => all.extend(hashed?),
                    Err(_) => return Err(VfsError::Posix(rustix::io::Errno::IO)),
                }
            }
            Ok(all)
        })
    }
}
