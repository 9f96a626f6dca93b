//! Renews the S3 Object Lock of backup targets. If a target's URL has `lock=`, its objects cannot
//! be deleted until their lock expires.
//!
//! Backups share objects, so the newest backup needs objects whose first lock period ended long
//! ago. Each backup therefore renews the locks of its whole target. Between backups, a mounted
//! volume renews the targets that it has used.

use std::path::Path;
use std::time::{Duration, SystemTime};

use cairnfs_archive::backup::Location;
use cairnfs_backends::{
    BackendError, BackendSpec, ObjectLock, Renewed, object_lock, with_recorded_lock,
};
use cairnfs_base::runtime::{Bridge, Next, Schedule, Worker};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{cid, hex};
use cairnfs_replication::{AlarmKind, Events};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::status::safety::LockExpiry;
use cairnfs_volume::safety::BACKUP_LOCK_ALARM;
use serde::{Deserialize, Serialize};

use super::log::BackupLog;

const RECORD_PREFIX: &str = "lock-";
const NOT_LOCKED: &str = "the target must be a writable s3:// URL with lock=";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_mins(30);

/// The URL and the last renewal of a locked target.
#[derive(Clone, Serialize, Deserialize)]
struct LockRecord {
    url: String,
    renewed: Option<Renewed>,
    /// When and why the last renewal failed.
    failure: Option<(SystemTime, String)>,
}

impl LockRecord {
    fn target(&self) -> String {
        Location::Backend(self.url.clone()).to_string()
    }

    /// Returns whether a renewal is due. A failed one is retried after [`RETRY_DELAY`].
    fn is_due(&self, now: SystemTime) -> bool {
        if let Some((failed_at, _)) = &self.failure {
            let is_recent = now.duration_since(*failed_at).is_ok_and(|age| age < RETRY_DELAY);
            return !is_recent;
        }
        self.renewed.is_none_or(|renewal| renewal.due() <= now)
    }
}

/// Parses the URL of a target. Returns `None` for a directory or an invalid URL.
fn spec_of(target: &Location) -> Option<BackendSpec> {
    let Location::Backend(url) = target else { return None };
    BackendSpec::parse(url, &[]).ok()
}

/// Returns the target's URL with its own `lock=`, or with the one that the target has recorded.
fn locked_url(target: &Location) -> Result<Option<String>> {
    let Some(spec) = spec_of(target) else { return Ok(None) };
    let locked =
        if spec.is_locked() { Some(spec) } else { with_recorded_lock(&spec).map_err(failed)? };
    Ok(locked.map(|spec| spec.url))
}

/// Opens the object lock of the target at `url`, and runs `work` on a runtime of its own.
fn with_lock<T>(
    url: &str,
    work: impl AsyncFnOnce(&dyn ObjectLock) -> Result<T, BackendError>,
) -> Result<T> {
    let lock = object_lock(&BackendSpec::parse(url, &[]).map_err(usage)?).map_err(failed)?;
    let lock = lock.ok_or_else(|| usage(NOT_LOCKED))?;
    let threads = 1;
    Bridge::start(threads)?.block_on(work(lock.as_ref())).map_err(failed)
}

/// Fails unless the store of a target with `lock=` has a lock that works.
pub(crate) fn test_lock(target: &Location) -> Result<()> {
    let Some(spec) = spec_of(target).filter(BackendSpec::is_locked) else { return Ok(()) };
    with_lock(&spec.url, async |lock| lock.test().await)
}

/// Renews the locks of a target.
pub fn renew(target: &Location) -> Result<Renewed> {
    let url = locked_url(target)?.ok_or_else(|| usage(NOT_LOCKED))?;
    with_lock(&url, async |lock| lock.renew().await)
}

/// Deletes a target's record of its last renewal, so that a URL without `lock=` no longer locks it.
/// Returns whether the target was locked.
pub fn stop(target: &Location) -> Result<bool> {
    let Some(url) = locked_url(target)? else { return Ok(false) };
    with_lock(&url, async |lock| lock.forget().await).map(|()| true)
}

/// The locked targets that a volume has made backups to. Its backup log has a record for each.
pub struct LockedTargets {
    log: BackupLog,
}

impl LockedTargets {
    pub fn of(volume: &Path) -> Self {
        Self { log: BackupLog::of(volume) }
    }

    /// Returns the record of `target` with its file name in the log.
    fn find(&self, target: &Location) -> Option<(String, LockRecord)> {
        let spec = spec_of(target)?;
        self.log.records::<LockRecord>(RECORD_PREFIX).into_iter().find(|(_, record)| {
            BackendSpec::parse(&record.url, &[])
                .is_ok_and(|recorded| recorded.is_same_backend(&spec))
        })
    }

    /// Renews a target, and stores the outcome in the record `name`.
    fn renew_and_record(&self, name: &str, mut record: LockRecord) -> Result<Renewed> {
        let existed = self.log.contains(name);
        let result = renew(&Location::Backend(record.url.clone()));
        match &result {
            Ok(renewed) => {
                record.renewed = Some(*renewed);
                record.failure = None;
            }
            Err(error) => record.failure = Some((SystemTime::now(), error.to_string())),
        }

        // The user may have stopped the renewals meanwhile. Do not bring the record back then.
        let was_removed = existed && !self.log.contains(name);
        if !was_removed {
            self.log.write_record(name, &record);
        }
        result
    }

    /// Renews a target that has `lock=`, or that had it in an earlier backup.
    pub(super) fn renew_after_backup(&self, target: &Location) -> Result<Option<Renewed>> {
        let (name, record) = match (self.find(target), locked_url(target)?) {
            (Some((name, record)), url) => {
                (name, LockRecord { url: url.unwrap_or(record.url), ..record })
            }
            (None, Some(url)) => {
                let name =
                    format!("{RECORD_PREFIX}{}.json", hex(&cid::sha256(url.as_bytes())[..16]));
                (name, LockRecord { url, renewed: None, failure: None })
            }
            (None, None) => return Ok(None),
        };
        self.renew_and_record(&name, record).map(Some)
    }

    /// Records a renewal of a known target that another process has made.
    pub fn note_renewal(&self, target: &Location, renewed: Renewed) {
        if let Some((name, record)) = self.find(target) {
            self.log.write_record(
                &name,
                &LockRecord { renewed: Some(renewed), failure: None, ..record },
            );
        }
    }

    /// Stops renewing a target. Returns whether it was known.
    pub fn forget(&self, target: &Location) -> Result<bool> {
        let Some((name, _)) = self.find(target) else { return Ok(false) };
        self.log.remove(&name).map(|()| true).map_err(failed)
    }

    /// Returns when the locks of each target expire.
    pub(crate) fn expiries(&self) -> Vec<LockExpiry> {
        let mut expiries = Vec::new();
        for (_, record) in self.log.records::<LockRecord>(RECORD_PREFIX) {
            if let Some(renewal) = record.renewed {
                expiries.push(LockExpiry::new(record.target(), renewal.until()));
            }
        }
        expiries
    }

    /// Raises an alarm for each target whose last renewal failed, and clears those of the others.
    fn update_alarms(&self, events: &Events) {
        let mut failing_subjects = Vec::new();
        for (_, record) in self.log.records::<LockRecord>(RECORD_PREFIX) {
            let Some((_, cause)) = &record.failure else { continue };
            let subject = format!("{BACKUP_LOCK_ALARM}{}", record.target());
            let detail = format!("The locks of a backup target were not renewed: {cause}");
            events.raise(AlarmKind::BelowMin, &subject, &detail);
            failing_subjects.push(subject);
        }

        for alarm in events.alarms() {
            if alarm.subject.starts_with(BACKUP_LOCK_ALARM)
                && !failing_subjects.contains(&alarm.subject)
            {
                events.clear(alarm.kind, &alarm.subject);
            }
        }
    }

    /// Starts the thread that renews the targets of a mounted volume when they are due.
    pub fn start_renewing(volume: &Volume) -> std::io::Result<()> {
        let targets = Self::of(&volume.dir);
        let events = volume.events.clone();
        let activity = volume.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
        Worker::new("cairn-locks").every(schedule, move || {
            for (name, record) in targets.log.records::<LockRecord>(RECORD_PREFIX) {
                if record.is_due(SystemTime::now())
                    && let Err(error) = targets.renew_and_record(&name, record)
                {
                    tracing::warn!(
                        %error,
                        "cannot renew the locks of a backup target; retrying later"
                    );
                }
            }
            targets.update_alarms(&events);
            Next::Continue
        })
    }
}
