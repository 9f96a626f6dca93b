//! The in-flight limit, polling and failure summary of operations on many pins.

use std::time::Duration;

use crate::admin::error::Error;
use crate::protocol::failure::ErrorCode;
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
    pub fn add(&mut self, subject: &str, cause: &str) {
        self.count += 1;
        if self.named.len() < MAX_LISTED_FAILURES {
            self.named.push(if cause.is_empty() {
                subject.into()
            } else {
                format!("{subject} ({cause})")
            });
        }
    }

    pub fn text(&self) -> String {
        let more = self.count.saturating_sub(self.named.len() as u64);
        let more = if more > 0 { format!("; and {more} more") } else { String::new() };
        self.named.join("; ") + &more
    }
}

/// Returns whether an operation waits for its work. Without a daemon it always does, because nothing
/// would continue the work.
pub(super) fn must_wait(volume: &Volume, requested: bool) -> bool {
    requested || !volume.is_served()
}

pub(crate) fn sleep_unless_closing(volume: &Volume) -> Result<(), Error> {
    if volume.shutdown.wait(POLL_INTERVAL) {
        return Err(Error::new(ErrorCode::Busy, "the volume is being unmounted"));
    }
    Ok(())
}
