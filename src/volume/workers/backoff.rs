//! Spaces out the attempts of a polling worker after a failure.

use std::time::{Duration, Instant};

const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_mins(10);

/// The time of the last failure, and a delay that doubles with each.
#[derive(Debug, Default)]
pub(super) struct Backoff(Option<(Instant, Duration)>);

impl Backoff {
    /// Calls `attempt` if it is due. It returns whether it succeeded.
    pub fn run(&mut self, attempt: impl FnOnce() -> bool) {
        if self.0.is_some_and(|(failed, delay)| failed.elapsed() < delay) {
            return;
        }
        let delay = self.0.map_or(FIRST_DELAY, |(_, delay)| (delay * 2).min(MAX_DELAY));
        self.0 = (!attempt()).then(|| (Instant::now(), delay));
    }
}
