//! When failed commits are retried (exponential backoff), and when idle nodes are swept.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::Ino;

/// The first pause; it doubles up to the longest.
const FIRST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_mins(1);
/// How often the table of nodes is swept.
const SWEEP: Duration = Duration::from_secs(5);

/// Files that are to be tried again; at most the dirty ones.
#[derive(Default)]
pub(crate) struct Retries {
    files: Mutex<BTreeMap<Ino, Retry>>,
    count: AtomicUsize,
    swept: Mutex<Option<Instant>>,
}

struct Retry {
    due: Instant,
    pause: Duration,
}

impl Retries {
    pub fn failed(&self, ino: Ino) {
        let mut files = self.files.lock();
        let pause = files.get(&ino).map_or(FIRST, |retry| (retry.pause * 2).min(LONGEST));
        files.insert(ino, Retry { due: Instant::now() + pause, pause });
        self.count.store(files.len(), Ordering::Release);
    }

    pub fn ended(&self, ino: Ino) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut files = self.files.lock();
            files.remove(&ino);
            self.count.store(files.len(), Ordering::Release);
        }
    }

    /// Those that are due; each is due again after its pause.
    pub fn due(&self) -> Vec<Ino> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }
        let now = Instant::now();
        let mut files = self.files.lock();
        let due = files.iter_mut().filter(|(_, retry)| retry.due <= now);
        due.map(|(ino, retry)| {
            retry.due = now + retry.pause;
            *ino
        })
        .collect()
    }

    /// Runs `sweep` if its interval has passed and no other thread is running it.
    pub fn sweep_if_due(&self, sweep: impl FnOnce()) {
        if let Some(mut swept) = self.swept.try_lock()
            && swept.is_none_or(|at| at.elapsed() >= SWEEP)
        {
            *swept = Some(Instant::now());
            sweep();
        }
    }
}
