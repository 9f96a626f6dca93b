//! When the rows of the queue are looked through for what no lane has. Pure: the time is
//! given.
//!
//! A lane that runs dry is refilled at once with the riskiest that wait; that ends where it
//! brings nothing any more, so it costs the same however many rows there are. A whole look
//! finds what lies behind work that full lanes cannot take.

use std::time::Duration;

use crate::replication::machine::time::{plus, since};
use crate::types::Timestamp;

/// Between two scans at least; and ten times as long as one looked in vain.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// The pauses of rows that a scan left out are looked for after so long at the latest.
const MAX_RESCAN_DELAY: Duration = Duration::from_secs(10);

/// A scan that begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scan {
    /// Through all rows, unless the lanes are full before; else until it brings nothing.
    pub whole: bool,
    /// All pauses are over.
    pub hurry: bool,
}

/// What a scan found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scanned {
    /// Rows that were not in hand.
    pub looked: usize,
    /// Of these, those that are in a lane now.
    pub taken: usize,
    /// Rows were left out, to be found when a lane has room.
    pub incomplete: bool,
    /// It ended because it brought nothing: only a whole one tells what comes after that.
    pub cut: bool,
}

impl Scanned {
    /// Of so much time the part that brought nothing.
    fn wasted_time(&self, took: Duration) -> Duration {
        let part = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        took / part(self.looked).max(1) * part(self.looked - self.taken)
    }
}

/// When one ended, and for how long it looked in vain.
type LastScan = Option<(Timestamp, Duration)>;

fn is_pause_over(last: LastScan, now: Timestamp) -> bool {
    last.is_none_or(|(ended, wasted_time)| {
        // A clock that went back must not hold scans off.
        ended > now || since(ended, now) >= (wasted_time * 10).max(MIN_INTERVAL)
    })
}

/// Scans that are wanted, and the last ones.
#[derive(Debug, Default)]
pub(crate) struct Scans {
    wanted: bool,
    hurry: bool,
    /// A lane that left rows out has room.
    refill: bool,
    /// When the next pause of a row ends.
    next_due: Option<Timestamp>,
    last_part: LastScan,
    last_whole: LastScan,
}

impl Scans {
    /// Asks for a whole one; `hurry` ends all pauses.
    pub fn request(&mut self, hurry: bool) {
        self.wanted = true;
        self.hurry |= hurry;
    }

    /// A lane runs dry that had no room for all.
    pub fn refill(&mut self) {
        self.refill = true;
    }

    /// A row is not to be tried before `time`.
    pub fn due_at(&mut self, time: Timestamp) {
        self.next_due = Some(self.next_due.map_or(time, |due| due.min(time)));
    }

    pub fn is_wanted(&self) -> bool {
        self.wanted || self.refill
    }

    /// The one that should begin now.
    pub fn begin(&mut self, now: Timestamp) -> Option<Scan> {
        let due = self.wanted || self.next_due.is_some_and(|due| due <= now);
        let whole = due && is_pause_over(self.last_whole, now);
        if !(whole || self.refill && is_pause_over(self.last_part, now)) {
            return None;
        }
        self.refill = false;
        if whole {
            self.wanted = false;
            self.next_due = None;
        }
        Some(Scan { whole, hurry: whole && std::mem::take(&mut self.hurry) })
    }

    pub fn end(&mut self, scan: Scan, now: Timestamp, took: Duration, scanned: &Scanned) {
        let last = if scan.whole { &mut self.last_whole } else { &mut self.last_part };
        *last = Some((now, scanned.wasted_time(took)));
        // What is at the front is not what the lanes with room take.
        self.wanted |= scanned.cut && scanned.taken < scanned.looked / 2;
        if scanned.incomplete {
            self.due_at(plus(now, MAX_RESCAN_DELAY));
        }
    }

    /// One that could not go on, for so long; it is wanted again.
    pub fn failed(&mut self, scan: Scan, now: Timestamp, took: Duration) {
        (self.last_part, self.last_whole) = (Some((now, took)), Some((now, took)));
        self.request(scan.hurry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp { seconds: 1_000_000, nanoseconds: 0 };
    const WHOLE: Scan = Scan { whole: true, hurry: false };
    const PART: Scan = Scan { whole: false, hurry: false };

    fn after(millis: u64) -> Timestamp {
        plus(NOW, Duration::from_millis(millis))
    }

    #[test]
    fn a_scan_rests_for_what_it_looked_at_in_vain_and_not_for_what_it_brought() {
        let begins = |looked, taken| {
            let mut scans = Scans::default();
            scans.request(true);
            assert_eq!(scans.begin(NOW), Some(Scan { whole: true, hurry: true }));
            assert_eq!(scans.begin(after(60_000)), None, "nobody wants one");
            let scanned = Scanned { looked, taken, incomplete: true, cut: false };
            scans.end(WHOLE, NOW, Duration::from_secs(1), &scanned);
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
    fn a_lane_that_runs_dry_is_refilled_while_whole_scans_rest() {
        let mut scans = Scans::default();
        scans.request(false);
        assert_eq!(scans.begin(NOW), Some(WHOLE));
        // A million rows, of which the lanes took few.
        let scanned = Scanned { looked: 1_000_000, taken: 8192, incomplete: true, cut: false };
        scans.end(WHOLE, NOW, Duration::from_mins(1), &scanned);
        assert_eq!(scans.begin(after(500_000)), None, "what was left out is not due yet, by far");
        scans.refill();
        assert!(scans.is_wanted());
        assert_eq!(scans.begin(after(500_000)), Some(PART));
        assert!(!scans.is_wanted());
        assert_eq!(scans.begin(after(500_000)), None);
        // It met what full lanes cannot take: only a whole one tells what comes after.
        let scanned = Scanned { looked: 1000, taken: 400, incomplete: true, cut: true };
        scans.end(PART, after(500_000), Duration::from_millis(10), &scanned);
        scans.refill();
        assert_eq!(scans.begin(after(500_059)), None);
        assert_eq!(scans.begin(after(500_061)), Some(PART));
        assert_eq!(scans.begin(after(599_000)), Some(WHOLE));
    }

    #[test]
    fn pauses_end_when_they_should_and_failures_are_tried_again() {
        let mut scans = Scans::default();
        scans.due_at(after(5000));
        scans.due_at(after(3000));
        assert_eq!(scans.begin(after(2999)), None);
        assert_eq!(scans.begin(after(3000)), Some(WHOLE));
        scans.failed(Scan { whole: true, hurry: true }, after(3000), Duration::from_secs(1));
        assert_eq!(scans.begin(after(12_999)), None);
        assert_eq!(scans.begin(after(13_000)), Some(Scan { whole: true, hurry: true }));
        // Rows that were left out may have pauses that nobody saw.
        let scanned = Scanned { looked: 9, taken: 9, incomplete: true, cut: false };
        scans.end(WHOLE, after(13_000), Duration::ZERO, &scanned);
        assert_eq!(scans.begin(after(22_999)), None);
        assert_eq!(scans.begin(after(23_000)), Some(WHOLE));
        // A clock that went back holds none off.
        scans.failed(WHOLE, after(90_000), Duration::from_hours(1));
        assert_eq!(scans.begin(after(23_000)), Some(WHOLE));
    }
}
