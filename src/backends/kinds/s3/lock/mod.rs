//! S3 Object Lock: tests that a store enforces it, and renews the locks of existing objects.
//!
//! A locked object cannot be deleted before its retention date. New checkpoints and backups keep
//! referring to old objects, so an object must stay locked for as long as it is in use. *Renewing*
//! a lock moves its retention date forward.
//!
//! The URL setting `lock=` gives the *period* for which deleted data must stay recoverable. Each
//! object is locked for a quarter longer than that, and all locks are renewed before the extra
//! quarter has passed. A record in the bucket ([`Renewed`]) says when that last happened.

mod renewal;
mod transport;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use futures_util::TryStreamExt;
use opendal::{Entry, Operator};
use uuid::Uuid;

pub(super) use self::renewal::Renewal;
pub(super) use self::transport::{Lock, LockingTransport};
use self::transport::{SCRATCH_FOLDER, request_build_error, with_stall_timeout};
use super::LOCK_PERIODS;
use crate::error::{BackendError, ErrorKind, Result};
use crate::kinds::object::error::http_status::{
    BAD_REQUEST, FORBIDDEN, METHOD_NOT_ALLOWED, NOT_FOUND, NOT_IMPLEMENTED,
};
use crate::kinds::object::error::{Failure, explain, failure_of, status_of};
use crate::kinds::object_lock::{ObjectLock, Renewed, retain_until, unix_time};

/// The object that records the last complete renewal.
const LAST_RENEWAL: &str = "tmp/lock-renewal";
/// The largest possible difference between this machine's clock and the store's. A store rejects
/// the requests of a machine whose clock is further off.
const CLOCK_SKEW: Duration = Duration::from_mins(16);
const NEEDS_LOCK: &str = "lock= needs a bucket with Object Lock enabled";
/// The maximum number of objects that are renewed concurrently.
const CONCURRENCY: usize = 8;
/// The pause before the second attempt to renew an object.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the test object is locked, in addition to [`CLOCK_SKEW`].
const TEST_LOCK_DURATION: Duration = Duration::from_mins(4);
/// The amount by which the test then extends that lock.
const TEST_LOCK_EXTENSION: Duration = Duration::from_mins(1);

fn unix_seconds_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Returns whether the listing shows that an object was last written before `time`.
fn was_written_before(entry: &Entry, time: SystemTime) -> bool {
    let written = entry.metadata().last_modified();
    written.is_some_and(|written| SystemTime::from(written.into_inner()) < time)
}

/// Returns the record of the last renewal, if the store has a plausible one.
pub(super) async fn read_record(operator: &Operator, location: &str) -> Result<Option<Renewed>> {
    use opendal::ErrorKind::{NotFound, PermissionDenied};

    let record = match with_stall_timeout(operator.read(LAST_RENEWAL)).await {
        Ok(text) => serde_json::from_slice::<Renewed>(&text.to_vec()).ok(),
        // Keys that may not list the bucket get 403 for a missing object.
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => None,
        Err(error) => return Err(explain(location, "read the state of the locks in", error)),
    };
    let is_plausible = |record: &Renewed| {
        LOCK_PERIODS.contains(&Duration::from_secs(record.period))
            && record.started <= unix_seconds_now() + CLOCK_SKEW.as_secs()
    };
    Ok(record.filter(is_plausible))
}

/// Tests and renews the locks of the objects under one prefix.
#[derive(Clone)]
pub(crate) struct BucketLock {
    transport: LockingTransport,
    operator: Operator,
    location: String,
}

impl BucketLock {
    pub(super) fn new(transport: LockingTransport, operator: Operator, location: String) -> Self {
        Self { transport, operator, location }
    }

    /// Tests the lock of the scratch object `key`. Returns a phrase that says what the store does
    /// wrong, or `None` if the lock holds.
    async fn find_defect(
        &self,
        key: &str,
        version: Option<String>,
        until: SystemTime,
    ) -> opendal::Result<Option<&'static str>> {
        let transport = &self.transport;
        let extended_until = until + TEST_LOCK_EXTENSION;
        let is_locked = transport.retention(key).await? >= Some(until);
        let version = match version {
            Some(version) if is_locked => version,
            _ => return Ok(Some("ignores the lock of an upload")),
        };

        transport.set_retention(key, extended_until).await?;
        if with_stall_timeout(self.operator.read(key)).await?.to_vec() != key.as_bytes() {
            return Ok(Some("overwrites an object when its lock is renewed"));
        }
        if transport.retention(key).await? < Some(extended_until) {
            return Ok(Some("does not extend a lock"));
        }

        match transport.delete_version(key, &version).await {
            Ok(()) => Ok(Some("deletes a locked object")),
            Err(error) if matches!(status_of(&error), Some(400..=499)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the stored record of the last renewal, unless it was made with another period.
    async fn last_renewal(&self) -> Result<Option<Renewed>> {
        let last = read_record(&self.operator, &self.location).await?;
        Ok(last.filter(|last| last.period == self.transport.lock.period.as_secs()))
    }

    /// Like [`Self::renew`], given the record of the last renewal.
    async fn renew_after(&self, last: Option<Renewed>) -> Result<Renewed> {
        self.test().await?;
        let now = unix_seconds_now();
        let period = self.transport.lock.period.as_secs();
        let mut renewal = Renewed {
            started: now,
            period,
            checked: now,
            is_governance: self.transport.lock.mode == "GOVERNANCE",
        };

        // If a full renewal is not due, renew only the objects written since the last check.
        let mut since = None;
        if let Some(last) = last.filter(|last| last.covers(renewal)) {
            renewal.started = last.started;
            since = unix_time(last.started.max(last.checked)).checked_sub(CLOCK_SKEW);
        }

        let fail = |error| explain(&self.location, "renew the locks in", error);
        let object_count = self.renew_objects(since).await.map_err(fail)?;
        if object_count == 0 {
            let text = format!(
                "{} has no objects to lock; if they were deleted, restore the data elsewhere before their locks end",
                self.location
            );
            return Err(BackendError::new(ErrorKind::NotFound, text));
        }

        let text = serde_json::to_vec(&renewal).map_err(request_build_error).map_err(fail)?;
        with_stall_timeout(self.operator.write(LAST_RENEWAL, text)).await.map_err(fail)?;
        Ok(renewal)
    }

    /// Renews the objects that were written at or after `since`, or all of them if it is `None`.
    /// Returns the number of objects outside the scratch folder, including those that were skipped.
    async fn renew_objects(&self, since: Option<SystemTime>) -> opendal::Result<u64> {
        let lister =
            with_stall_timeout(self.operator.lister_with("").recursive(true).into_future()).await?;
        let entries = futures_util::stream::try_unfold(lister, |mut lister| async move {
            let next_entry = with_stall_timeout(lister.try_next()).await?;
            Ok::<_, opendal::Error>(next_entry.map(|entry| (entry, lister)))
        });

        let count = &AtomicU64::new(0);
        let renew = |entry: Entry| async move {
            let key = entry.path();
            if key.starts_with(SCRATCH_FOLDER) || key.ends_with('/') {
                return Ok(());
            }

            count.fetch_add(1, Ordering::Relaxed);
            if since.is_some_and(|since| was_written_before(&entry, since)) {
                return Ok(());
            }

            // One transient error must not restart a renewal of many objects.
            if self.renew_object(key).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(RETRY_DELAY).await;
            self.renew_object(key).await
        };
        entries.try_for_each_concurrent(CONCURRENCY, renew).await?;
        Ok(count.load(Ordering::Relaxed))
    }

    /// Extends the lock of one object. Succeeds if the object is gone or already has a longer lock.
    async fn renew_object(&self, key: &str) -> opendal::Result<()> {
        let transport = &self.transport;
        let until = retain_until(unix_time(unix_seconds_now()), transport.lock.period);
        let Err(error) = transport.set_retention(key, until).await else { return Ok(()) };
        match status_of(&error) {
            // The object was deleted after the listing.
            Some(NOT_FOUND | METHOD_NOT_ALLOWED) => Ok(()),
            // A lock cannot be shortened, so this is the response after `lock=` was lowered.
            Some(BAD_REQUEST | FORBIDDEN)
                if transport.retention(key).await.is_ok_and(|end| end >= Some(until)) =>
            {
                Ok(())
            }
            _ => Err(error),
        }
    }
}

#[async_trait]
impl ObjectLock for BucketLock {
    /// Locks a scratch object, extends the lock, reads its date and content back, and tries to
    /// delete it. A store without Object Lock may ignore these requests, or take them for uploads.
    async fn test(&self) -> Result<()> {
        let key = format!("{SCRATCH_FOLDER}lock-test-{}", Uuid::new_v4());
        let fail = |error| explain(&self.location, "test Object Lock in", error);
        let until = unix_time(unix_seconds_now()) + CLOCK_SKEW + TEST_LOCK_DURATION;

        // The object's content is its own key, which `find_defect` expects to read back.
        let version = self.transport.put_locked(&key, &key, until).await.map_err(|error| {
            let is_rejected = status_of(&error) == Some(BAD_REQUEST);
            // `explain` gives the hint itself if the store names Object Lock.
            let has_hint = failure_of(&error).is_some_and(Failure::is_about_object_lock);
            let mut error = fail(error);
            if is_rejected && !has_hint {
                error.message = format!("{error}; {NEEDS_LOCK}");
            }
            error
        })?;

        let defect = self.find_defect(&key, version, until).await;
        if let Err(error) = with_stall_timeout(self.operator.delete(&key)).await {
            let error = explain(&self.location, "delete a test object from", error);
            tracing::warn!(%error, "a test object is left behind");
        }

        let defect = match defect {
            Ok(None) => return Ok(()),
            Ok(Some(defect)) => defect,
            Err(error)
                if matches!(
                    status_of(&error),
                    Some(BAD_REQUEST | NOT_FOUND | METHOD_NOT_ALLOWED | NOT_IMPLEMENTED)
                ) =>
            {
                "rejects requests about locks"
            }
            Err(error) => return Err(fail(error)),
        };
        let text =
            format!("{} {defect}; {NEEDS_LOCK}, so remove it or use another bucket", self.location);
        Err(BackendError::new(ErrorKind::Unsupported, text))
    }

    async fn renew(&self) -> Result<Renewed> {
        self.renew_after(self.last_renewal().await?).await
    }

    async fn forget(&self) -> Result<()> {
        let deleted = with_stall_timeout(self.operator.delete(LAST_RENEWAL)).await;
        deleted.map_err(|error| explain(&self.location, "end the renewals in", error))
    }
}
