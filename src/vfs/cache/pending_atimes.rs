//! Access times that wait in memory to be written to their inode records.
//!
//! Writing each one at once would cost every read a transaction. Until a time is written, it is
//! laid over the stored record.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

use cairnfs_base::types::{AccessTimes, FileKind, Ino, Timestamp};
use cairnfs_metadata::InodeRecord;
use parking_lot::Mutex;

/// Maximum number of pending access times.
pub(crate) const MAX_PENDING_ATIMES: usize = 65_536;
/// Maximum records per transaction.
pub(crate) const ATIME_BATCH_ROWS: usize = 512;
/// Delay before pending times are written, in seconds.
const WRITE_DELAY_S: i64 = 300;

/// An access time that is not written to its inode record yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingAtime {
    /// The record's atime at the access. The pending time applies only while the record has it.
    pub stored: Timestamp,
    /// The time of the access, which becomes the new atime.
    pub accessed_at: Timestamp,
}

/// Access times that are not written yet, by inode.
#[derive(Debug)]
pub(crate) struct PendingAtimes {
    /// The `AccessTimes` mode that mount(8) set at the mount or the last remount.
    mode: AtomicU8,
    pending: Mutex<HashMap<Ino, PendingAtime>>,
    /// The length of `pending`, so that requests take no lock while it is empty.
    count: AtomicUsize,
    /// When the oldest pending time was added.
    oldest_added: Mutex<Option<Timestamp>>,
}

impl PendingAtimes {
    pub fn new(mode: AccessTimes) -> Self {
        Self {
            mode: AtomicU8::new(mode as u8),
            pending: Mutex::default(),
            count: AtomicUsize::new(0),
            oldest_added: Mutex::default(),
        }
    }

    /// Returns whether the mount's mode lets a read update the atime of this kind of inode.
    pub fn is_enabled_for(&self, kind: FileKind) -> bool {
        let mode = self.mode.load(Ordering::Relaxed);
        mode == AccessTimes::All as u8
            || mode == AccessTimes::NotDirectories as u8 && kind != FileKind::Directory
    }

    /// Returns the pending access time of `ino`, if any.
    pub fn get(&self, ino: Ino) -> Option<PendingAtime> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.pending.lock().get(&ino).copied()
    }

    /// Drops the pending time after the atime is set explicitly or the inode is deleted.
    pub fn forget(&self, ino: Ino) {
        if self.count.load(Ordering::Acquire) > 0 {
            let mut pending = self.pending.lock();
            pending.remove(&ino);
            self.count.store(pending.len(), Ordering::Release);
        }
    }

    /// Adds or replaces the pending time of `ino`, and returns the number of pending times.
    pub fn put(&self, ino: Ino, access: PendingAtime) -> usize {
        let mut pending = self.pending.lock();
        pending.insert(ino, access);
        self.count.store(pending.len(), Ordering::Release);
        self.oldest_added.lock().get_or_insert(access.accessed_at);
        pending.len()
    }

    /// Returns the times for one transaction. They stay pending until [`Self::remove_written`].
    pub fn next_batch(&self) -> Vec<(Ino, PendingAtime)> {
        self.pending
            .lock()
            .iter()
            .take(ATIME_BATCH_ROWS)
            .map(|(ino, access)| (*ino, *access))
            .collect()
    }

    /// Removes the times that were written, unless a newer access has replaced them.
    pub fn remove_written(&self, written: &[(Ino, PendingAtime)]) {
        let mut pending = self.pending.lock();
        for (ino, access) in written {
            if pending.get(ino) == Some(access) {
                pending.remove(ino);
            }
        }
        self.count.store(pending.len(), Ordering::Release);
    }

    /// Returns whether the write delay has expired. If so, the next access starts a new delay.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let mut oldest_added = self.oldest_added.lock();
        let is_due = oldest_added.is_some_and(|oldest_added| {
            let waited = now.seconds.saturating_sub(oldest_added.seconds);
            // Also due if the clock was set back.
            !(0..WRITE_DELAY_S).contains(&waited)
        });
        if is_due {
            *oldest_added = None;
        }
        is_due
    }

    pub fn set_mode(&self, mode: AccessTimes) {
        self.mode.store(mode as u8, Ordering::Relaxed);
    }
}

/// Shows a pending access time in `record`, unless the record's atime has changed since the access.
/// The caller must get `pending` before it reads `record`.
pub(crate) fn overlay_atime(pending: Option<PendingAtime>, record: &mut InodeRecord) {
    if let Some(access) = pending.filter(|access| access.stored == record.atime) {
        record.atime = access.accessed_at;
    }
}
