//! Brings forward the periodic work of a volume whose mounts are too short to reach it.

use std::time::Duration;

/// Work is overdue after this long, and after two of its intervals.
const OVERDUE_AFTER: Duration = Duration::from_hours(7 * 24);
const OVERDUE_DELAY: Duration = Duration::from_secs(30);

/// Returns how long after a mount the work starts, if it last ran `since` ago.
pub(super) fn first_delay(since: Duration, interval: Duration, usual: Duration) -> Duration {
    let is_overdue = since >= OVERDUE_AFTER.max(interval.saturating_mul(2));
    if is_overdue { usual.min(OVERDUE_DELAY) } else { usual }
}
