//! `cairn backend replace`, `cairn backend rebalance` and `cairn migrate`.
//!
//! A migration job is a metadata row that the replication state machine executes. This module
//! starts, monitors and stops jobs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::membership;
use crate::admin::backup::interruption::Interruption;
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::metadata::{EventKind, MoveKind, MoveRecord};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::backend::migration::{
    Migrate, MigrationReport, Rebalance, RebalanceReport, ReplaceBackend,
};
use crate::protocol::operations::status::report::Move;
use crate::protocol::progress_label::pace_suffix;
use crate::replication::Evacuation;
use crate::replication::machine::{MoveReport, plain_reason};
use crate::runtime::failpoint;
use crate::types::error::{Error, ErrorCode, Result, busy, failed, not_found, usage};
use crate::types::{BackendId, ByteSize, counted};
use crate::volume::lookup::{known_backend, resolve};
use crate::volume::workers::migration::{MigrationWorker, STEP_INTERVAL, job_name};
use crate::volume::{Volume, record_event};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<Migrate>(), register::<Rebalance>(), register::<ReplaceBackend>()];

/// The wait fails after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The flags shared by the migration commands.
#[derive(Debug, Clone, Copy)]
struct MigrationOptions {
    wait: bool,
    dry_run: bool,
    stop: bool,
}

/// Returns the active jobs for `cairn status`.
pub(crate) fn active_moves(volume: &Volume) -> Vec<Move> {
    let moves = volume.replicator.machine().moves();
    moves.iter().map(|(_, record, report)| describe(record, report)).collect()
}

fn describe(record: &MoveRecord, report: &MoveReport) -> Move {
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
        below: record.below.map(|ino| ino.0),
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

        let below = self.path.map(|path| resolve(volume, &path)).transpose()?.map(|(ino, _)| ino);
        let job = MoveRecord {
            kind: MoveKind::Migrate,
            from: Some(from),
            to: Some(to),
            below,
            since: volume.clock.now(),
            contents: 0,
            bytes: 0,
        };
        execute(volume, job, options, client, progress)
    }
}

impl Operation for Rebalance {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<RebalanceReport> {
        let options = MigrationOptions { wait: self.wait, dry_run: self.dry_run, stop: self.stop };
        let job = MoveRecord {
            kind: MoveKind::Rebalance,
            from: None,
            to: None,
            below: None,
            since: volume.clock.now(),
            contents: 0,
            bytes: 0,
        };

        volume.replicator.look_at_space();
        let locations = volume.replicator.machine().locations();
        let unknown_free_space = locations
            .all
            .iter()
            .filter(|location| {
                location.available && location.room.is_none() && !location.id.is_local()
            })
            .map(|location| location.id.clone())
            .collect();

        let migration = execute(volume, job, options, client, progress)?;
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
        let known = volume.replicator.machine().moves();
        let running = known.into_iter().find(|(_, record, _)| {
            record.kind == MoveKind::Replace && record.from.as_ref() == Some(&old)
        });
        let job = match (running, self.url.as_deref()) {
            (Some((_, record, _)), _) => record,
            (None, _) if options.stop => {
                return Err(not_found(format!("`{old}` is not being replaced")));
            }
            (None, None) => {
                return Err(usage(format!(
                    "`{old}` is not being replaced; give the URL of the replacement backend"
                )));
            }
            (None, Some(url)) => {
                refuse_overlapping_job(volume, &[&old])?;
                let disk = super::rotation::prepare(volume, url, Some(&old))?;
                let url = disk.as_ref().map_or(url, |disk| &disk.url);
                super::encryption::check_replacement(volume, &old, url)?;
                let new = membership::add_or_known(volume, url, &old, mountpoint)?;
                if new == old {
                    return Err(usage("OLD and NEW are the same backend"));
                }
                failpoint::reach("daemon.replace.added");

                MoveRecord {
                    kind: MoveKind::Replace,
                    from: Some(old),
                    to: Some(new),
                    below: None,
                    since: volume.clock.now(),
                    contents: 0,
                    bytes: 0,
                }
            }
        };

        let from = job.from.clone();
        let is_reachable = from.as_ref().is_some_and(|id| volume.registry.get(id).is_some());
        let at_stake = Evacuation::new(&volume.replicator).only_at(from.as_slice());
        let at_stake = at_stake.map_err(failed)?.versions;
        let report = execute(volume, job, options, client, progress)?;
        let unreachable_versions =
            (at_stake > 0 && !is_reachable && !options.stop).then_some(at_stake);
        Ok(MigrationReport { unreachable_versions, ..report })
    }
}

/// Fails if another job involves these backends. Two such jobs could move replicas back and forth.
fn refuse_overlapping_job(volume: &Volume, ids: &[&BackendId]) -> Result<()> {
    let moves = volume.replicator.machine().moves();
    let other = moves.iter().find(|(_, record, _)| {
        let involved =
            |id: &&BackendId| record.from.as_ref() == Some(*id) || record.to.as_ref() == Some(*id);
        ids.is_empty() || record.kind == MoveKind::Rebalance || ids.iter().any(involved)
    });

    let Some((_, record, _)) = other else { return Ok(()) };
    Err(busy(format!(
        "`{}` is in progress; wait for it to finish (see `cairn status`), or cancel it with --stop",
        job_name(record)
    )))
}

fn is_same_job(a: &MoveRecord, b: &MoveRecord) -> bool {
    (a.kind, &a.from, &a.to, a.below) == (b.kind, &b.from, &b.to, b.below)
}

/// Previews, stops or starts a job, as `options` say. If the same job is already running, it is
/// continued instead of being started again.
fn execute(
    volume: &Volume,
    job: MoveRecord,
    options: MigrationOptions,
    client: i32,
    progress: Progress<'_>,
) -> Result<MigrationReport> {
    let machine = volume.replicator.machine();
    if options.dry_run {
        let report = machine.survey_move(&job).map_err(failed)?;
        return Ok(MigrationReport { dry_run: true, ..describe(&job, &report).into() });
    }

    let known = machine.moves().into_iter().find(|(_, record, _)| is_same_job(record, &job));
    if options.stop {
        let Some((number, record, report)) = known else {
            return Err(not_found(format!("no `{}` is in progress", job_name(&job))));
        };
        volume.replicator.end_move(number, &record).map_err(failed)?;
        record_event(volume, EventKind::MoveFinished, &job_name(&record), "stopped manually");
        return Ok(MigrationReport { stopped: true, ..describe(&record, &report).into() });
    }

    let number = if let Some((number, ..)) = known {
        number
    } else {
        if job.kind != MoveKind::Replace {
            let ids: Vec<&BackendId> = job.from.iter().chain(&job.to).collect();
            refuse_overlapping_job(volume, &ids)?;
        }
        let number = volume.replicator.begin_move(&job).map_err(failed)?;
        record_event(volume, EventKind::MoveStarted, &job_name(&job), "");
        failpoint::reach("daemon.move.begun");
        number
    };
    if options.wait {
        return wait_until_moved(volume, number, &job, client, progress);
    }

    let report = match (job.kind, &job.from) {
        (MoveKind::Replace, Some(from)) => {
            let held = volume.namespace.stats().backends;
            let (contents, bytes) = held.get(from).copied().unwrap_or_default();
            MoveReport { contents, bytes, ..MoveReport::default() }
        }
        _ => machine.survey_move(&job).map_err(failed)?,
    };
    Ok(describe(&job, &report).into())
}

fn wait_until_moved(
    volume: &Volume,
    number: u32,
    job: &MoveRecord,
    client: i32,
    progress: Progress<'_>,
) -> Result<MigrationReport> {
    // A daemon has a migration thread. An offline command must run the steps itself.
    let offline_worker = (!volume.is_served()).then(|| MigrationWorker::new(volume));
    let mut last = None;
    let mut progressed_at = Instant::now();
    let mut most_remaining = 0;
    let mut known = (job.clone(), MoveReport::default());
    loop {
        volume.replicator.flush_batches();
        if let Some(worker) = &offline_worker {
            worker.step()?;
        }

        let moves = volume.replicator.machine().moves();
        let Some((_, record, report)) = moves.into_iter().find(|(n, ..)| *n == number) else {
            let (record, report) = volume.replicator.machine().ended_move(number).unwrap_or(known);
            let finished = Move { left: 0, left_bytes: 0, ..describe(&record, &report) };
            return Ok(MigrationReport { done: true, ..finished.into() });
        };

        let bytes = volume.replicator.progress().bytes_sent;
        most_remaining = most_remaining.max(report.contents);
        let done = record.contents;
        let pace = pace_suffix(volume.replicator.pace());
        let total =
            if record.kind == MoveKind::Replace { done + report.contents } else { most_remaining };
        let what =
            format!("copies moved ({}), {}{pace}", job_name(&record), ByteSize(record.bytes));
        progress(ProgressReport { what, done, total: Some(total.max(done)) });

        let state = Some((record.clone(), report.clone(), bytes));
        if state != last {
            last = state;
            progressed_at = Instant::now();
        }

        known = (record, report);
        Interruption::of_client(volume, client).check("the wait")?;
        if progressed_at.elapsed() >= STALL_TIMEOUT || volume.shutdown.wait(STEP_INTERVAL) {
            let (record, report) = &known;
            let text = format!(
                "`{}` has stalled ({}); it continues in the background, or cancel it with --stop",
                job_name(record),
                stall_reasons(volume, job, report)?.join("; ")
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
        reasons.extend(super::drain::describe_versions(left.map_err(failed)?));
    }

    let rows = volume.namespace.queue_page(None, 64).map_err(failed)?;
    let mut errors = rows.into_iter().map(|(_, row)| row.last_error);
    reasons.extend(errors.find(|error| !error.is_empty()));
    Ok(reasons)
}
