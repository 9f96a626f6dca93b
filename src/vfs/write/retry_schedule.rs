//! Schedules the periodic work of the commit threads: retrying failed commits with exponential
//! backoff, and dropping the in-memory nodes of files that are no longer in use.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::types::{Backoff, Ino};
use parking_lot::Mutex;

/// The delay before a retry, which grows from one second to one minute.
const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));
/// The interval between two sweeps of the table of nodes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The files whose commit must be retried. Bounded by the number of dirty files.
#[derive(Default)]
pub(crate) struct RetrySchedule {
    files: Mutex<BTreeMap<Ino, Retry>>,
    /// The length of `files`, so that a commit takes no lock while it is empty.
    count: AtomicUsize,
    last_sweep: Mutex<Option<Instant>>,
}

struct Retry {
    due: Instant,
    backoff: Backoff,
}

impl RetrySchedule {
    /// Schedules a retry of the file's commit. Each further failure lengthens the delay.
    pub fn note_failure(&self, ino: Ino) {
        let mut files = self.files.lock();
        if let Some(retry) = files.get_mut(&ino) {
            retry.backoff.advance();
        }

        let retry = files.entry(ino).or_insert(Retry { due: Instant::now(), backoff: DELAYS });
        retry.due = Instant::now() + retry.backoff.delay();
        self.count.store(files.len(), Ordering::Release);
    }

    /// Removes a file that needs no further retry.
    pub fn remove(&self, ino: Ino) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut files = self.files.lock();
            files.remove(&ino);
            self.count.store(files.len(), Ordering::Release);
        }
    }

    /// Returns the files that are due for a retry, and reschedules each after its backoff.
    pub fn due(&self) -> Vec<Ino> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }

        let now = Instant::now();
        let mut files = self.files.lock();
        let mut due = Vec::new();
        for (ino, retry) in files.iter_mut() {
            if retry.due <= now {
                retry.due = now + retry.backoff.delay();
                due.push(*ino);
            }
        }
        due
    }

    /// Runs `sweep` if its interval has passed and no other thread is running it.
    pub fn sweep_if_due(&self, sweep: impl FnOnce()) {
        if let Some(mut last_sweep) = self.last_sweep.try_lock()
            && last_sweep.is_none_or(|last| last.elapsed() >= SWEEP_INTERVAL)
        {
            *last_sweep = Some(Instant::now());
            sweep();
        }
    }
}
