//! The in-flight limit, polling and failure summary of operations on many pins.

use std::time::Duration;

use crate::protocol::failure::{ErrorCode, Failure};
use crate::volume::Volume;

/// Contents that are in hand at a time.
pub(crate) const MAX_IN_FLIGHT: usize = 256;

/// Between two looks at what is in hand.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Failures that a message names.
const MAX_LISTED_FAILURES: usize = 4;

/// What could not be done, with the first few by name.
#[derive(Default)]
pub(crate) struct Failures {
    pub count: u64,
    named: Vec<String>,
}

impl Failures {
    pub fn add(&mut self, what: &str, why: &str) {
        self.count += 1;
        if self.named.len() < MAX_LISTED_FAILURES {
            self.named.push(if why.is_empty() { what.into() } else { format!("{what} ({why})") });
        }
    }

    pub fn text(&self) -> String {
        let more = self.count.saturating_sub(self.named.len() as u64);
        let more = if more > 0 { format!("; and {more} more") } else { String::new() };
        self.named.join("; ") + &more
    }
}

pub(crate) fn sleep_unless_closing(volume: &Volume) -> Result<(), Failure> {
    if volume.shutdown.wait(POLL_INTERVAL) {
        return Err(Failure::new(ErrorCode::Busy, "the volume is being unmounted"));
    }
    Ok(())
}
