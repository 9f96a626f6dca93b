//! The injectable clock.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Instant, SystemTime};

use crate::types::Timestamp;

/// A source of time that tests can replace.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current wall-clock time.
    fn now(&self) -> Timestamp;

    /// Returns the current monotonic time, by which timeouts and intervals are measured. Unlike
    /// [`Clock::now`], it never moves backwards. The default is the system's.
    fn instant(&self) -> Instant {
        Instant::now()
    }
}

/// The system's wall clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_system(SystemTime::now())
    }
}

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
    pub fn advance(&self, by: std::time::Duration) {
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
#[cfg(test)]
pub(crate) struct PausedClock {
    start: Instant,
    elapsed: ManualClock,
}

#[cfg(test)]
impl PausedClock {
    pub fn new() -> Self {
        Self { start: Instant::now(), elapsed: ManualClock::default() }
    }

    pub fn advance(&self, by: std::time::Duration) {
        self.elapsed.advance(by);
    }
}

#[cfg(test)]
impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        self.elapsed.now()
    }

    fn instant(&self) -> Instant {
        self.start + std::time::Duration::from_nanos(self.now().as_nanos().unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::runtime::{Clock, PausedClock};

    #[test]
    fn paused_clock_moves_only_when_advanced() {
        let clock = PausedClock::new();
        let start = clock.instant();
        assert_eq!(clock.instant(), start);

        clock.advance(Duration::from_secs(3));
        assert_eq!(clock.instant() - start, Duration::from_secs(3));
    }
}
