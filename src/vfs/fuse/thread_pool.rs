//! The thread pool for request steps that may block on the local disk. Its threads never wait for a
//! backend.

use std::collections::VecDeque;
use std::sync::Arc;

use cairnfs_base::runtime::Worker;
use parking_lot::{Condvar, Mutex, MutexGuard};

type Job = Box<dyn FnOnce() + Send>;

/// Number of threads, and so the number of syncs that can share a group commit.
const THREADS: usize = 32;

/// A fixed-size thread pool. The kernel's outstanding requests bound its queue: each job belongs to
/// an application thread that waits for the reply.
pub(super) struct ThreadPool {
    queue: Arc<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// The condition variable of each idle thread. They wake in LIFO order to keep CPU caches warm.
    idle: Vec<Arc<Condvar>>,
    closed: bool,
}

impl ThreadPool {
    pub fn start() -> std::io::Result<Self> {
        let pool = Self { queue: Arc::default() };
        for _ in 0..THREADS {
            let queue = Arc::clone(&pool.queue);
            Worker::new("cairn-wait").run(move || work(&queue))?;
        }
        Ok(pool)
    }

    /// Queues a job for one of the threads. Never blocks.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        let mut queue = self.queue.lock();
        queue.jobs.push_back(Box::new(job));
        if let Some(thread) = queue.idle.pop() {
            thread.notify_one();
        }
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        for thread in queue.idle.drain(..) {
            thread.notify_one();
        }
    }
}

/// The loop of one thread, which runs jobs until the pool is closed and its queue is empty.
fn work(queue: &Mutex<Queue>) {
    let mut queue = queue.lock();
    let wake = Arc::new(Condvar::new());
    loop {
        if let Some(job) = queue.jobs.pop_front() {
            MutexGuard::unlocked(&mut queue, job);
        } else if queue.closed {
            return;
        } else {
            queue.idle.push(Arc::clone(&wake));
            wake.wait(&mut queue);
        }
    }
}
