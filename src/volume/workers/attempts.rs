//! Spaces out the attempts of a polling worker after a failure.

use std::time::{Duration, Instant};

use crate::types::Backoff;

const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(10));

/// After a failure: when the next attempt is due, and the delays that follow.
#[derive(Debug, Default)]
pub(super) struct Attempts(Option<(Instant, Backoff)>);

impl Attempts {
    /// Calls `attempt` if it is due. It returns whether it succeeded.
    pub fn run(&mut self, attempt: impl FnOnce() -> bool) {
        let mut delays = match self.0 {
            Some((due, _)) if due > Instant::now() => return,
            Some((_, delays)) => delays,
            None => DELAYS,
        };

        if attempt() {
            self.0 = None;
        } else {
            let due = Instant::now() + delays.advance();
            self.0 = Some((due, delays));
        }
    }
}
