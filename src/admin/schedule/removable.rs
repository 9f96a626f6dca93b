//! Finds out whether the target of a schedule is a removable disk that is away, and for how long.
//!
//! A schedule does not run while its target has `removable=1` and is away. That is a fault only
//! once it has lasted for longer than the target's `max_away`.

use std::path::Path;

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use cairnfs_backends::mount_point_of;
use cairnfs_base::types::Timestamp;
use cairnfs_base::types::error::Result;
use cairnfs_volume::Volume;

use crate::backup::log::BackupLog;

/// Directories in which an unplugged disk can leave its empty mountpoint.
const MOUNT_ROOTS: [&str; 2] = ["/mnt", "/media"];
/// A disk's presence is recorded this many times per `max_away`. A cluster's nodes exchange each
/// change of the record.
const SIGHTINGS_PER_MAX_AWAY: u32 = 100;

/// The absence of a removable target.
pub(crate) struct Absence {
    pub target: Location,
    pub since: Timestamp,
    /// It has lasted for longer than `max_away`.
    pub is_overdue: bool,
}

fn is_below_empty_mountpoint(path: &Path) -> bool {
    MOUNT_ROOTS.iter().any(|root| path.starts_with(root))
        && mount_point_of(path).is_ok_and(|mount| mount == Path::new("/"))
}

/// Returns whether the target of `spec` is removable, and its disk is not plugged in.
pub(super) fn is_away(volume: &Volume, spec: &ScheduleSpec) -> bool {
    if spec.removable().is_none() {
        return false;
    }
    let Ok(target) = spec.location() else { return false };
    let Location::Directory(path) = &target else { return false };
    if Repository::may_exist_in(path) {
        return false;
    }

    // Only a first backup starts a target, and only where a disk is.
    let has_succeeded =
        volume.schedule_log.read(spec, volume.clock.now(), |record| record.succeeded.is_some());
    spec.task != ScheduleTask::Backup
        || has_succeeded
        || !path.parent().is_some_and(Path::exists)
        || BackupLog::of(&volume.dir).refuse_missing_disk(&target).is_err()
        || is_below_empty_mountpoint(path)
}

/// Returns the absence of the target of `spec`. If its disk is plugged in, records that instead.
pub(crate) fn observe(volume: &Volume, spec: &ScheduleSpec) -> Result<Option<Absence>> {
    let Some(removable) = spec.removable() else { return Ok(None) };
    let log = &volume.schedule_log;
    let now = volume.clock.now();
    if !is_away(volume, spec) {
        // This is stored with the next run or the unmount, so that an idle disk can spin down.
        let must_save = false;
        log.update(spec, now, |record| {
            record.note_target_seen(now, removable.max_away / SIGHTINGS_PER_MAX_AWAY);
            ((), must_save)
        });
        return Ok(None);
    }

    let timing = spec.timing()?;
    let since = log.read(spec, now, |record| record.target_away_since(spec.task, timing));
    let away_s = u64::try_from(now.seconds.saturating_sub(since.seconds)).unwrap_or(0);
    let is_overdue = away_s > removable.max_away.as_secs();
    Ok(Some(Absence { target: spec.location()?, since, is_overdue }))
}
