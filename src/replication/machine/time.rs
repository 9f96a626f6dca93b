//! Saturating arithmetic on timestamps.

use std::time::Duration;

use cairnfs_base::types::Timestamp;

/// Returns `time + by`, saturating on overflow.
pub fn plus(time: Timestamp, by: Duration) -> Timestamp {
    let by = i64::try_from(by.as_nanos()).unwrap_or(i64::MAX);
    Timestamp::from_nanos(time.as_nanos().saturating_add(by))
}

/// Returns the time from `then` to `now`, or zero if the clock was set back.
pub fn since(then: Timestamp, now: Timestamp) -> Duration {
    let nanos = now.as_nanos().saturating_sub(then.as_nanos());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

/// Returns the absolute difference between two times, which tolerates clock changes.
pub fn apart(a: Timestamp, b: Timestamp) -> Duration {
    since(a, b).max(since(b, a))
}
