//! Clocks that tests control, and the seeds and sizes of randomised tests.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use super::clock::Clock;
use crate::types::Timestamp;

/// A wall clock that changes only when it is set or advanced. Its monotonic time is the system's.
#[derive(Debug, Default)]
pub struct ManualClock {
    nanos: AtomicI64,
}

impl ManualClock {
    /// Creates a clock set to `start`.
    #[must_use]
    pub fn at(start: Timestamp) -> Self {
        Self { nanos: AtomicI64::new(start.as_nanos()) }
    }

    /// Sets the time, which may move backwards.
    pub fn set(&self, to: Timestamp) {
        self.nanos.store(to.as_nanos(), Ordering::SeqCst);
    }

    /// Moves the clock forward.
    pub fn advance(&self, by: Duration) {
        let nanos = i64::try_from(by.as_nanos()).unwrap_or(i64::MAX);
        self.nanos.fetch_add(nanos, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_nanos(self.nanos.load(Ordering::SeqCst))
    }
}

/// A clock for tests of timeouts. Its wall time and its monotonic time both stand still until it is
/// advanced.
pub struct PausedClock {
    start: Instant,
    elapsed: ManualClock,
}

impl Default for PausedClock {
    fn default() -> Self {
        Self { start: Instant::now(), elapsed: ManualClock::default() }
    }
}

impl PausedClock {
    pub fn advance(&self, by: Duration) {
        self.elapsed.advance(by);
    }
}

impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        self.elapsed.now()
    }

    fn instant(&self) -> Instant {
        self.start + Duration::from_nanos(self.now().as_nanos().unsigned_abs())
    }
}

/// The seed of a randomised unit test: `CAIRN_SEED`, or 1. `scripts/soak seeds` varies it.
///
/// # Panics
/// If `CAIRN_SEED` is not a number.
#[allow(clippy::expect_used, reason = "only tests call this")]
pub fn test_seed() -> u64 {
    std::env::var("CAIRN_SEED").map_or(1, |seed| seed.parse().expect("CAIRN_SEED is a number"))
}

/// The size of a unit test's input: `in_gate`, or `in_long_run` in `scripts/soak long`.
pub fn test_size<T>(in_gate: T, in_long_run: T) -> T {
    if std::env::var_os("CAIRN_LONG").is_some() { in_long_run } else { in_gate }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::runtime::{Clock, PausedClock};

    #[test]
    fn paused_clock_moves_only_when_advanced() {
        let clock = PausedClock::default();
        let start = clock.instant();
        assert_eq!(clock.instant(), start);

        clock.advance(Duration::from_secs(3));
        assert_eq!(clock.instant() - start, Duration::from_secs(3));
    }
}
