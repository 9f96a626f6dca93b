//! Access times that wait in memory to be written to their inode records.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::metadata::InodeRecord;
use crate::types::{AccessTimes, FileKind, Ino, Timestamp};

/// Times that wait, at most.
pub(crate) const MAX_PENDING_ATIMES: usize = 65_536;
/// Rows of one transaction.
pub(crate) const ATIME_BATCH_ROWS: usize = 512;
/// A time waits this long, in seconds.
const WAIT_S: i64 = 300;

/// Over a row whose atime is `was`: `now`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Access {
    pub was: Timestamp,
    pub now: Timestamp,
}

/// The times that wait.
#[derive(Debug)]
pub(crate) struct Accessed {
    /// Whose move: what mount(8) said, at the mount or a remount.
    moving: AtomicU8,
    waiting: Mutex<HashMap<Ino, Access>>,
    /// How many: most requests need not lock for none.
    count: AtomicUsize,
    /// When the first of them came.
    since: Mutex<Option<Timestamp>>,
}

impl Accessed {
    pub fn new(moving: AccessTimes) -> Self {
        Self {
            moving: AtomicU8::new(moving as u8),
            waiting: Mutex::default(),
            count: AtomicUsize::new(0),
            since: Mutex::default(),
        }
    }

    pub fn is_moved_of(&self, kind: FileKind) -> bool {
        let moving = self.moving.load(Ordering::Relaxed);
        moving == AccessTimes::All as u8
            || moving == AccessTimes::NotDirectories as u8 && kind != FileKind::Directory
    }

    /// The time that waits.
    pub fn of(&self, ino: Ino) -> Option<Access> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.waiting.lock().get(&ino).copied()
    }

    /// The time is set, or the inode is gone.
    pub fn forget(&self, ino: Ino) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut waiting = self.waiting.lock();
            waiting.remove(&ino);
            self.count.store(waiting.len(), Ordering::Release);
        }
    }

    pub fn put(&self, ino: Ino, access: Access) -> usize {
        let mut waiting = self.waiting.lock();
        waiting.insert(ino, access);
        self.count.store(waiting.len(), Ordering::Release);
        self.since.lock().get_or_insert(access.now);
        waiting.len()
    }

    pub fn some(&self) -> Vec<(Ino, Access)> {
        self.waiting
            .lock()
            .iter()
            .take(ATIME_BATCH_ROWS)
            .map(|(ino, access)| (*ino, *access))
            .collect()
    }

    pub fn written(&self, done: &[(Ino, Access)]) {
        let mut waiting = self.waiting.lock();
        for (ino, access) in done {
            if waiting.get(ino) == Some(access) {
                waiting.remove(ino);
            }
        }
        self.count.store(waiting.len(), Ordering::Release);
    }

    /// Whether the first has waited long enough; then the next begins to wait.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let mut since = self.since.lock();
        let due = since.is_some_and(|since| {
            let waited = now.seconds.saturating_sub(since.seconds);
            // Also when the clock was set back.
            !(0..WAIT_S).contains(&waited)
        });
        if due {
            *since = None;
        }
        due
    }

    pub fn set_mode(&self, moving: AccessTimes) {
        self.moving.store(moving as u8, Ordering::Relaxed);
    }
}

/// Puts a time that waited before the row was read over it. Who set another since
/// is right.
pub(crate) fn lay_over(waiting: Option<Access>, record: &mut InodeRecord) {
    if let Some(access) = waiting.filter(|access| access.was == record.atime) {
        record.atime = access.now;
    }
}
