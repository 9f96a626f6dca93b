//! Schedules scans of the durable queue for rows that are not in memory. The caller supplies the
//! time.
//!
//! The durable queue has a row in the metadata for each content (a file's data) that needs
//! replication. Only some of them fit into the in-memory queues of the backends.
//!
//! When a backend queue runs low, a partial scan refills it with the riskiest rows. That scan stops
//! once it yields no more tasks, so its cost is independent of the number of rows. A full scan
//! finds the rows behind work that full queues cannot accept.

use std::time::Duration;

use cairnfs_base::types::Timestamp;

use crate::machine::time::{plus, since};

/// Minimum pause between scans.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// The pause is also at least this many times the time that the last scan wasted.
const PAUSE_PER_WASTED_TIME: u32 = 10;
/// Maximum delay before rescanning for skipped rows, whose retry times are unknown.
const MAX_RESCAN_DELAY: Duration = Duration::from_secs(10);

/// Parameters of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scan {
    /// Whether to scan until the rows end or the queues fill, instead of stopping at the first page
    /// that yields nothing.
    pub full: bool,
    /// Whether to ignore retry delays.
    pub hurry: bool,
}

/// Result of a scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScanResult {
    /// Number of rows examined, excluding those already in memory.
    pub examined: usize,
    /// Number of examined rows that were enqueued.
    pub enqueued: usize,
    /// Whether rows were skipped, to be found once a queue has space.
    pub incomplete: bool,
    /// Whether the scan stopped because it yielded nothing. Only a full scan reaches later rows.
    pub stopped_early: bool,
}

impl ScanResult {
    /// Returns the share of `took` spent on rows that were not enqueued.
    fn wasted_time(&self, took: Duration) -> Duration {
        debug_assert!(self.enqueued <= self.examined, "a row was enqueued without being examined");
        let saturated = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        took / saturated(self.examined).max(1) * saturated(self.examined - self.enqueued)
    }
}

/// The timing of the previous scan, which determines the pause before the next one.
#[derive(Debug, Clone, Copy)]
struct LastScan {
    ended: Timestamp,
    /// The time that it spent on rows that were not enqueued.
    wasted_time: Duration,
}

/// Returns whether enough time has passed since the `last` scan for another to start.
fn is_pause_over(last: Option<LastScan>, now: Timestamp) -> bool {
    last.is_none_or(|LastScan { ended, wasted_time }| {
        // A clock that was set back must not delay scans.
        ended > now || since(ended, now) >= (wasted_time * PAUSE_PER_WASTED_TIME).max(MIN_INTERVAL)
    })
}

/// Pending scan requests and the timing of the previous scans.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    /// Whether a full scan has been requested.
    is_full_requested: bool,
    /// Whether that scan should ignore retry delays.
    hurry: bool,
    /// Whether a partial scan has been requested, because a queue that overflowed has space again.
    is_partial_requested: bool,
    /// Earliest time at which a row's retry delay ends.
    next_due: Option<Timestamp>,
    last_partial: Option<LastScan>,
    last_full: Option<LastScan>,
}

impl Scans {
    /// Requests a full scan. With `hurry`, the scan ignores retry delays.
    pub fn request(&mut self, hurry: bool) {
        self.is_full_requested = true;
        self.hurry |= hurry;
    }

    /// Requests a partial scan, because a queue that overflowed is running low.
    pub fn request_partial(&mut self) {
        self.is_partial_requested = true;
    }

    /// Schedules a scan for `time`, when a row's retry delay ends.
    pub fn due_at(&mut self, time: Timestamp) {
        self.next_due = Some(self.next_due.map_or(time, |due| due.min(time)));
    }

    pub fn is_wanted(&self) -> bool {
        self.is_full_requested || self.is_partial_requested
    }

    /// Returns the scan to start now, if any.
    pub fn begin(&mut self, now: Timestamp) -> Option<Scan> {
        let due = self.is_full_requested || self.next_due.is_some_and(|due| due <= now);
        let full = due && is_pause_over(self.last_full, now);
        let partial = self.is_partial_requested && is_pause_over(self.last_partial, now);
        if !full && !partial {
            return None;
        }

        self.is_partial_requested = false;
        if !full {
            return Some(Scan { full: false, hurry: false });
        }

        self.is_full_requested = false;
        self.next_due = None;
        Some(Scan { full: true, hurry: std::mem::take(&mut self.hurry) })
    }

    /// Records a scan that ended after `took`, and schedules another if it has skipped rows.
    pub fn end(&mut self, scan: Scan, now: Timestamp, took: Duration, scanned: &ScanResult) {
        let last = if scan.full { &mut self.last_full } else { &mut self.last_partial };
        *last = Some(LastScan { ended: now, wasted_time: scanned.wasted_time(took) });

        // If a partial scan could enqueue less than half of its rows, the leading rows are mostly
        // for queues without space. Only a full scan gets past them.
        self.is_full_requested |= scanned.stopped_early && scanned.enqueued < scanned.examined / 2;
        if scanned.incomplete {
            self.due_at(plus(now, MAX_RESCAN_DELAY));
        }
    }

    /// Records a scan that failed after `took`, and requests another.
    pub fn end_failed(&mut self, scan: Scan, now: Timestamp, took: Duration) {
        let last = Some(LastScan { ended: now, wasted_time: took });
        self.last_partial = last;
        self.last_full = last;
        self.request(scan.hurry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp { seconds: 1_000_000, nanoseconds: 0 };
    const FULL: Scan = Scan { full: true, hurry: false };
    const PARTIAL: Scan = Scan { full: false, hurry: false };

    fn after(millis: u64) -> Timestamp {
        plus(NOW, Duration::from_millis(millis))
    }

    #[test]
    fn scan_backoff_counts_only_unproductive_rows() {
        let begins = |examined, enqueued| {
            let mut scans = Scans::default();
            scans.request(true);
            assert_eq!(scans.begin(NOW), Some(Scan { full: true, hurry: true }));
            assert_eq!(scans.begin(after(60_000)), None, "no scan is requested");

            let scanned = ScanResult { examined, enqueued, incomplete: true, stopped_early: false };
            scans.end(FULL, NOW, Duration::from_secs(1), &scanned);
            [19, 20, 1001, 4999, 5001, 9999, 10_001].map(|millis| {
                scans.request(false);
                scans.begin(after(millis)).is_some()
            })
        };
        assert_eq!(begins(8192, 8192), [false, true, true, true, true, true, true]);
        assert_eq!(begins(1000, 900), [false, false, true, true, true, true, true]);
        assert_eq!(begins(1000, 500), [false, false, false, false, true, true, true]);
        assert_eq!(begins(1000, 0), [false, false, false, false, false, false, true]);
        assert_eq!(begins(0, 0), [false, true, true, true, true, true, true]);
    }

    #[test]
    fn empty_queue_refills_during_scan_backoff() {
        let mut scans = Scans::default();
        scans.request(false);
        assert_eq!(scans.begin(NOW), Some(FULL));

        // A million rows, of which few were enqueued.
        let scanned = ScanResult {
            examined: 1_000_000,
            enqueued: 8192,
            incomplete: true,
            stopped_early: false,
        };
        scans.end(FULL, NOW, Duration::from_mins(1), &scanned);
        assert_eq!(scans.begin(after(500_000)), None, "the skipped rows are not due yet");
        scans.request_partial();
        assert!(scans.is_wanted());
        assert_eq!(scans.begin(after(500_000)), Some(PARTIAL));
        assert!(!scans.is_wanted());
        assert_eq!(scans.begin(after(500_000)), None);

        // The scan hit rows for full queues; only a full scan reaches the later ones.
        let scanned =
            ScanResult { examined: 1000, enqueued: 400, incomplete: true, stopped_early: true };
        scans.end(PARTIAL, after(500_000), Duration::from_millis(10), &scanned);
        scans.request_partial();
        assert_eq!(scans.begin(after(500_059)), None);
        assert_eq!(scans.begin(after(500_061)), Some(PARTIAL));
        assert_eq!(scans.begin(after(599_000)), Some(FULL));
    }

    #[test]
    fn backoff_expires_and_failures_are_retried() {
        let mut scans = Scans::default();
        scans.due_at(after(5000));
        scans.due_at(after(3000));
        assert_eq!(scans.begin(after(2999)), None);
        assert_eq!(scans.begin(after(3000)), Some(FULL));
        scans.end_failed(Scan { full: true, hurry: true }, after(3000), Duration::from_secs(1));
        assert_eq!(scans.begin(after(12_999)), None);
        assert_eq!(scans.begin(after(13_000)), Some(Scan { full: true, hurry: true }));

        // Skipped rows may have unknown retry times.
        let scanned =
            ScanResult { examined: 9, enqueued: 9, incomplete: true, stopped_early: false };
        scans.end(FULL, after(13_000), Duration::ZERO, &scanned);
        assert_eq!(scans.begin(after(22_999)), None);
        assert_eq!(scans.begin(after(23_000)), Some(FULL));

        // A clock that was set back does not delay a scan.
        scans.end_failed(FULL, after(90_000), Duration::from_hours(1));
        assert_eq!(scans.begin(after(23_000)), Some(FULL));
    }
}
