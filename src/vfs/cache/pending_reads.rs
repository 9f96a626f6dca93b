//! Last-read times that wait in memory to be written to their content records.
//!
//! Policies whose tiers move replicas by access time need them. Writing each one at once would cost
//! every read a transaction.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};

use cairnfs_base::types::{Cid, Timestamp};
use parking_lot::Mutex;

/// Maximum number of root CIDs with a pending time. While the table is full, reads of other content
/// are not recorded.
pub(crate) const MAX_PENDING_READS: usize = 16_384;
/// Maximum records per transaction.
pub(crate) const READ_BATCH_ROWS: usize = 512;
/// Delay before pending times are written, in seconds.
const WRITE_DELAY_S: i64 = 300;
/// A stored last-read time is updated only once it is this many seconds old.
pub(crate) const READ_RESOLUTION_S: i64 = 60 * 60;

/// Last-read times that are not written yet, by root CID.
#[derive(Default)]
pub(crate) struct PendingReads {
    /// The time of each content's last read, in seconds since the Unix epoch.
    pending: Mutex<HashMap<Cid, i64>>,
    /// When the oldest pending time was added.
    oldest_added_s: Mutex<Option<i64>>,
}

/// The time, in seconds, at which a handle last reported a read. It lets most reads skip the lock.
#[derive(Default)]
pub struct ReadThrottle(AtomicI64);

impl PendingReads {
    /// Notes a read of the content `root`, unless the table is full.
    pub fn put(&self, root: Cid, now_s: i64) {
        let mut pending = self.pending.lock();
        if pending.len() < MAX_PENDING_READS || pending.contains_key(&root) {
            pending.insert(root, now_s);
            self.oldest_added_s.lock().get_or_insert(now_s);
        }
    }

    /// Returns whether the pending times should be written now.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let oldest_added_s = *self.oldest_added_s.lock();
        // Also due if the clock was set back or the table is full.
        oldest_added_s.is_some_and(|oldest_added_s| {
            !(0..WRITE_DELAY_S).contains(&now.seconds.saturating_sub(oldest_added_s))
                || self.pending.lock().len() >= MAX_PENDING_READS
        })
    }

    /// Returns the times for one transaction. They stay pending until [`Self::remove_written`].
    pub fn next_batch(&self) -> Vec<(Cid, i64)> {
        self.pending
            .lock()
            .iter()
            .take(READ_BATCH_ROWS)
            .map(|(root, read_s)| (*root, *read_s))
            .collect()
    }

    /// Removes the times that were written, unless a newer read has replaced them.
    pub fn remove_written(&self, written: &[(Cid, i64)]) {
        let mut pending = self.pending.lock();
        for (root, read_s) in written {
            if pending.get(root) == Some(read_s) {
                pending.remove(root);
            }
        }
        if pending.is_empty() {
            *self.oldest_added_s.lock() = None;
        }
    }

    /// Restarts the delay after a failed write.
    pub fn postpone(&self, now: Timestamp) {
        *self.oldest_added_s.lock() = Some(now.seconds);
    }
}

impl ReadThrottle {
    /// Whether a read at `now_s` is to be reported. If so, it becomes the last reported one.
    pub(crate) fn should_report(&self, now_s: i64) -> bool {
        let reported_s = self.0.load(Ordering::Relaxed);
        if (0..READ_RESOLUTION_S).contains(&now_s.saturating_sub(reported_s)) {
            return false;
        }
        self.0.store(now_s, Ordering::Relaxed);
        true
    }
}
