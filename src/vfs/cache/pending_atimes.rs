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
const WRITE_DELAY_S: i64 = 300;

/// Over a row whose atime is `stored`: `now`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingAtime {
    pub stored: Timestamp,
    pub now: Timestamp,
}

/// The times that wait.
#[derive(Debug)]
pub(crate) struct PendingAtimes {
    /// Whose move: what mount(8) said, at the mount or a remount.
    mode: AtomicU8,
    pending: Mutex<HashMap<Ino, PendingAtime>>,
    /// How many: most requests need not lock for none.
    count: AtomicUsize,
    /// When the first of them came.
    since: Mutex<Option<Timestamp>>,
}

impl PendingAtimes {
    pub fn new(mode: AccessTimes) -> Self {
        Self {
            mode: AtomicU8::new(mode as u8),
            pending: Mutex::default(),
            count: AtomicUsize::new(0),
            since: Mutex::default(),
        }
    }

    pub fn is_enabled_for(&self, kind: FileKind) -> bool {
        let mode = self.mode.load(Ordering::Relaxed);
        mode == AccessTimes::All as u8
            || mode == AccessTimes::NotDirectories as u8 && kind != FileKind::Directory
    }

    /// The time that waits.
    pub fn get(&self, ino: Ino) -> Option<PendingAtime> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.pending.lock().get(&ino).copied()
    }

    /// The time is set, or the inode is gone.
    pub fn forget(&self, ino: Ino) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut pending = self.pending.lock();
            pending.remove(&ino);
            self.count.store(pending.len(), Ordering::Release);
        }
    }

    pub fn put(&self, ino: Ino, access: PendingAtime) -> usize {
        let mut pending = self.pending.lock();
        pending.insert(ino, access);
        self.count.store(pending.len(), Ordering::Release);
        self.since.lock().get_or_insert(access.now);
        pending.len()
    }

    pub fn next_batch(&self) -> Vec<(Ino, PendingAtime)> {
        self.pending
            .lock()
            .iter()
            .take(ATIME_BATCH_ROWS)
            .map(|(ino, access)| (*ino, *access))
            .collect()
    }

    pub fn remove_written(&self, done: &[(Ino, PendingAtime)]) {
        let mut pending = self.pending.lock();
        for (ino, access) in done {
            if pending.get(ino) == Some(access) {
                pending.remove(ino);
            }
        }
        self.count.store(pending.len(), Ordering::Release);
    }

    /// Whether the first has waited long enough; then the next begins to wait.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let mut since = self.since.lock();
        let due = since.is_some_and(|since| {
            let waited = now.seconds.saturating_sub(since.seconds);
            // Also when the clock was set back.
            !(0..WRITE_DELAY_S).contains(&waited)
        });
        if due {
            *since = None;
        }
        due
    }

    pub fn set_mode(&self, mode: AccessTimes) {
        self.mode.store(mode as u8, Ordering::Relaxed);
    }
}

/// Puts a time that waited before the row was read over it. Who set another since
/// is right.
pub(crate) fn overlay_atime(pending: Option<PendingAtime>, record: &mut InodeRecord) {
    if let Some(access) = pending.filter(|access| access.stored == record.atime) {
        record.atime = access.now;
    }
}
