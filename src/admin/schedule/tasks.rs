//! The work of each kind of schedule: snapshots, backups, verifications and restore drills.
//!
//! A task writes its results to a [`TaskOutcome`] as it goes, so the history shows what a failed
//! run has achieved. Snapshot and backup tasks also apply their schedule's retention rules.

use std::path::PathBuf;

use cairnfs_archive::backup::create::Options;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_archive::backup::patterns::{SourcePaths, read_pattern_file};
use cairnfs_archive::backup::prune::{Pruning, ScheduleScope, prune};
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::backup::retention::Retention;
use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use cairnfs_archive::backup::{Compression, Location, check, restore};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, not_found};
use cairnfs_base::types::{counted, printable};
use cairnfs_metadata::{EventKind, PointKind, RestorePoint};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::operations::backup::{BackupRecord, CreateBackup};
use cairnfs_volume::workers::restore_points::RestorePointKeeper;
use jiff::tz::TimeZone;

use crate::backup::create::create_backup;
use crate::backup::damage::Evidence;
use crate::backup::log::BackupLog;
use crate::backup::target::{
    Job, check_plaintext, credentials_of, is_established, missing_target, settings,
};

/// The results of a task so far, which are recorded even if a later step fails.
#[derive(Default)]
pub(super) struct TaskOutcome {
    /// Whether nothing had changed, so that no new snapshot or backup was needed.
    pub is_skipped: bool,
    pub bytes: u64,
    pub written_bytes: u64,
    /// The text for the history, such as the name of the snapshot or the ID of the backup.
    pub detail: String,
    /// The ID and the fingerprint of the schedule's last backup.
    pub backup: Option<(String, String)>,
    /// Whether an earlier run has succeeded, so that the target must exist.
    pub has_target: bool,
}

/// Runs the task of a schedule, and records its results in `outcome` as it goes.
pub(super) fn perform(
    job: &mut Job<'_>,
    spec: &ScheduleSpec,
    outcome: &mut TaskOutcome,
) -> Result<()> {
    job.volume.await_replay()?;
    match spec.task {
        ScheduleTask::Snapshot => snapshot(job.volume, spec, outcome),
        ScheduleTask::Backup => backup(job, spec, outcome),
        ScheduleTask::Verify => verify(job, spec, outcome),
        ScheduleTask::Drill => drill(job, spec, outcome),
    }
}

/// Returns the restore points that a schedule has created.
fn points_of_schedule(volume: &Volume, spec: &ScheduleSpec) -> Vec<RestorePoint> {
    let points = volume.namespace.points.list();
    let is_own = |point: &&RestorePoint| point.schedule.as_ref() == Some(&spec.name);
    points.all.iter().filter(is_own).cloned().collect()
}

/// Creates a restore point, unless the volume is unchanged since the schedule's last one.
fn snapshot(volume: &Volume, spec: &ScheduleSpec, outcome: &mut TaskOutcome) -> Result<()> {
    if let Some(reason) = volume.registry.fence_reason() {
        return Err(failed(format!("this mount accepts no changes: {reason}")));
    }

    let state = volume.vfs.unchanged_point_state()?;
    let reusable_point =
        points_of_schedule(volume, spec).pop().filter(|last| Some(last.state) == state);
    outcome.is_skipped = reusable_point.is_some();
    let point = match reusable_point {
        Some(point) => point,
        None => volume
            .vfs
            .create_restore_point(PointKind::Scheduled(&spec.name))
            .map_err(|error| vfs_failure(error, "snapshot"))?,
    };
    outcome.bytes = point.bytes;
    outcome.detail = point.name();
    if !outcome.is_skipped {
        volume.events.emit(EventKind::SnapshotCreated, &outcome.detail, "/");
    }

    expire_snapshots(volume, spec)
}

/// Removes the schedule's restore points that its rules do not keep and that are not held.
fn expire_snapshots(volume: &Volume, spec: &ScheduleSpec) -> Result<()> {
    let points = points_of_schedule(volume, spec);
    let times: Vec<_> = points.iter().map(|point| point.created).collect();
    let reasons = spec.retention()?.reasons(&times, volume.clock.now(), &TimeZone::system());
    let now_s = volume.namespace.points.list().clock.seconds();
    let mut expired = Vec::new();
    for (point, reasons_to_keep) in points.iter().zip(reasons) {
        if reasons_to_keep.is_empty() && !point.is_held(now_s) {
            expired.push(point);
        }
    }
    let numbers: Vec<u64> = expired.iter().map(|point| point.number).collect();
    if volume.namespace.points.remove(&numbers)? > 0 {
        for point in expired {
            volume.events.emit(EventKind::SnapshotRemoved, &point.name(), "expired");
        }
        RestorePointKeeper::new(volume).sweep()?;
    }
    Ok(())
}

/// Fails with `code` if there are problems, and names the first. The message starts with their
/// count, the noun in the right number, and `predicate`: "3 files could not be read".
fn require_no_problems(
    problems: &Problems,
    code: ErrorCode,
    [singular, plural]: [&str; 2],
    predicate: &str,
) -> Result<()> {
    let Some(first) = problems.first.first() else { return Ok(()) };
    let count = counted(problems.count, singular, plural);
    let reason = printable(&first.reason);
    Err(Error::new(code, format!("{count} {predicate}, such as {} ({reason})", first.path)))
}

/// Fails if this machine follows the writer and its tree is out of date. A backup would otherwise
/// record an old state as the present one.
fn require_current_tree(volume: &Volume) -> Result<()> {
    if volume.follower.is_some()
        && let Err(error) = volume.catch_up()
    {
        tracing::debug!(%error, "cannot load the newest changes before a backup");
    }
    match volume.staleness() {
        Some(cause) => Err(busy(format!("this mount may lack the writer's changes: {cause}"))),
        None => Ok(()),
    }
}

/// Backs up the schedule's path unless it is unchanged, and prunes the schedule's older backups.
fn backup(job: &mut Job<'_>, spec: &ScheduleSpec, outcome: &mut TaskOutcome) -> Result<()> {
    let planned = spec.planned_target()?;
    planned.refuse_publishing()?;
    let target = planned.location.clone();
    let path = spec.source_path();
    job.refuse_own_directory(&target)?;

    // An empty mountpoint must not silently become a new target on the wrong disk.
    let is_remembered =
        || settings(job.volume).is_ok_and(|settings| is_established(&settings, spec));
    if (outcome.has_target || is_remembered()) && !Repository::exists(&target)? {
        return Err(missing_target(&target));
    }

    // Checked before the backup, whose failure is followed by a prune.
    check_plaintext(job.volume, &planned)?;
    require_current_tree(job.volume)?;
    let exclude_lines = match spec.exclude_file.as_deref() {
        Some(file) => read_pattern_file(file.as_ref())?,
        None => Vec::new(),
    };
    let mounted_source = job.mountpoint.map(|top| top.join(path.trim_start_matches('/')));
    let file_patterns = SourcePaths::exactly(mounted_source).patterns_of(exclude_lines);
    let options = Options {
        schedule: Some(spec.name.clone()),
        exclude: [file_patterns, spec.exclude.clone()].concat(),
        exclude_caches: spec.exclude_caches,
        compression: spec.compress.unwrap_or(Compression::Zstd),
        unless_same_as: outcome.backup.clone(),
        ..Options::default()
    };

    let request = CreateBackup {
        path: path.into(),
        target,
        backend: None,
        options,
        credentials: credentials_of(spec)?,
        accepts_plaintext: spec.accepts_plaintext(),
        must_exist: false,
    };
    let created = create_backup(job, &request).or_else(|error| {
        // A full target would otherwise never get the space of its expired backups.
        let has_freed_space = prune_own_backups(job, spec, &request).is_ok_and(|removed| removed);
        if has_freed_space { create_backup(job, &request) } else { Err(error) }
    })?;

    outcome.bytes = created.bytes;
    outcome.written_bytes = created.written_bytes;
    outcome.is_skipped = created.unchanged;
    outcome.detail.clone_from(&created.id);
    require_no_problems(
        &created.unreadable,
        ErrorCode::Damaged,
        ["file", "files"],
        "could not be read",
    )?;
    outcome.backup = Some((created.id, created.fingerprint));
    let pruned = prune_own_backups(job, spec, &request).map(drop);
    pruned.map_err(|error| error.after(&format!("{} exists, but pruning failed", outcome.detail)))
}

/// Applies a schedule's rules to its own backups. Returns whether any had expired.
fn prune_own_backups(
    job: &mut Job<'_>,
    spec: &ScheduleSpec,
    request: &CreateBackup,
) -> Result<bool> {
    let rules = spec.retention()?;
    if rules == Retention::default() {
        return Ok(false);
    }

    let volume_id = job.volume.identity.id.to_string();
    let path = spec.source_path();
    let settings = settings(job.volume)?;
    // Other schedules may back up the same path to the same target, so their rules are passed too.
    let mut others = Vec::new();
    for other in settings.schedules.iter().filter(|other| other.name != spec.name) {
        if other.task == ScheduleTask::Backup
            && other.source_path() == path
            && other.location().is_ok_and(|location| may_be_same_target(&location, &request.target))
        {
            others.push((other.name.as_str(), other.retention()?));
        }
    }

    let scope = ScheduleScope { name: &spec.name, source: (&volume_id, &path, None), others };
    let pruning = Pruning { rules, now: job.volume.clock.now(), schedule: Some(scope) };
    let repository = job.open(&request.target, &request.credentials)?;
    let has_pruned = job.watch(&repository, |job| {
        job.run("the prune", |progress| {
            if !pruning.has_expired(&repository)? {
                return Ok(false);
            }
            let dry_run = false;
            prune(&repository, &pruning, dry_run, progress)?;
            Ok(true)
        })
    })?;

    if has_pruned {
        job.review(&repository, Evidence::Removal);
    }
    Ok(has_pruned)
}

/// Returns whether two locations may be one target. Symbolic links are resolved, and the settings
/// of a backend are ignored.
fn may_be_same_target(first: &Location, other: &Location) -> bool {
    let canonical = |location: &Location| match location {
        Location::Directory(path) => path.canonicalize().unwrap_or_else(|_| path.clone()),
        Location::Backend(_) => PathBuf::from(location.to_string()),
    };
    canonical(first) == canonical(other)
}

fn open_target(job: &Job<'_>, spec: &ScheduleSpec) -> Result<Repository> {
    job.open(&spec.location()?, &credentials_of(spec)?)
}

/// Reads back the schedule's fraction of the target, and fails at any damage.
fn verify(job: &mut Job<'_>, spec: &ScheduleSpec, outcome: &mut TaskOutcome) -> Result<()> {
    let target = open_target(job, spec)?;
    let fraction = spec.fraction()?;
    let report =
        job.run("the verification", |progress| check::verify(&target, fraction, progress))?;
    job.review(&target, Evidence::Verified(&report));
    outcome.bytes = report.bytes_read;
    outcome.detail = format!("{} of {}", report.parts_read, counted(report.parts, "part", "parts"));

    for backup in &report.backups {
        let predicate = format!("of backup {} cannot be restored", printable(&backup.id));
        require_no_problems(&backup.affected, ErrorCode::Damaged, ["path", "paths"], &predicate)?;
        let predicate = format!("{predicate} with IPFS tools");
        require_no_problems(&backup.lost_nodes, ErrorCode::Damaged, ["path", "paths"], &predicate)?;
    }
    require_no_problems(
        &report.damaged_parts,
        ErrorCode::Damaged,
        ["part is", "parts are"],
        "damaged",
    )
}

/// Reads every file of this volume's newest backups, to show that a restore works.
fn drill(job: &mut Job<'_>, spec: &ScheduleSpec, outcome: &mut TaskOutcome) -> Result<()> {
    let target = open_target(job, spec)?;
    let volume_id = job.volume.identity.id.to_string();
    let path = spec.source_path();
    let mut manifests = job.watch(&target, |_| Ok(target.newest_of_each()?))?;
    manifests.retain(|manifest| {
        manifest.volume == volume_id && (spec.path.is_none() || manifest.path == path)
    });
    if manifests.is_empty() {
        return Err(not_found(format!("the target has no backup of this volume's {path}")));
    }

    let scratch = spec.scratch.as_ref().map_or_else(std::env::temp_dir, PathBuf::from);
    job.refuse_in_mount(&scratch)?;
    let location = spec.location()?;
    let mut ids = Vec::new();
    for (position, manifest) in manifests.iter().enumerate() {
        let drill_report = job.watch(&target, |job| {
            job.run("the drill", |progress| restore::drill(&target, manifest, &scratch, progress))
        })?;
        job.review(&target, Evidence::Restored(&drill_report));
        BackupLog::of(&job.volume.dir).note_drill(
            &location,
            &BackupRecord::of_drill(&manifests[..=position], &location, &drill_report),
        );

        ids.push(printable(&manifest.id));
        outcome.bytes += drill_report.bytes;
        outcome.detail = ids.join(", ");
        require_no_problems(
            &drill_report.damaged,
            ErrorCode::Damaged,
            ["path is", "paths are"],
            "damaged",
        )?;
        require_no_problems(
            &drill_report.failed,
            ErrorCode::Failed,
            ["path", "paths"],
            "could not be restored",
        )?;
    }

    Ok(())
}
