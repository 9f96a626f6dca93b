//! The clock by which restore points age. It runs only while the volume is open, so neither a
//! machine that is switched off nor a wrong date makes points expire early.

use std::time::Instant;

/// Counts the seconds for which the volume has been open, over all sessions.
#[derive(Debug, Clone, Copy)]
pub struct MountedClock {
    /// The reading of the clock at the instant `since`.
    base_s: u64,
    since: Instant,
}

impl Default for MountedClock {
    fn default() -> Self {
        Self::starting_at(0)
    }
}

impl MountedClock {
    /// Returns a running clock that reads `base_s` seconds now.
    pub fn starting_at(base_s: u64) -> Self {
        Self { base_s, since: Instant::now() }
    }

    /// Returns the current reading of the clock.
    pub fn seconds(self) -> u64 {
        self.base_s.saturating_add(self.since.elapsed().as_secs())
    }
}
