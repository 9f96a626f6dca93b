//! The commit queue: batching, backpressure, and the threads that drain it.
//!
//! Files that no caller waits for are delayed briefly, so that many share one flush. A caller that
//! waits, memory pressure or a long queue ends the delay. When the queue is full, writers block for
//! a bounded time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::batch_delay::Linger;
use crate::runtime::Worker;
use crate::store::Staging;
use crate::vfs::error::Errno;
use crate::vfs::node::{Node, NodeState};
use crate::vfs::read::fetched_blocks::Brought;

/// Files of one batch.
const BATCH_FILES: usize = 256;
/// A file above this many bytes is a batch of its own.
const LARGE_BYTES: u64 = 16 << 20;
/// Threads that commit.
const THREADS: usize = 2;
/// Files that wait before who adds one more waits, too, and how long.
const WAITING: usize = 8192;
/// With so many none lingers.
const CROWDED: usize = WAITING - 4 * BATCH_FILES;
const FULL_WAIT: Duration = Duration::from_secs(2);

/// How a commit ended, for who waits for it.
pub(crate) type Outcome = Result<(), (Errno, String)>;
pub(crate) type Done = oneshot::Sender<Outcome>;

pub(crate) struct Request {
    pub node: Arc<Node>,
    pub dones: Vec<Done>,
    /// Blocks of what is below it that were not here at an earlier try.
    pub brought: Brought,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Request>,
    linger: Linger,
    /// Somebody waits for one, or memory is short: no lingering.
    hurried: bool,
    started: bool,
    stopped: bool,
}

impl Queue {
    /// How long to linger; `None` when it is time.
    fn linger(&self) -> Option<Duration> {
        let is_due = self.hurried || self.stopped || self.waiting.len() >= CROWDED;
        self.linger.left(Instant::now()).filter(|_| !is_due)
    }
}

/// The queue of files to commit.
#[derive(Default)]
pub(crate) struct Committer {
    queue: Mutex<Queue>,
    wake: Condvar,
    /// The queue became shorter.
    room: Condvar,
}

impl Committer {
    /// Starts the commit threads. Each calls `run`, which drains the queue with [`Self::take`].
    pub fn start(&self, run: impl Fn() + Clone + Send + 'static) -> std::io::Result<()> {
        for _ in 0..THREADS {
            Worker::new("cairn-commit").run(run.clone())?;
        }
        self.queue.lock().started = true;
        Ok(())
    }

    /// One thread's share of the memory budget for commits. Only half of the budget is shared
    /// out, because a block is held twice: in its batch, and on its way to the pack.
    pub fn batch_bytes(commit_bytes: u64) -> u64 {
        commit_bytes / 2 / THREADS as u64
    }

    pub fn is_stopped(&self) -> bool {
        self.queue.lock().stopped
    }

    pub fn stop(&self) {
        self.queue.lock().stopped = true;
        self.wake.notify_all();
        self.room.notify_all();
    }

    /// Forgets what waits, as a crash does.
    #[cfg(test)]
    pub fn abandon(&self) {
        let mut queue = self.queue.lock();
        queue.stopped = true;
        queue.waiting.clear();
        self.wake.notify_all();
    }

    pub fn push(&self, node: &Arc<Node>, done: Option<Done>) {
        if done.is_none() && node.queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if done.is_none() {
            self.wait_for_room();
        }
        let dones = done.into_iter().collect();
        self.push_request(Request { node: Arc::clone(node), dones, brought: Brought::default() });
    }

    /// Who adds to a queue that is full waits, for so long that the disk gets on
    /// with it, and no longer: it may be stuck.
    fn wait_for_room(&self) {
        let mut queue = self.queue.lock();
        let until = Instant::now() + FULL_WAIT;
        // Nobody takes from it before the threads have begun.
        while queue.waiting.len() >= WAITING && queue.started && !queue.stopped {
            if self.room.wait_until(&mut queue, until).timed_out() {
                return;
            }
        }
    }

    pub fn push_request(&self, request: Request) {
        let in_memory =
            |state: &NodeState| state.staging.as_ref().is_none_or(Staging::is_in_memory);
        let is_small = request.node.state.try_read().is_some_and(|state| in_memory(&state));
        let mut queue = self.queue.lock();
        queue.hurried |= !request.dones.is_empty();
        queue.linger.note(Instant::now(), is_small);
        queue.waiting.push_back(request);
        // Who lingers looks again by itself.
        if queue.waiting.len() == 1 || queue.linger().is_none() {
            self.wake.notify_one();
        }
    }

    /// Memory is short.
    pub fn hurry(&self) {
        self.queue.lock().hurried = true;
        self.wake.notify_one();
    }

    /// The next batch, of so many bytes in memory; `None` to look whether the vfs
    /// still lives.
    pub fn take(&self, most_bytes: u64) -> Option<Vec<Request>> {
        let mut queue = self.queue.lock();
        if queue.waiting.is_empty() && !queue.stopped {
            self.wake.wait_for(&mut queue, Duration::from_millis(500));
        }
        while !queue.waiting.is_empty()
            && let Some(left) = queue.linger()
        {
            self.wake.wait_for(&mut queue, left);
        }
        let (mut batch, mut bytes): (Vec<Request>, u64) = (Vec::new(), 0);
        while let Some(request) = queue.waiting.pop_front() {
            let known = request.node.state.try_read().map(|s| (s.record.size, s.charged));
            let large = known.is_none_or(|(size, _)| size > LARGE_BYTES);
            bytes += known.map_or(0, |(_, held)| held);
            if (large || bytes > most_bytes) && !batch.is_empty() {
                queue.waiting.push_front(request);
                break;
            }
            batch.push(request);
            if large || batch.len() == BATCH_FILES {
                break;
            }
        }
        if queue.waiting.is_empty() {
            (queue.linger, queue.hurried) = (Linger::default(), false);
        } else {
            self.wake.notify_one();
        }
        self.room.notify_all();
        (!batch.is_empty()).then_some(batch)
    }
}

/// Tells who waits. A failure that all of them have stopped waiting for stays
/// with the file.
pub(crate) fn tell(dones: Vec<Done>, outcome: &Outcome) {
    for done in dones {
        // Who does not wait any more finds it with the file's failures.
        drop(done.send(outcome.clone()));
    }
}
