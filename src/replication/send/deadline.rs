//! The deadline of a wait for uploads.

use std::time::{Duration, Instant};

use crate::replication::voting::state::Voting;

/// From when a deadline counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// From the start of the wait, for callers that are blocked on it, such as `fsync`.
    FromStart,
    /// From when an upload was last under way. An upload has its own timeout on silence.
    WhileUploading,
}

impl Patience {
    /// A write that the in-sync set must have cannot be left to the queue, so it waits for its uploads.
    pub(in crate::replication) fn adjusted_for(self, voting: &Voting) -> Self {
        if voting.is_enforced() { Self::WhileUploading } else { self }
    }
}

pub(crate) struct LevelDeadline {
    patience: Patience,
    timeout: Duration,
    start: Instant,
}

impl LevelDeadline {
    pub fn new(patience: Patience, timeout: Duration) -> Self {
        Self { patience, timeout, start: Instant::now() }
    }

    /// Must be called at short intervals.
    pub fn has_expired(&mut self, is_uploading: impl FnOnce() -> bool) -> bool {
        if self.patience == Patience::WhileUploading && is_uploading() {
            self.start = Instant::now();
        }
        self.start.elapsed() >= self.timeout
    }
}
