//! The injectable clock.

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
