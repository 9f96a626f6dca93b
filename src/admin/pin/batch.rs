//! The in-flight limit, polling and failure summary of operations on many pins.

use std::time::Duration;

use crate::protocol::failure::{ErrorCode, Failure};
use crate::volume::Volume;

/// Maximum number of pins processed concurrently.
pub(crate) const MAX_IN_FLIGHT: usize = 256;

/// Interval between checks of the in-flight pins.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of failures named in a message.
const MAX_LISTED_FAILURES: usize = 4;

/// A count of failures, with descriptions of the first few.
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
