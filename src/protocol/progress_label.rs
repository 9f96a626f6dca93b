//! The forms of a progress report's label that the CLI shows in a special way.
//!
//! `ProgressReport` is public API, so adding a field would break its users. Its label, the `what`
//! field, therefore also encodes whether the operation is waiting, whether it counts bytes, and how
//! fast it is. Only this module parses a label.

use std::time::Duration;

use crate::types::ByteSize;
use crate::types::input::duration::format_duration;

const WAITING: &str = "waiting: ";
const BYTES: &str = "bytes ";
/// Stands between the rate and the time left.
const AFTER_RATE: &str = "/s, ";

/// Returns the label of an operation that cannot advance for now.
pub(crate) fn waiting_label(reason: &str) -> String {
    format!("{WAITING}{reason}")
}

/// Returns whether `label` is from [`waiting_label`].
pub(crate) fn is_waiting(label: &str) -> bool {
    label.starts_with(WAITING)
}

/// Returns the action in a label that counts bytes, such as `restored` in `bytes restored`.
pub(crate) fn action_on_bytes(label: &str) -> Option<&str> {
    label.strip_prefix(BYTES)
}

/// Formats a rate in bytes per second and the remaining time as the end of a label.
pub(crate) fn pace_suffix(pace: Option<(u64, Duration)>) -> String {
    pace.map_or_else(String::new, |(rate, left)| {
        format!(", {}{AFTER_RATE}{} left", ByteSize(rate), format_duration(left))
    })
}

/// Splits the [`pace_suffix`] off a label.
pub(crate) fn split_pace(label: &str) -> (&str, Option<&str>) {
    match label.find(AFTER_RATE).and_then(|rate| label[..rate].rfind(", ")) {
        Some(start) => (&label[..start], Some(&label[start..])),
        None => (label, None),
    }
}
