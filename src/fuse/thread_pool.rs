//! Threads for what is more than a look into memory: the disk is waited for here,
//! a backend never.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::runtime::Worker;

type Job = Box<dyn FnOnce() + Send>;

/// Threads; as many syncs of the disk share a group commit.
const THREADS: usize = 32;

/// Jobs that wait for a thread are as many as the kernel has requests: each is a
/// thread of a program that waits for its answer.
pub(super) struct ThreadPool(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// Threads without a job. The last is woken first: the processor's caches know it.
    idle: Vec<Arc<Condvar>>,
    closed: bool,
}

impl ThreadPool {
    pub fn start() -> std::io::Result<Self> {
        let pool = Self(Arc::default());
        for _ in 0..THREADS {
            let queue = Arc::clone(&pool.0);
            Worker::new("cairn-wait").run(move || work(&queue))?;
        }
        Ok(pool)
    }

    /// Runs a job on one of the threads. Never waits.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        let mut queue = self.0.lock();
        queue.jobs.push_back(Box::new(job));
        if let Some(thread) = queue.idle.pop() {
            thread.notify_one();
        }
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        let mut queue = self.0.lock();
        queue.closed = true;
        for thread in queue.idle.drain(..) {
            thread.notify_one();
        }
    }
}

fn work(queue: &Mutex<Queue>) {
    let (mut queue, wake) = (queue.lock(), Arc::new(Condvar::new()));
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
