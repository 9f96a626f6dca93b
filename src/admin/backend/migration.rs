//! `cairn backend replace`, `cairn backend rebalance` and `cairn migrate`.
//!
//! Each of these commands creates a *job* that moves replicas between backends. A job is stored in
//! the metadata as a [`MoveRecord`], so it survives a restart, and the replicator executes it in
//! the background. This module starts, monitors and stops jobs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, not_found, usage};
use cairnfs_base::types::{BackendId, ByteSize, Ino, Suggestion, counted};
use cairnfs_metadata::{EventKind, MoveKind, MoveRecord};
use cairnfs_replication::Evacuation;
use cairnfs_replication::machine::{MoveReport, plain_reason};
use cairnfs_volume::lookup::{known_backend, resolve};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::backend::migration::{
    Migrate, MigrationReport, Rebalance, RebalanceReport, ReplaceBackend,
};
use cairnfs_volume::protocol::operations::status::report::Move;
use cairnfs_volume::protocol::progress_label::pace_suffix;
use cairnfs_volume::workers::migration::{MigrationWorker, STEP_INTERVAL, job_name};
use cairnfs_volume::{Volume, record_event};

use super::membership;
use super::succession::{Handover, take_place_in_rules};
use crate::backup::interruption::Interruption;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<Migrate>(), register::<Rebalance>(), register::<ReplaceBackend>()];

/// The wait fails after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of rows of the replication queue that are searched for the cause of a stall.
const MAX_SEARCHED_QUEUE_ROWS: usize = 64;

/// The flags shared by the migration commands.
#[derive(Debug, Clone, Copy)]
struct MigrationOptions {
    wait: bool,
    dry_run: bool,
    stop: bool,
}

/// A job that the replicator is executing.
struct ActiveJob {
    /// The number by which the replicator identifies the job.
    number: u32,
    /// The job's definition, and what it has moved so far.
    record: MoveRecord,
    /// What it still has to move.
    report: MoveReport,
}

fn active_jobs(volume: &Volume) -> impl Iterator<Item = ActiveJob> + use<> {
    let moves = volume.replicator.machine().moves();
    moves.into_iter().map(|(number, record, report)| ActiveJob { number, record, report })
}

/// Returns the record of a job that starts now, and names no backend or path yet.
fn new_job(volume: &Volume, kind: MoveKind) -> MoveRecord {
    let since = volume.clock.now();
    MoveRecord { kind, from: None, to: None, below: None, since, contents: 0, bytes: 0 }
}

/// Returns the active jobs for `cairn status`.
pub(crate) fn active_moves(volume: &Volume) -> Vec<Move> {
    active_jobs(volume).map(|job| describe_job(&job.record, &job.report)).collect()
}

/// Returns the next step for an unreachable backend that is being replaced, and so need not return.
pub(crate) fn replacement_advice(volume: &Volume, id: &str) -> Option<String> {
    let replaces_it = |record: &MoveRecord| {
        record.kind == MoveKind::Replace
            && record.from.as_ref().is_some_and(|old| old.as_str() == id)
    };
    let new = active_jobs(volume).map(|job| job.record).find(replaces_it)?.to?;
    let wait = Suggestion::cairn("backend replace").arg(id).words("--wait").on(&volume.dir);
    Some(format!("wait until \"{new}\" has replaced \"{id}\"; {wait} follows the progress"))
}

fn describe_job(record: &MoveRecord, report: &MoveReport) -> Move {
    let kind = match record.kind {
        MoveKind::Replace => "replace",
        MoveKind::Migrate => "migrate",
        MoveKind::Rebalance => "rebalance",
    };

    let by_reason = |counts: &BTreeMap<&str, u64>| {
        counts.iter().map(|(reason, count)| ((*reason).to_owned(), *count)).collect()
    };
    Move {
        what: job_name(record),
        kind: kind.to_owned(),
        from: record.from.as_ref().map(|id| id.as_str().to_owned()),
        to: record.to.as_ref().map(|id| id.as_str().to_owned()),
        below: record.below.map(|Ino(number)| number),
        since: humantime::format_rfc3339_seconds(record.since.to_system()).to_string(),
        moved: record.contents,
        moved_bytes: record.bytes,
        left: report.contents,
        left_bytes: report.bytes,
        stays: by_reason(&report.stays),
        waits: by_reason(&report.waits),
    }
}

impl Operation for Migrate {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<MigrationReport> {
        let options = MigrationOptions { wait: self.wait, dry_run: self.dry_run, stop: self.stop };
        let from = known_backend(volume, &self.from)?;
        let to = known_backend(volume, &self.to)?;
        if from == to {
            return Err(usage("FROM and TO are the same backend"));
        }

        let below = match self.path {
            Some(path) => {
                let (ino, _) = resolve(volume, &path)?;
                Some(ino)
            }
            None => None,
        };
        let job = MoveRecord {
            from: Some(from),
            to: Some(to),
            below,
            ..new_job(volume, MoveKind::Migrate)
        };
        run_job_command(volume, job, options, client, progress)
    }
}

impl Operation for Rebalance {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<RebalanceReport> {
        let options = MigrationOptions { wait: self.wait, dry_run: self.dry_run, stop: self.stop };
        let job = new_job(volume, MoveKind::Rebalance);

        volume.replicator.refresh_space_usage();
        let locations = volume.replicator.machine().locations();
        let unknown_free_space = locations
            .all
            .iter()
            .filter(|location| {
                location.available && location.room.is_none() && !location.id.is_local()
            })
            .map(|location| location.id.clone())
            .collect();

        let migration = run_job_command(volume, job, options, client, progress)?;
        Ok(RebalanceReport { migration, room_not_known: unknown_free_space })
    }
}

impl Operation for ReplaceBackend {
    fn run(
        self,
        Context { volume, mountpoint, client, progress, .. }: Context<'_>,
    ) -> Result<MigrationReport> {
        let options = MigrationOptions { wait: self.wait, dry_run: false, stop: self.stop };
        let old = known_backend(volume, &self.old)?;
        let running = active_jobs(volume)
            .map(|job| job.record)
            .find(|record| record.kind == MoveKind::Replace && record.from.as_ref() == Some(&old));
        let job = match (running, self.url.as_deref()) {
            (Some(record), _) => record,
            (None, _) if options.stop => {
                return Err(not_found(format!("`{old}` is not being replaced")));
            }
            (None, None) => {
                return Err(usage(format!(
                    "`{old}` is not being replaced; give the URL of the replacement backend"
                )));
            }
            (None, Some(url)) => {
                let new = add_replacement(volume, &old, url, &self.dropped, mountpoint)?;
                MoveRecord { from: Some(old), to: Some(new), ..new_job(volume, MoveKind::Replace) }
            }
        };

        // Restore points may need earlier versions of files that only the old backend has. If it is
        // unreachable, they cannot be moved, and the report says so.
        let from = job.from.clone();
        let is_reachable = from.as_ref().is_some_and(|id| volume.registry.get(id).is_some());
        let exclusive_versions = Evacuation::new(&volume.replicator).only_at(from.as_slice());
        let exclusive_versions = exclusive_versions?.versions;
        let report = run_job_command(volume, job, options, client, progress)?;
        let unreachable_versions = (exclusive_versions > 0 && !is_reachable && !options.stop)
            .then_some(exclusive_versions);
        Ok(MigrationReport { unreachable_versions, ..report })
    }
}

/// Adds the backend at `url` as the successor of `old`, unless the volume has it, and returns its
/// id. `dropped` lists the settings of `old` that it is not to have.
fn add_replacement(
    volume: &Volume,
    old: &BackendId,
    url: &str,
    dropped: &[String],
    mountpoint: Option<&Path>,
) -> Result<BackendId> {
    ensure_no_overlapping_job(volume, &[old])?;
    let removed =
        |id: &BackendId| not_found(format!("backend `{id}` was removed by another request"));
    let handover =
        Handover { old: volume.registry.spec_of(old).ok_or_else(|| removed(old))?, dropped };
    handover.check_labels(volume, url)?;

    let disk = super::rotation::prepare_new_disk(volume, url, Some(old))?;
    let url = &handover.successor_url(disk.as_ref().map_or(url, |disk| &disk.url))?;
    super::encryption::check_replacement(volume, old, url)?;

    let new = membership::find_or_add_successor(volume, url, old, mountpoint)?;
    if new == *old {
        return Err(usage("OLD and NEW are the same backend"));
    }

    // A new backend has had both before its first upload, but one that the volume knew has not.
    take_place_in_rules(volume, old, &new)?;
    let inherited =
        handover.inheritance(&volume.registry.spec_of(&new).ok_or_else(|| removed(&new))?);
    if !inherited.is_empty() {
        membership::change_settings(volume, new.clone(), inherited, mountpoint)?;
    }
    failpoint::reach("daemon.replace.added");
    Ok(new)
}

/// Fails if another job involves these backends. Two such jobs could move replicas back and forth.
/// An empty `ids` stands for all backends, as in a rebalance.
fn ensure_no_overlapping_job(volume: &Volume, ids: &[&BackendId]) -> Result<()> {
    for ActiveJob { record, .. } in active_jobs(volume) {
        let is_involved =
            |id: &&BackendId| record.from.as_ref() == Some(*id) || record.to.as_ref() == Some(*id);
        if ids.is_empty() || record.kind == MoveKind::Rebalance || ids.iter().any(is_involved) {
            return Err(busy(format!(
                "`{}` is in progress; wait for it to finish (see `cairn status`), or cancel it \
                 with --stop",
                job_name(&record)
            )));
        }
    }
    Ok(())
}

fn has_same_route(a: &MoveRecord, b: &MoveRecord) -> bool {
    a.kind == b.kind && a.from == b.from && a.to == b.to
}

/// Previews, stops or starts a job, as `options` say. If the same job is already running, it is
/// continued instead of being started again.
fn run_job_command(
    volume: &Volume,
    job: MoveRecord,
    options: MigrationOptions,
    client_pid: i32,
    progress: Progress<'_>,
) -> Result<MigrationReport> {
    let machine = volume.replicator.machine();
    if options.dry_run {
        let report = machine.survey_move(&job)?;
        return Ok(MigrationReport { dry_run: true, ..describe_job(&job, &report).into() });
    }

    // Jobs do not overlap, so the backends alone identify the one to stop.
    let is_any_path = options.stop && job.below.is_none();
    let running = active_jobs(volume).find(|ActiveJob { record, .. }| {
        has_same_route(record, &job) && (is_any_path || record.below == job.below)
    });
    if options.stop {
        let Some(ActiveJob { number, record, report }) = running else {
            return Err(not_found(format!("no `{}` is in progress", job_name(&job))));
        };
        volume.replicator.end_move(number, &record)?;
        record_event(volume, EventKind::MoveFinished, &job_name(&record), "stopped manually");
        return Ok(MigrationReport { stopped: true, ..describe_job(&record, &report).into() });
    }

    let number = if let Some(running) = running {
        running.number
    } else {
        // For a replacement, `add_replacement` has checked this before it added the new backend.
        if job.kind != MoveKind::Replace {
            let ids: Vec<&BackendId> = job.from.iter().chain(&job.to).collect();
            ensure_no_overlapping_job(volume, &ids)?;
        }
        let number = volume.replicator.begin_move(&job)?;
        record_event(volume, EventKind::MoveStarted, &job_name(&job), "");
        failpoint::reach("daemon.move.begun");
        number
    };
    if options.wait {
        return wait_until_moved(volume, number, &job, client_pid, progress);
    }

    // A replacement moves everything off the old backend, so that backend's totals are what is
    // left. Other jobs need a scan to find out.
    let report = match (job.kind, &job.from) {
        (MoveKind::Replace, Some(from)) => {
            let totals_by_backend = volume.namespace.stats().backends;
            let (contents, bytes) = totals_by_backend.get(from).copied().unwrap_or_default();
            MoveReport { contents, bytes, ..MoveReport::default() }
        }
        _ => machine.survey_move(&job)?,
    };
    Ok(describe_job(&job, &report).into())
}

/// The state of a job at one poll. A job whose state stays the same has stalled.
#[derive(PartialEq)]
struct JobObservation {
    record: MoveRecord,
    report: MoveReport,
    bytes_sent: u64,
}

/// Describes the job `number`, which has ended. If the replicator no longer remembers it, the
/// `last` observation is used, or else the `job` as it was started.
fn final_report(
    volume: &Volume,
    number: u32,
    job: &MoveRecord,
    last: Option<JobObservation>,
) -> MigrationReport {
    let (record, report) = match (volume.replicator.machine().ended_move(number), last) {
        (Some(ended), _) => ended,
        (None, Some(last)) => (last.record, last.report),
        (None, None) => (job.clone(), MoveReport::default()),
    };
    let finished = Move { left: 0, left_bytes: 0, ..describe_job(&record, &report) };
    MigrationReport { done: true, ..finished.into() }
}

/// Fails if a job that has ended left replicas that it was asked to move.
fn require_all_moved(report: MigrationReport) -> Result<MigrationReport> {
    let job = &report.job;
    if job.stays.is_empty() {
        return Ok(report);
    }

    let describe = |(reason, count): (&String, &u64)| {
        format!(
            "{} in place: {}",
            counted(*count, "copy stays", "copies stay"),
            plain_reason(reason)
        )
    };
    let reasons: Vec<String> = job.stays.iter().map(describe).collect();
    let moved = counted(job.moved, "copy", "copies");
    let text = format!("`{}` has moved {moved}, but {}", job.what, reasons.join("; "));
    Err(Error::new(ErrorCode::Degraded, text))
}

/// Polls until the job has ended. Fails if it stalls or the wait is interrupted.
fn wait_until_moved(
    volume: &Volume,
    number: u32,
    job: &MoveRecord,
    client_pid: i32,
    progress: Progress<'_>,
) -> Result<MigrationReport> {
    // A daemon has a migration thread. An offline command must run the steps itself.
    let offline_worker = (!volume.is_served()).then(|| MigrationWorker::new(volume));
    let mut last: Option<JobObservation> = None;
    let mut progressed_at = Instant::now();
    let mut most_remaining = 0;

    loop {
        volume.replicator.flush_batches();
        if let Some(worker) = &offline_worker {
            worker.step()?;
        }

        let active = active_jobs(volume).find(|active| active.number == number);
        let Some(ActiveJob { record, report, .. }) = active else {
            return require_all_moved(final_report(volume, number, job, last));
        };

        let bytes_sent = volume.replicator.progress().bytes_sent;
        most_remaining = most_remaining.max(report.contents);
        let done = record.contents;
        let pace = pace_suffix(volume.replicator.pace());
        let total =
            if record.kind == MoveKind::Replace { done + report.contents } else { most_remaining };
        let what =
            format!("copies moved ({}), {}{pace}", job_name(&record), ByteSize(record.bytes));
        progress(ProgressReport { what, done, total: Some(total.max(done)) });

        // A replacement is `finished` only right after each count, which is no sign of progress.
        let remaining = MoveReport { finished: false, ..report.clone() };
        let current = JobObservation { record: record.clone(), report: remaining, bytes_sent };
        if last.as_ref() != Some(&current) {
            last = Some(current);
            progressed_at = Instant::now();
        }
        Interruption::of_client(volume, client_pid).check("the wait")?;
        if progressed_at.elapsed() >= STALL_TIMEOUT || volume.shutdown.wait(STEP_INTERVAL) {
            let text = format!(
                "`{}` has stalled ({}); it continues in the background, or cancel it with --stop",
                job_name(&record),
                stall_reasons(volume, job, &report)?.join("; ")
            );
            return Err(Error::new(ErrorCode::Degraded, text));
        }
    }
}

/// Lists what a job is waiting for.
fn stall_reasons(volume: &Volume, job: &MoveRecord, report: &MoveReport) -> Result<Vec<String>> {
    let mut reasons = Vec::new();
    for (reason, count) in &report.waits {
        let files = counted(*count, "file is", "files are");
        reasons.push(format!("{files} waiting: {}", plain_reason(reason)));
    }

    if job.kind == MoveKind::Replace {
        let left = Evacuation::new(&volume.replicator).only_at(job.from.as_slice());
        reasons.extend(super::drain::describe_exclusive_versions(left?));
    }

    let rows = volume.namespace.queue_page(None, MAX_SEARCHED_QUEUE_ROWS)?;
    let mut errors = rows.into_iter().map(|(_, row)| row.last_error);
    reasons.extend(errors.find(|error| !error.is_empty()));

    if reasons.is_empty() {
        reasons.push(match report.contents {
            0 => "the destination does not have the latest state yet".to_owned(),
            count => format!("{} left to move", counted(count, "copy is", "copies are")),
        });
    }
    Ok(reasons)
}
