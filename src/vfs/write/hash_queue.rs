//! The queue and threads of write-behind: they hash full leaves and free large unlinked files.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex};

use crate::runtime::Worker;
use crate::store::Unlinked;
use crate::vfs::node::Node;

/// Queue capacity. If a writer outpaces hashing, the excess leaves are hashed by the commit.
const MAX_QUEUED_LEAVES: usize = 64;
/// Maximum number of write-behind threads. A commit may use more.
const MAX_THREADS: usize = 4;

enum Job {
    Hash(Weak<Node>, u64),
    Free(Unlinked),
}

#[derive(Default)]
struct Queue {
    leaves: VecDeque<(Weak<Node>, u64)>,
    /// At most one file waits to be freed. A longer queue could fill the disk faster than space is
    /// reclaimed.
    unlinked: Option<Unlinked>,
    stopped: bool,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
}

impl Shared {
    /// Waits for the next job. Returns `None` once the queue is stopped.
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

/// The write-behind job queue. Dropping it stops the threads.
#[derive(Default)]
pub(crate) struct HashQueue {
    shared: Arc<Shared>,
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
    pub fn free(&self, file: Unlinked) {
        let previous = self.shared.queue.lock().unlinked.replace(file);
        self.shared.wake.notify_one();
        drop(previous);
    }

    /// Queues leaves for hashing. Those that do not fit in the queue are left to the commit.
    pub fn push(&self, node: &Arc<Node>, leaves: Range<u64>) {
        let mut queue = self.shared.queue.lock();
        for index in leaves {
            if queue.leaves.len() < MAX_QUEUED_LEAVES {
                queue.leaves.push_back((Arc::downgrade(node), index));
                self.shared.wake.notify_one();
            }
        }
    }

    /// Starts up to `threads` threads, which call `hash` with each queued leaf.
    pub fn start(
        &self,
        threads: usize,
        hash: impl Fn(&Weak<Node>, u64) + Clone + Send + 'static,
    ) -> std::io::Result<()> {
        for _ in 0..threads.clamp(1, MAX_THREADS) {
            let (shared, hash) = (Arc::clone(&self.shared), hash.clone());
            let work = move || {
                while let Some(job) = shared.next() {
                    match job {
                        Job::Hash(node, index) => hash(&node, index),
                        Job::Free(file) => drop(file),
                    }
                }
            };
            Worker::new("cairn-hash").run(work)?;
        }
        Ok(())
    }
}
