//! The interface to Object Lock, which protects objects from deletion until a date.
//!
//! Only the S3 kind implements it. The interface is built with any set of cargo features, so that
//! its callers do not depend on them.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::error::Result;

/// The settings of a backend whose kind supports `lock=`.
pub(crate) trait LockSettings {
    /// Returns the lock of a writable URL with `lock=`. Performs blocking I/O, but sends no
    /// request.
    fn object_lock(&self) -> Result<Option<Box<dyn ObjectLock>>>;

    /// Reads the record of the last lock renewal from the bucket. Returns `None` without a request
    /// if the URL has `lock=` or `as_of=`.
    fn recorded_lock(&self, deadline: Duration) -> Result<Option<Renewed>>;
}

/// Tests and renews the locks of one backend's objects.
#[async_trait]
pub trait ObjectLock: Send + Sync {
    /// Checks that the store enforces locks.
    ///
    /// # Errors
    /// `Invalid` if the store rejects a locked upload, and `Unsupported` if the lock does not hold.
    async fn test(&self) -> Result<()>;

    /// Tests the store, and renews the locks: all of them if that is due, and otherwise those of
    /// the objects that are newer than the last call.
    async fn renew(&self) -> Result<Renewed>;

    /// Deletes the record of the last renewal, so that a URL without `lock=` locks nothing.
    async fn forget(&self) -> Result<()>;
}

pub(super) fn unix_time(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// Returns the end of a lock that is set at `time`. It lasts a quarter longer than `period`, which
/// leaves time to renew it.
pub(super) fn retain_until(time: SystemTime, period: Duration) -> SystemTime {
    time + period + period / 4
}

/// The record of the last renewal, stored as JSON in the bucket. Times are Unix seconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Renewed {
    /// The start of the last renewal of all objects.
    pub(super) started: u64,
    /// The value of `lock=` at that renewal, in seconds.
    pub(super) period: u64,
    /// The start of the last renewal of the newer objects, which may have been written without
    /// `lock=`.
    #[serde(default)]
    pub(super) checked: u64,
    /// Whether `lock_mode=` was `governance` instead of `compliance`.
    #[serde(default)]
    pub(super) is_governance: bool,
}

impl Renewed {
    /// Returns the earliest time at which a lock that this renewal set can end.
    pub fn until(self) -> SystemTime {
        retain_until(unix_time(self.started), Duration::from_secs(self.period))
    }

    /// Returns the URL settings `lock` and `lock_mode` that this record was written with.
    pub fn settings(self) -> BTreeMap<String, String> {
        let mode = if self.is_governance { "governance" } else { "compliance" };
        [("lock".into(), format!("{}s", self.period)), ("lock_mode".into(), mode.into())].into()
    }

    /// Returns when all objects must be renewed again: after a sixth of the period, which leaves
    /// time for retries before the extra quarter has passed.
    pub fn due(self) -> SystemTime {
        unix_time(self.started + self.period / 6)
    }

    /// Returns whether this renewal is recent enough that `next` may skip the objects that it
    /// renewed. The periods must be equal, because otherwise objects may have been written with a
    /// shorter lock.
    pub(super) fn covers(self, next: Self) -> bool {
        self.period == next.period
            && self.started.max(self.checked) <= next.started
            && unix_time(next.started) < self.due()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_before_the_extra_quarter_has_passed() {
        let on = |day: u64, days: u64| Renewed {
            started: day * 86_400,
            period: days * 86_400,
            checked: 0,
            is_governance: false,
        };
        assert!(on(100, 30).covers(on(104, 30)) && !on(100, 30).covers(on(105, 30)));
        assert!(!on(100, 30).covers(on(100, 60)), "a longer lock applies at once");
        assert!(!on(100, 30).covers(on(100, 7)), "a shorter lock ends before the next renewal");
        assert!(!on(100, 30).covers(on(99, 30)), "a date in the future is not trusted");
        assert_eq!(on(100, 40).until(), unix_time(150 * 86_400));
    }
}
