//! The queue and threads of *write-behind*, which hashes a file's full leaves (blocks of file data)
//! while it is still being written. The same threads free large unlinked files.
//!
//! Writers queue ranges of leaves. A thread takes a batch once enough leaves are queued or the
//! first has waited for `BATCH_DELAY`, because leaves are hashed faster together. A commit moves
//! the ranges of its files to the front and waits for them. Hashing here is optional: the commit
//! hashes whatever leaves were dropped or are late.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Worker;
use cairnfs_base::types::Ino;
use cairnfs_store::Unlinked;
use parking_lot::{Condvar, Mutex};

use super::streaming_upload::RetainedLeaves;
use crate::node::Node;

/// Queue capacity, in ranges of leaves. The excess is hashed by the commit.
const MAX_QUEUED_RANGES: usize = 64;
/// Maximum number of write-behind threads. A commit may use more.
const MAX_THREADS: usize = 4;
/// The time for which a leaf waits for its batch to fill.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// A commit hashes the leaves itself if no batch ends in this time.
const MAX_STALL: Duration = Duration::from_secs(1);

/// Consecutive leaves of one file.
pub struct LeafRange {
    ino: Ino,
    pub node: Weak<Node>,
    /// The indexes of the leaves within the file.
    pub leaves: Range<u64>,
    queued_at: Instant,
    /// A commit waits for this range. Such ranges come first in the queue, and do not grow.
    is_awaited: bool,
}

impl LeafRange {
    fn leaf_count(&self) -> u64 {
        self.leaves.end - self.leaves.start
    }
}

enum Job {
    /// Hashes a batch of leaves. `number` is the batch's key in `Queue::running`.
    Hash { number: u64, ranges: Vec<LeafRange> },
    /// Closes an unlinked file, which makes the disk free its space.
    Free(Unlinked),
}

#[derive(Default)]
struct Queue {
    ranges: VecDeque<LeafRange>,
    /// The files of each batch that is being hashed, by batch number.
    running: BTreeMap<u64, Vec<Ino>>,
    /// The number of the batch that was started last.
    last_batch: u64,
    /// At most one file waits to be freed. A longer queue could fill the disk faster than space is
    /// reclaimed.
    unlinked: Option<Unlinked>,
    stopped: bool,
}

impl Queue {
    /// Returns when a batch of up to `batch_len` leaves should start, or `None` if none is queued.
    fn start_time(&self, batch_len: u64) -> Option<Instant> {
        let first = self.ranges.front()?;
        let queued: u64 = self.ranges.iter().map(LeafRange::leaf_count).sum();
        if first.is_awaited || queued >= batch_len {
            return Some(first.queued_at);
        }
        Some(first.queued_at + BATCH_DELAY)
    }

    /// Marks the ranges of the chosen files as awaited, and moves them to the front. If they have
    /// fewer than `batch_len` leaves in all, those that are not awaited yet are dropped instead,
    /// and so left to the commit.
    fn prioritize(&mut self, batch_len: usize, is_chosen: &impl Fn(Ino) -> bool) {
        let chosen = self.ranges.iter().filter(|range| is_chosen(range.ino));
        let chosen_leaves: u64 = chosen.map(LeafRange::leaf_count).sum();
        if chosen_leaves < batch_len as u64 {
            self.ranges.retain(|range| range.is_awaited || !is_chosen(range.ino));
        }

        for range in &mut self.ranges {
            range.is_awaited |= is_chosen(range.ino);
        }
        self.ranges.make_contiguous().sort_by_key(|range| !range.is_awaited);
    }

    /// Removes up to `remaining_leaves` leaves from the front of the queue, and registers them as a
    /// running batch.
    fn take_batch(&mut self, mut remaining_leaves: u64) -> Job {
        let mut batch = Vec::new();
        while remaining_leaves > 0
            && let Some(mut range) = self.ranges.pop_front()
        {
            let end = range.leaves.end.min(range.leaves.start + remaining_leaves);
            if end < range.leaves.end {
                let leaves = end..range.leaves.end;
                let node = Weak::clone(&range.node);
                let remainder = LeafRange { node, leaves, queued_at: Instant::now(), ..range };
                // Files take turns, so that a long backlog does not starve the others.
                if remainder.is_awaited {
                    self.ranges.push_front(remainder);
                } else {
                    self.ranges.push_back(remainder);
                }
                range.leaves.end = end;
            }

            remaining_leaves -= end - range.leaves.start;
            batch.push(range);
        }

        self.last_batch += 1;
        self.running.insert(self.last_batch, batch.iter().map(|range| range.ino).collect());
        Job::Hash { number: self.last_batch, ranges: batch }
    }
}

/// The state that the queue's owner shares with its threads.
#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Signalled when a thread may have work, or must stop.
    wake: Condvar,
    batch_ended: Condvar,
}

impl Shared {
    /// Waits for the next job. Returns `None` once the queue is stopped.
    fn next_job(&self, batch_len: u64) -> Option<Job> {
        let mut queue = self.queue.lock();
        loop {
            if queue.stopped {
                return None;
            }
            if let Some(file) = queue.unlinked.take() {
                return Some(Job::Free(file));
            }

            match queue.start_time(batch_len) {
                Some(due) if due <= Instant::now() => {
                    let job = queue.take_batch(batch_len);
                    if !queue.ranges.is_empty() {
                        self.wake.notify_one();
                    }
                    return Some(job);
                }
                Some(due) => {
                    self.wake.wait_until(&mut queue, due);
                }
                None => self.wake.wait(&mut queue),
            }
        }
    }

    /// The loop of one thread, which runs jobs until the queue is stopped.
    fn run_jobs(&self, batch_len: u64, hash: &impl Fn(&[LeafRange])) {
        while let Some(job) = self.next_job(batch_len) {
            match job {
                Job::Hash { number, ranges } => {
                    hash(&ranges);
                    let files = self.queue.lock().running.remove(&number);
                    debug_assert!(files.is_some(), "a batch has ended that was not running");
                    self.batch_ended.notify_all();
                }
                Job::Free(file) => drop(file),
            }
        }
    }
}

/// The write-behind job queue. Dropping it stops the threads.
#[derive(Default)]
pub struct HashQueue {
    shared: Arc<Shared>,
    /// The hashed leaves that are kept in memory for their upload.
    pub retained: RetainedLeaves,
}

impl Drop for HashQueue {
    fn drop(&mut self) {
        self.shared.queue.lock().stopped = true;
        self.shared.wake.notify_all();
    }
}

impl HashQueue {
    /// Frees an unlinked file on a worker thread. If an earlier file is still queued, the caller
    /// frees that one.
    pub(crate) fn free(&self, file: Unlinked) {
        let previous = self.shared.queue.lock().unlinked.replace(file);
        self.shared.wake.notify_one();
        drop(previous);
    }

    /// Queues leaves for hashing. If the queue is full, they are left to the commit.
    pub fn push(&self, node: &Arc<Node>, leaves: Range<u64>) {
        debug_assert!(!leaves.is_empty(), "an empty range of leaves is queued");

        let mut queue = self.shared.queue.lock();
        let precedes = |range: &&mut LeafRange| {
            std::ptr::eq(range.node.as_ptr(), Arc::as_ptr(node))
                && range.leaves.end == leaves.start
                && !range.is_awaited
        };

        if let Some(range) = queue.ranges.iter_mut().find(precedes) {
            range.leaves.end = leaves.end;
        } else if queue.ranges.len() < MAX_QUEUED_RANGES {
            queue.ranges.push_back(LeafRange {
                ino: node.ino,
                node: Arc::downgrade(node),
                leaves,
                queued_at: Instant::now(),
                is_awaited: false,
            });
        }
        self.shared.wake.notify_one();
    }

    /// Waits until the leaves that are queued now for the chosen files are hashed, or hashing
    /// stalls. Fewer than `batch_len` are left to the commit, which hashes them in one batch with
    /// the files' last leaves. The caller must not hold the lock of any file.
    pub(crate) fn wait_for_files(&self, batch_len: usize, is_chosen: impl Fn(Ino) -> bool) {
        let mut queue = self.shared.queue.lock();
        queue.prioritize(batch_len, &is_chosen);

        // Wait until the awaited ranges have been taken, and then for the batches started so far.
        let mut last_awaited_batch = None;
        loop {
            if queue.ranges.front().is_some_and(|range| range.is_awaited) {
                self.shared.wake.notify_one();
            } else {
                let last = *last_awaited_batch.get_or_insert(queue.last_batch);
                let mut files = queue.running.range(..=last).flat_map(|(_, files)| files);
                if !files.any(|ino| is_chosen(*ino)) {
                    return;
                }
            }

            if self.shared.batch_ended.wait_for(&mut queue, MAX_STALL).timed_out() {
                return;
            }
        }
    }

    /// Starts the threads, which call `hash` with batches of up to `batch_len` leaves.
    pub fn start(
        &self,
        threads: usize,
        batch_len: usize,
        hash: impl Fn(&[LeafRange]) + Clone + Send + 'static,
    ) -> std::io::Result<()> {
        for _ in 0..threads.clamp(1, MAX_THREADS) {
            let shared = Arc::clone(&self.shared);
            let hash = hash.clone();
            Worker::new("cairn-hash").run(move || shared.run_jobs(batch_len as u64, &hash))?;
        }

        Ok(())
    }
}
