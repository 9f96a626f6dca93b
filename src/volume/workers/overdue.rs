//! Starts overdue periodic work soon after a mount.
//!
//! Such work usually waits for some time after mounting. On a volume that is only ever mounted
//! briefly, it would otherwise never run.

use std::time::Duration;

/// Work is overdue once both this time and two of its intervals have passed since it last ran.
const OVERDUE_AFTER: Duration = Duration::from_hours(7 * 24);
/// The longest time that overdue work waits after a mount.
const OVERDUE_DELAY: Duration = Duration::from_secs(30);

/// Returns how long after a mount the work starts, if it last ran `since` ago and should run every
/// `interval`. That is the `usual` delay, unless the work is overdue.
pub(super) fn first_delay(since: Duration, interval: Duration, usual: Duration) -> Duration {
    let is_overdue = since >= OVERDUE_AFTER.max(interval.saturating_mul(2));
    if is_overdue { usual.min(OVERDUE_DELAY) } else { usual }
}
