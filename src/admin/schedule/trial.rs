//! Tries a new schedule, so that a mistake shows at once and not at its first run.
//!
//! The trial does all that a run needs, short of moving data: it reads the keys, opens the target
//! with them and writes to it. A backup schedule sets up a new target, as the last step. A removable
//! disk that is away cannot be tried.

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::create::is_backup_of;
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::backup::patterns::read_pattern_file;
use cairnfs_archive::backup::repository::{Access, Repository};
use cairnfs_archive::backup::schedule::{InvalidKey, ScheduleSpec, ScheduleTask};
use cairnfs_base::types::FileKind;
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_volume::Volume;
use cairnfs_volume::config::{BackupTargets, Settings};
use cairnfs_volume::lookup::resolve;

use super::removable::is_away;
use crate::backup::locks::test_lock;
use crate::backup::log::BackupLog;
use crate::backup::target::{
    Job, check_plaintext, credentials_of, has_had_backups, is_established, missing_target,
};

/// Returns the schedules that make backups to `target`.
fn backup_schedules<'s>(
    settings: &'s Settings,
    target: &'s Location,
) -> impl Iterator<Item = &'s ScheduleSpec> {
    settings.schedules.iter().filter(|spec| {
        spec.task == ScheduleTask::Backup
            && spec.location().is_ok_and(|own| own.is_same_target(target))
    })
}

/// Checks the directory and the exclude file of a backup schedule.
fn check_source(volume: &Volume, spec: &ScheduleSpec) -> Result<()> {
    let (ino, path) =
        resolve(volume, spec.source_path().as_bytes()).map_err(|error| error.after("path"))?;
    if volume.namespace.inode(ino)?.kind != FileKind::Directory {
        return Err(InvalidKey::new("path", format!("{path} is not a directory")).into());
    }

    if let Some(file) = &spec.exclude_file {
        read_pattern_file(file.as_ref())?;
    }
    Ok(())
}

/// Checks that the target of a backup schedule may get plaintext, unless the schedule has keys.
fn check_encryption(volume: &Volume, spec: &ScheduleSpec, settings: &Settings) -> Result<()> {
    let target = spec.planned_target()?;
    // The disk of a target that is in use may be away now. Each run checks again.
    let is_in_use = backup_schedules(settings, &target.location)
        .any(|other| !other.has_keys() && is_away(volume, other));
    let checked =
        if is_in_use { target.refuse_publishing() } else { check_plaintext(volume, &target) };
    checked.map_err(|error| error.after("target"))
}

/// Opens or sets up the target of a backup schedule, and writes to it.
fn try_backup(
    volume: &Volume,
    spec: &ScheduleSpec,
    settings: &Settings,
    location: &Location,
) -> Result<Repository> {
    let log = BackupLog::of(&volume.dir);
    if !Repository::exists(location)? {
        log.refuse_missing_disk(location)?;
        if is_established(settings, spec) || has_had_backups(volume, settings, location) {
            return Err(missing_target(location));
        }
    }

    let target = Repository::open(location, &credentials_of(spec)?, Access::Write)?;
    target.test_writing()?;
    log.note_target(location);
    Ok(target)
}

/// Opens the target of a verification or a drill, and checks that a drill will find a backup.
fn try_reading(
    job: &Job<'_>,
    spec: &ScheduleSpec,
    settings: &Settings,
    location: &Location,
) -> Result<Repository> {
    let target = job.open(location, &credentials_of(spec)?)?;
    if spec.task != ScheduleTask::Drill {
        return Ok(target);
    }

    let scratch = spec.scratch.as_ref().map_or_else(std::env::temp_dir, Into::into);
    job.refuse_in_mount(&scratch)?;
    tempfile::tempfile_in(&scratch).map_err(BackupError::at(&scratch))?;

    let path = spec.source_path();
    let is_drilled = |other: &str| spec.path.is_none() || other == path;
    let is_planned =
        backup_schedules(settings, location).any(|other| is_drilled(&other.source_path()));
    let mut manifests = target.heads()?.into_iter().filter_map(|head| head.manifest.ok());
    let volume = job.volume.identity.id;
    if is_planned || manifests.any(|own| is_backup_of(&own.id, volume) && is_drilled(&own.path)) {
        return Ok(target);
    }
    Err(usage(format!("{location} has no backup of this volume's {path}"))
        .with_hint("make a backup, or add its schedule first"))
}

/// Fails if `spec` could not run. Returns its target, unless it has none or that is away.
pub(super) fn try_schedule(
    job: &Job<'_>,
    spec: &ScheduleSpec,
    settings: &Settings,
) -> Result<Option<Repository>> {
    let volume = job.volume;
    let Ok(location) = spec.location() else { return Ok(None) };
    let about_target = |error: Error| error.after("target");
    job.refuse_own_directory(&location).map_err(about_target)?;

    if spec.task == ScheduleTask::Backup {
        check_encryption(volume, spec, settings)?;
        check_source(volume, spec)?;
    }
    test_lock(&location).map_err(about_target)?;

    // A target is removable for all its schedules if it is so for one.
    let mut same_target =
        settings.schedules.iter().filter(|other| other.location() == spec.location());
    let is_absent = is_away(volume, spec) || same_target.any(|other| is_away(volume, other));
    if is_absent {
        credentials_of(spec)?.check_for_new_target()?;
        let is_encrypted =
            BackupTargets::of(settings).at(&location).is_some_and(|known| known.encrypted);
        if is_encrypted && !spec.has_keys() && !spec.accepts_plaintext() {
            return Err(about_target(usage(format!("{location} is encrypted")).with_hint(
                "pass --passphrase-file FILE or --identity FILE to `cairn schedule add`",
            )));
        }
        return Ok(None);
    }

    let opened = match spec.task {
        ScheduleTask::Backup => try_backup(volume, spec, settings, &location),
        _ => try_reading(job, spec, settings, &location),
    };
    opened.map(Some).map_err(about_target)
}
