//! The deadline of a wait for uploads, which counts from their last progress.
//!
//! A wait does not measure bytes itself. Every backend call ends once it stops making progress
//! (`runtime::progress`), so an upload that is still running is advancing, and one that has stalled
//! soon fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Clock;

/// The state of the uploads that a wait needs. That of several uploads is the greatest of theirs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UploadState {
    /// No upload is under way.
    Idle,
    /// An upload that has failed repeatedly is running again. The wait sees this attempt to its
    /// end, but its deadline does not restart, because retries may never end.
    Retrying,
    /// An upload is running, or is queued behind others that are.
    Advancing,
}

/// Ends a wait whose uploads have made no progress for some time.
pub(crate) struct LevelDeadline {
    timeout: Duration,
    clock: Arc<dyn Clock>,
    advanced_at: Instant,
}

impl LevelDeadline {
    pub fn new(timeout: Duration, clock: &Arc<dyn Clock>) -> Self {
        Self { timeout, clock: Arc::clone(clock), advanced_at: clock.instant() }
    }

    /// Returns whether the wait must end. Call this at short intervals, because it only notices the
    /// uploads that are under way at a call.
    pub fn has_expired(&mut self, uploads: UploadState) -> bool {
        let now = self.clock.instant();
        if uploads == UploadState::Advancing {
            self.advanced_at = now;
        }
        uploads == UploadState::Idle && now.duration_since(self.advanced_at) >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::PausedClock;

    use super::*;

    #[test]
    fn deadline_counts_from_the_last_progress() {
        let paused = Arc::new(PausedClock::default());
        let clock = Arc::clone(&paused) as Arc<dyn Clock>;
        let timeout = Duration::from_mins(1);
        let mut deadline = LevelDeadline::new(timeout, &clock);

        paused.advance(timeout);
        assert!(!deadline.has_expired(UploadState::Advancing));
        assert!(!deadline.has_expired(UploadState::Idle));

        paused.advance(timeout);
        assert!(!deadline.has_expired(UploadState::Retrying));
        assert!(deadline.has_expired(UploadState::Idle));
    }
}
