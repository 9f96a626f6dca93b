//! The deadline of a wait for uploads.
//!
//! A blocked system call stops waiting after a fixed time. Other callers may wait for as long as
//! their data is still being uploaded, however large it is. So does a system call in a cluster with
//! an *in-sync set*: the stores that must all have a write before it is acknowledged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::replication::voting::state::Voting;
use crate::runtime::Clock;

/// The moment from which a deadline counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// The deadline counts from the start of the wait. This is for blocked callers, such as
    /// `fsync`.
    FromStart,
    /// The deadline counts from when an upload was last under way. An upload that stalls has its
    /// own timeout.
    WhileUploading,
}

impl Patience {
    /// Returns `WhileUploading` if the in-sync set must have the write, because such a write cannot
    /// be left to the queue. Otherwise returns `self`.
    pub(in crate::replication) fn adjusted_for(self, voting: &Voting) -> Self {
        if voting.is_enforced() { Self::WhileUploading } else { self }
    }
}

/// Limits how long a write waits for the replicas that its consistency level requires.
pub(crate) struct LevelDeadline {
    patience: Patience,
    timeout: Duration,
    clock: Arc<dyn Clock>,
    start: Instant,
}

impl LevelDeadline {
    pub fn new(patience: Patience, timeout: Duration, clock: &Arc<dyn Clock>) -> Self {
        Self { patience, timeout, clock: Arc::clone(clock), start: clock.instant() }
    }

    /// Returns whether the wait must end. Call this at short intervals, because it only notices the
    /// uploads that are running at a call.
    pub fn has_expired(&mut self, is_uploading: impl FnOnce() -> bool) -> bool {
        if self.patience == Patience::WhileUploading && is_uploading() {
            self.start = self.clock.instant();
        }
        self.clock.instant().duration_since(self.start) >= self.timeout
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::PausedClock;

    #[test]
    fn only_a_patient_deadline_is_extended_by_an_upload() {
        let paused = Arc::new(PausedClock::new());
        let clock = Arc::clone(&paused) as Arc<dyn Clock>;
        let timeout = Duration::from_mins(1);
        let mut fixed = LevelDeadline::new(Patience::FromStart, timeout, &clock);
        let mut patient = LevelDeadline::new(Patience::WhileUploading, timeout, &clock);
        assert!(!fixed.has_expired(|| false));

        paused.advance(timeout);
        assert!(fixed.has_expired(|| true));
        assert!(!patient.has_expired(|| true));

        paused.advance(timeout);
        assert!(patient.has_expired(|| false));
    }
}
