//! The forms of a progress report's label that the CLI shows in a special way.
//!
//! `ProgressReport` is public API, so adding a field would break its users. Its label, the `what`
//! field, therefore also encodes whether the operation is waiting, whether it counts bytes, and how
//! fast it is. Only this module parses a label.
//!
//! | form | example |
//! |---|---|
//! | waiting | `waiting: the daemon does not respond` |
//! | counts bytes | `bytes restored` |
//! | ends with a *pace*: the rate and the time left | `files processed, SIZE/s, DURATION left` |

use std::time::Duration;

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::input::duration::format_duration;

const WAITING_PREFIX: &str = "waiting: ";
const BYTES_PREFIX: &str = "bytes ";
/// Follows the rate, and separates it from the time left.
const RATE_SUFFIX: &str = "/s, ";

/// Returns the label of an operation that cannot advance for now.
pub fn waiting_label(reason: &str) -> String {
    format!("{WAITING_PREFIX}{reason}")
}

/// Returns whether `label` is from [`waiting_label`].
pub fn is_waiting(label: &str) -> bool {
    label.starts_with(WAITING_PREFIX)
}

/// Returns the action in a label that counts bytes, such as `restored` in `bytes restored`.
pub fn action_on_bytes(label: &str) -> Option<&str> {
    label.strip_prefix(BYTES_PREFIX)
}

/// Formats a rate in bytes per second and the remaining time as the end of a label.
pub fn pace_suffix(pace: Option<(u64, Duration)>) -> String {
    let Some((rate, time_left)) = pace else { return String::new() };
    format!(", {}{RATE_SUFFIX}{} left", ByteSize(rate), format_duration(time_left))
}

/// Splits the [`pace_suffix`] off a label.
pub fn split_pace(label: &str) -> (&str, Option<&str>) {
    let Some(rate_end) = label.find(RATE_SUFFIX) else { return (label, None) };
    let Some(pace_start) = label[..rate_end].rfind(", ") else { return (label, None) };
    (&label[..pace_start], Some(&label[pace_start..]))
}
