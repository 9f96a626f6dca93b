//! The commit queue: batching, backpressure, and the threads that drain it.
//!
//! A commit hashes the changes of a batch of files, and makes them durable with one disk flush.
//! Files that no caller waits for are delayed briefly, so that many share one flush. A caller that
//! waits, memory pressure or a long queue ends the delay. When the queue is full, writers block for
//! a bounded time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Worker;
use cairnfs_store::Staging;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::batch_delay::BatchDelay;
use crate::node::{CommitFailure, Node};
use crate::node_state::NodeState;
use crate::read::fetched_blocks::FetchedBlocks;

/// Maximum files per batch.
const BATCH_FILES: usize = 256;
/// A file larger than this is committed in a batch of its own.
const LARGE_BYTES: u64 = 16 << 20;
/// Number of commit threads.
const THREADS: usize = 2;
/// Bounds on the queue length at which writers block (backpressure).
const MIN_CAPACITY: usize = 2048;
const MAX_CAPACITY: usize = 8192;
/// The bytes of the memory budget for commits that pay for one slot in the queue. A queued file's
/// in-memory node takes about a third of that.
const BUDGET_PER_FILE: u64 = 4096;
/// With this few free slots, commit immediately instead of waiting for a larger batch.
const HEADROOM_FILES: usize = 4 * BATCH_FILES;
/// The longest time for which a full queue blocks a writer.
const MAX_BACKPRESSURE_WAIT: Duration = Duration::from_secs(2);
/// The time after which an idle commit thread returns to its periodic work.
const IDLE_WAIT: Duration = Duration::from_millis(500);

/// The result of a commit, as sent to its waiters.
pub type CommitOutcome = Result<(), CommitFailure>;
pub type CommitWaiter = oneshot::Sender<CommitOutcome>;

/// A file that is queued for commit, with the callers that wait for the outcome.
pub struct CommitRequest {
    pub node: Arc<Node>,
    pub waiters: Vec<CommitWaiter>,
    /// Blocks of the file's previous content that were downloaded because an earlier attempt at
    /// this commit found them missing.
    pub fetched: FetchedBlocks,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<CommitRequest>,
    capacity: usize,
    delay: BatchDelay,
    /// Skips the batching delay because a caller is waiting or memory is short.
    urgent: bool,
    started: bool,
    stopped: bool,
}

impl Queue {
    /// Returns the remaining batching delay, or `None` if a batch is due.
    fn remaining_delay(&self) -> Option<Duration> {
        let is_nearly_full = self.waiting.len() + HEADROOM_FILES >= self.capacity;
        if self.urgent || self.stopped || is_nearly_full {
            return None;
        }
        self.delay.remaining(Instant::now())
    }

    /// Removes the next batch from the front. A large file is a batch of its own, and a file that
    /// is locked counts as large.
    fn pop_batch(&mut self, max_bytes: u64) -> Vec<CommitRequest> {
        let mut batch = Vec::new();
        let mut memory_bytes: u64 = 0;
        while let Some(request) = self.waiting.pop_front() {
            let mut is_large = true;
            if let Some(state) = request.node.state.try_read() {
                is_large = state.record().size > LARGE_BYTES;
                memory_bytes += state.memory_bytes();
            }
            if (is_large || memory_bytes > max_bytes) && !batch.is_empty() {
                self.waiting.push_front(request);
                break;
            }

            batch.push(request);
            if is_large || batch.len() == BATCH_FILES {
                break;
            }
        }

        batch
    }
}

/// The queue of files to commit.
pub struct CommitQueue {
    queue: Mutex<Queue>,
    /// Signalled when a commit thread may have work.
    wake: Condvar,
    /// Signalled when the queue shrinks.
    space_freed: Condvar,
}

impl CommitQueue {
    /// Creates a queue whose capacity depends on the memory budget for commits.
    pub fn new(commit_bytes: u64) -> Self {
        let capacity =
            ((commit_bytes / BUDGET_PER_FILE) as usize).clamp(MIN_CAPACITY, MAX_CAPACITY);
        let queue = Mutex::new(Queue { capacity, ..Queue::default() });
        Self { queue, wake: Condvar::new(), space_freed: Condvar::new() }
    }

    /// Starts the commit threads. Each calls `run`, which loops over [`Self::next_batch`].
    pub fn start(&self, run: impl Fn() + Clone + Send + 'static) -> std::io::Result<()> {
        for _ in 0..THREADS {
            Worker::new("cairn-commit").run(run.clone())?;
        }
        self.queue.lock().started = true;
        Ok(())
    }

    /// Returns one thread's share of the memory budget for commits. Only half of the budget is
    /// shared out, because a block is held twice: in its batch, and while it is being stored.
    pub(crate) fn batch_bytes(commit_bytes: u64) -> u64 {
        commit_bytes / 2 / THREADS as u64
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.queue.lock().stopped
    }

    /// Makes the commit threads end once the queue is empty, and wakes the blocked writers.
    pub fn stop(&self) {
        self.queue.lock().stopped = true;
        self.wake.notify_all();
        self.space_freed.notify_all();
    }

    /// Simulates a crash: drops all queued requests.
    #[cfg(any(test, feature = "testing"))]
    pub fn abandon(&self) {
        let mut queue = self.queue.lock();
        queue.stopped = true;
        queue.waiting.clear();
        self.wake.notify_all();
    }

    /// Queues a file. Without a `waiter`, this does nothing if the file is already queued, and
    /// blocks while the queue is full.
    pub fn push(&self, node: &Arc<Node>, waiter: Option<CommitWaiter>) {
        if waiter.is_none() {
            let was_queued = node.queued.swap(true, Ordering::AcqRel);
            if was_queued {
                return;
            }
            self.wait_for_capacity();
        }

        let waiters = waiter.into_iter().collect();
        self.push_request(CommitRequest {
            node: Arc::clone(node),
            waiters,
            fetched: FetchedBlocks::default(),
        });
    }

    /// Blocks while the queue is full, so that the disk can catch up. The wait is bounded because
    /// the disk may be stuck.
    fn wait_for_capacity(&self) {
        let mut queue = self.queue.lock();
        let deadline = Instant::now() + MAX_BACKPRESSURE_WAIT;
        // The queue is not drained until the threads have started.
        while queue.waiting.len() >= queue.capacity && queue.started && !queue.stopped {
            if self.space_freed.wait_until(&mut queue, deadline).timed_out() {
                return;
            }
        }
    }

    /// Appends a request without waiting for capacity.
    pub(crate) fn push_request(&self, request: CommitRequest) {
        let in_memory = |state: &NodeState| state.staging().is_none_or(Staging::is_in_memory);
        let is_small = request.node.state.try_read().is_some_and(|state| in_memory(&state));
        let mut queue = self.queue.lock();
        queue.urgent |= !request.waiters.is_empty();
        queue.delay.note_file(Instant::now(), is_small);
        queue.waiting.push_back(request);

        // A thread in the batching delay wakes on its own timeout.
        if queue.waiting.len() == 1 || queue.remaining_delay().is_none() {
            self.wake.notify_one();
        }
    }

    /// Ends the batching delay of the queued files.
    pub(crate) fn expedite(&self) {
        let mut queue = self.queue.lock();
        queue.urgent |= !queue.waiting.is_empty();
        self.wake.notify_one();
    }

    /// Returns the next batch, limited to `max_bytes` of in-memory data. Returns `None` when idle,
    /// so that the caller can check whether the filesystem is still open.
    pub fn next_batch(&self, max_bytes: u64) -> Option<Vec<CommitRequest>> {
        let mut queue = self.queue.lock();
        if queue.waiting.is_empty() && !queue.stopped {
            self.wake.wait_for(&mut queue, IDLE_WAIT);
        }

        while !queue.waiting.is_empty()
            && let Some(remaining) = queue.remaining_delay()
        {
            self.wake.wait_for(&mut queue, remaining);
        }

        let batch = queue.pop_batch(max_bytes);
        if queue.waiting.is_empty() {
            queue.delay = BatchDelay::default();
            queue.urgent = false;
        } else {
            self.wake.notify_one();
        }
        self.space_freed.notify_all();
        (!batch.is_empty()).then_some(batch)
    }
}

/// Sends a commit's outcome to its waiters. A failure stays latched in the file even if they have
/// all stopped waiting.
pub(crate) fn notify_waiters(waiters: Vec<CommitWaiter>, outcome: &CommitOutcome) {
    for waiter in waiters {
        // A caller that stopped waiting finds the error among the file's latched failures.
        drop(waiter.send(outcome.clone()));
    }
}
