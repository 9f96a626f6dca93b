//! The in-flight limit, polling, progress and failure summary of operations on many pins.
//!
//! An operation keeps up to [`MAX_IN_FLIGHT`] pins in progress and polls them. It reports through a
//! [`Meter`], and collects the pins that fail in [`Failures`], so that one failure does not stop
//! the others.

use std::time::{Duration, Instant};

use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::{ByteSize, grouped};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::pins::What;
use cairnfs_volume::protocol::progress_label::pace_suffix;

use super::select::each_pin;
use crate::backup::interruption::Interruption;

/// Maximum number of pins processed concurrently.
pub(crate) const MAX_IN_FLIGHT: usize = 256;

/// Interval between checks of the in-flight pins.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of causes in a message, and of subjects named for each.
const MAX_LISTED: usize = 3;

/// A count of failures, grouped by cause so that a message states each cause once.
#[derive(Default)]
pub(crate) struct Failures {
    pub count: u64,
    /// The first [`MAX_LISTED`] distinct causes. Failures with other causes are only counted.
    causes: Vec<Cause>,
}

/// The failures that have the same message, with the first few of their subjects.
struct Cause {
    text: String,
    count: u64,
    subjects: Vec<String>,
}

impl Failures {
    /// Counts one failure. `subject` names what failed, such as a path.
    pub fn add(&mut self, subject: &str, cause: &str) {
        self.count += 1;
        let is_listed = self.causes.iter().any(|listed_cause| listed_cause.text == cause);
        if !is_listed && self.causes.len() < MAX_LISTED {
            self.causes.push(Cause { text: cause.to_owned(), count: 0, subjects: Vec::new() });
        }

        if let Some(listed_cause) =
            self.causes.iter_mut().find(|listed_cause| listed_cause.text == cause)
        {
            listed_cause.count += 1;
            if listed_cause.subjects.len() < MAX_LISTED {
                listed_cause.subjects.push(subject.to_owned());
            }
        }
    }

    /// Returns the summary for an error message: `/a, /b (first cause); /c (second cause)`.
    pub fn text(&self) -> String {
        let describe = |cause: &Cause| {
            let subjects = abbreviated_list(&cause.subjects, cause.count);
            if cause.text.is_empty() { subjects } else { format!("{subjects} ({})", cause.text) }
        };
        let mut parts: Vec<String> = self.causes.iter().map(describe).collect();

        let listed_count: u64 = self.causes.iter().map(|cause| cause.count).sum();
        debug_assert!(listed_count <= self.count, "a cause has failures that were not counted");
        let unlisted_count = self.count - listed_count;
        if unlisted_count > 0 {
            parts.push(format!("and {} more for other reasons", grouped(unlisted_count)));
        }
        parts.join("; ")
    }
}

/// Lists the first few of `total` names: `/a, /b and 7 more`.
pub(crate) fn abbreviated_list(names: &[String], total: u64) -> String {
    match total.saturating_sub(names.len() as u64) {
        0 => names.join(", "),
        more => format!("{} and {} more", names.join(", "), grouped(more)),
    }
}

/// Measures the progress of an operation on selected pins.
pub(super) struct Meter {
    /// The start of the label in progress reports.
    label_prefix: String,
    started: Instant,
    done_pins: u64,
    done_bytes: u64,
    total_pins: u64,
    total_bytes: u64,
}

impl Meter {
    /// Starts measuring by counting the selected pins and their bytes. This also validates every
    /// selector before any work starts.
    pub fn start(volume: &Volume, selectors: &[What], label_prefix: String) -> Result<Self> {
        let mut total_pins = 0;
        let mut total_bytes = 0u64;
        each_pin(volume, selectors, &mut |_, _, record| {
            total_pins += 1;
            total_bytes = total_bytes.saturating_add(record.size);
            Ok(())
        })?;
        Ok(Self {
            label_prefix,
            started: Instant::now(),
            done_pins: 0,
            done_bytes: 0,
            total_pins,
            total_bytes,
        })
    }

    /// Counts one finished pin of `size` bytes.
    pub fn finish(&mut self, size: u64) {
        self.done_pins += 1;
        self.done_bytes = self.done_bytes.saturating_add(size);
    }

    /// Counts a pin that needed no work, and leaves its bytes out of the rate.
    pub fn skip(&mut self, size: u64) {
        self.done_pins += 1;
        self.total_bytes = self.total_bytes.saturating_sub(size);
    }

    /// Returns the progress so far, with the average rate and an estimate of the remaining time.
    pub fn report(&self) -> ProgressReport {
        let total = self.total_bytes.max(self.done_bytes);
        let millis = self.started.elapsed().as_millis().max(1);
        let bytes_per_s =
            u64::try_from(u128::from(self.done_bytes) * 1000 / millis).unwrap_or(u64::MAX);
        let seconds_left = (total - self.done_bytes).checked_div(bytes_per_s);
        let pace = seconds_left.map(|seconds| (bytes_per_s, Duration::from_secs(seconds)));
        let done = ByteSize(self.done_bytes);
        let total = ByteSize(total);
        ProgressReport {
            what: format!("{}, {done} of {total}{}", self.label_prefix, pace_suffix(pace)),
            done: self.done_pins,
            total: Some(self.total_pins.max(self.done_pins)),
        }
    }
}

/// Returns whether an operation waits for its work. Without a daemon it always does, because
/// nothing would continue the work.
pub(super) fn must_wait(volume: &Volume, requested: bool) -> bool {
    requested || !volume.is_served()
}

/// Sleeps for one poll interval. Fails once the volume is closing, or the process `client` has
/// exited.
pub(crate) fn sleep_unless_closing(volume: &Volume, client: i32) -> Result<()> {
    if volume.shutdown.wait(POLL_INTERVAL) {
        return Err(busy("the volume is being unmounted"));
    }
    let cause = Interruption::of_client(volume, client).cause()?;
    match cause {
        Some(cause) => Err(busy(cause)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_stated_once() {
        let mut failures = Failures::default();
        for n in 0..1500 {
            failures.add(&format!("/f{n}"), "s3 is unreachable");
        }

        for cause in ["b", "", "d", "e"] {
            failures.add("/g", cause);
        }

        let expected = "/f0, /f1, /f2 and 1,497 more (s3 is unreachable); /g (b); /g; and 2 more \
                        for other reasons";
        assert_eq!(failures.text(), expected);
    }
}
