//! Lets concurrent callers share each write to a backend.
//!
//! A backend gets one write at a time. Callers that sync in a loop would fall into two groups: one
//! waits for the write in flight, and the other for the next, so every call takes two round trips.
//! An appender therefore waits briefly for the callers that its last write has released.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The wait ends after the duration of the last write divided by this, or after [`MAX_DELAY`].
const DELAY_DIVISOR: u32 = 3;
const MAX_DELAY: Duration = Duration::from_millis(20);

/// The number of callers that wait for each record.
#[derive(Default)]
pub(super) struct Callers(Mutex<BTreeMap<u64, usize>>);

impl Callers {
    pub fn add(&self, record: u64) -> Caller<'_> {
        *self.0.lock().entry(record).or_default() += 1;
        Caller { callers: self, record }
    }

    /// Returns the number of callers that wait for a later record than `stored`.
    pub fn beyond(&self, stored: u64) -> usize {
        self.0.lock().range(stored + 1..).map(|(_, count)| count).sum()
    }
}

/// A caller's wait for a record, which ends when this is dropped.
pub(super) struct Caller<'c> {
    callers: &'c Callers,
    record: u64,
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        let mut counts = self.callers.0.lock();
        match counts.get_mut(&self.record) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.record)),
        }
    }
}

/// An appender's wait for the callers of its next write.
#[derive(Clone, Copy)]
pub(super) struct Gathering {
    expected_callers: usize,
    deadline: Instant,
}

impl Gathering {
    /// Begins after a write that took `duration` and has ended `now`, while `callers` waited for it
    /// or for the next one. A lone caller never waits.
    pub fn after_write(callers: usize, duration: Duration, now: Instant) -> Option<Self> {
        let deadline = now + (duration / DELAY_DIVISOR).min(MAX_DELAY);
        (callers > 1).then_some(Self { expected_callers: callers, deadline })
    }

    /// Returns how much longer the next write waits, or `None` if it is due.
    pub fn remaining(self, callers: usize, now: Instant) -> Option<Duration> {
        (callers < self.expected_callers && now < self.deadline).then(|| self.deadline - now)
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::{Clock, PausedClock};

    use super::*;

    #[test]
    fn write_waits_briefly_for_the_callers_of_the_last_one() {
        let now = PausedClock::default().instant();
        let millis = Duration::from_millis;
        assert!(Gathering::after_write(1, millis(30), now).is_none());

        let gathering = Gathering::after_write(8, millis(30), now).unwrap();
        assert_eq!(gathering.remaining(7, now + millis(4)), Some(millis(6)));
        assert_eq!(gathering.remaining(8, now + millis(4)), None);
        assert_eq!(gathering.remaining(7, now + millis(10)), None);

        let after_upload = Gathering::after_write(8, Duration::from_mins(1), now).unwrap();
        assert_eq!(after_upload.remaining(1, now), Some(MAX_DELAY));
    }

    #[test]
    fn callers_count_while_they_wait_for_an_unstored_record() {
        let callers = Callers::default();
        let mut waiting = vec![callers.add(4), callers.add(5), callers.add(5)];
        assert_eq!((callers.beyond(3), callers.beyond(4), callers.beyond(5)), (3, 2, 0));

        waiting.pop();
        assert_eq!(callers.beyond(4), 1);
        waiting.clear();
        assert!(callers.0.lock().is_empty());
    }
}
