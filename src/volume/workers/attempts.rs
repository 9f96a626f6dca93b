//! Spaces out the attempts of a polling worker after a failure.

use std::time::{Duration, Instant};

use cairnfs_base::types::Backoff;

const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(10));

/// Runs a repeated task with exponential backoff: each failure lengthens the delay before the next
/// attempt, and a success resets it.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// `None` unless the last attempt failed.
    retry: Option<Retry>,
}

/// When the next attempt is due, and the delays that follow if it fails too.
#[derive(Debug, Clone, Copy)]
struct Retry {
    due: Instant,
    delays: Backoff,
}

impl Attempts {
    /// Calls `attempt`, unless the delay after a failure is still running. `attempt` returns
    /// whether it succeeded.
    pub fn run(&mut self, attempt: impl FnOnce() -> bool) {
        let mut delays = match self.retry {
            Some(retry) if retry.due > Instant::now() => return,
            Some(retry) => retry.delays,
            None => DELAYS,
        };

        if attempt() {
            self.retry = None;
        } else {
            let due = Instant::now() + delays.advance();
            self.retry = Some(Retry { due, delays });
        }
    }
}
