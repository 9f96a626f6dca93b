//! `cairn backend replace`, `cairn backend rebalance` and `cairn migrate`.
//!
//! A migration job is a metadata row that the replication state machine executes. This module
//! starts, monitors and stops jobs.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::membership;
use crate::metadata::{EventKind, MoveKind, MoveRecord};
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::replication::machine::MoveReport;
use crate::runtime::failpoint;
use crate::types::{BackendId, ByteSize};
use crate::volume::lookup::{known_backend, resolve};
use crate::volume::workers::migration::{MigrationWorker, STEP_INTERVAL, job_name};
use crate::volume::{Volume, record_event};
/// The wait fails after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The flags shared by the migration commands.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MigrationOptions {
    pub wait: bool,
    pub dry_run: bool,
    pub stop: bool,
}

/// Returns the active jobs for `cairn status`.
pub(crate) fn moves_json(volume: &Volume) -> Value {
    let moves = volume.replicator.machine().moves();
    moves.iter().map(|(_, record, report)| move_json(record, report)).collect()
}

fn move_json(record: &MoveRecord, report: &MoveReport) -> Value {
    json!({
        "what": job_name(record), "kind": record.kind, "from": record.from, "to": record.to,
        "below": record.below, "since": humantime::format_rfc3339_seconds(record.since.to_system()).to_string(),
        "moved": record.contents, "moved_bytes": record.bytes,
        "left": report.contents, "left_bytes": report.bytes,
        "stays": report.stays, "waits": report.waits,
    })
}

/// Implements `cairn migrate FROM TO`.
pub(crate) fn migrate(
    volume: &Volume,
    (from, to): (&str, &str),
    path: Option<&[u8]>,
    options: MigrationOptions,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let from = known_backend(volume, from)?;
    let to = known_backend(volume, to)?;
    if from == to {
        return Err(Failure::new(ErrorCode::Usage, "FROM and TO are one backend"));
    }
    let below = path.map(|path| resolve(volume, path)).transpose()?.map(|(ino, _)| ino);
    let wish = MoveRecord {
        kind: MoveKind::Migrate,
        from: Some(from),
        to: Some(to),
        below,
        since: volume.clock.now(),
        contents: 0,
        bytes: 0,
    };
    execute(volume, wish, options, progress)
}

/// Implements `cairn backend rebalance`.
pub(crate) fn rebalance(
    volume: &Volume,
    options: MigrationOptions,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let wish = MoveRecord {
        kind: MoveKind::Rebalance,
        from: None,
        to: None,
        below: None,
        since: volume.clock.now(),
        contents: 0,
        bytes: 0,
    };
    volume.replicator.look_at_space();
    let places = volume.replicator.machine().places();
    let blind = places.all.iter().filter(|place| place.available && place.room.is_none());
    let blind: Vec<&BackendId> = blind.map(|place| &place.id).filter(|id| !id.is_local()).collect();
    let mut answer = execute(volume, wish, options, progress)?;
    answer["room_not_known"] = json!(blind);
    Ok(answer)
}

/// Implements `cairn backend replace OLD NEW_URL`.
pub(crate) fn replace(
    volume: &Volume,
    (old, url): (&str, Option<&str>),
    mountpoint: Option<&Path>,
    options: MigrationOptions,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let old = known_backend(volume, old)?;
    let known = volume.replicator.machine().moves();
    let under_way = known.into_iter().find(|(_, record, _)| {
        record.kind == MoveKind::Replace && record.from.as_ref() == Some(&old)
    });
    let wish = match (under_way, url) {
        (Some((_, record, _)), _) => record,
        (None, _) if options.stop => {
            let text = format!("`{old}` is not being replaced");
            return Err(Failure::new(ErrorCode::NotFound, text));
        }
        (None, None) => {
            let text = "name the URL of the backend that takes its place";
            return Err(Failure::new(ErrorCode::Usage, text));
        }
        (None, Some(url)) => {
            refuse_overlapping_job(volume, &[&old])?;
            let new = membership::add_or_known(volume, url, mountpoint)?;
            if new == old {
                return Err(Failure::new(ErrorCode::Usage, "OLD and NEW are one place"));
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
    execute(volume, wish, options, progress)
}

/// Fails if another job involves these backends. Two such jobs could move replicas back and forth.
fn refuse_overlapping_job(volume: &Volume, ids: &[&BackendId]) -> Result<(), Failure> {
    let moves = volume.replicator.machine().moves();
    let other = moves.iter().find(|(_, record, _)| {
        let involved =
            |id: &&BackendId| record.from.as_ref() == Some(*id) || record.to.as_ref() == Some(*id);
        ids.is_empty() || record.kind == MoveKind::Rebalance || ids.iter().any(involved)
    });
    other.map_or(Ok(()), |(_, record, _)| {
        let text = format!(
            "`{}` is under way: wait for its end (`cairn status`), or end it with --stop",
            job_name(record)
        );
        Err(Failure::new(ErrorCode::Busy, text))
    })
}

fn is_same_job(a: &MoveRecord, b: &MoveRecord) -> bool {
    (a.kind, &a.from, &a.to, a.below) == (b.kind, &b.from, &b.to, b.below)
}

fn execute(
    volume: &Volume,
    wish: MoveRecord,
    options: MigrationOptions,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let machine = volume.replicator.machine();
    if options.dry_run {
        let report = machine.survey_move(&wish).map_err(failed)?;
        let mut answer = move_json(&wish, &report);
        answer["dry_run"] = true.into();
        return Ok(answer);
    }
    let known = machine.moves().into_iter().find(|(_, record, _)| is_same_job(record, &wish));
    if options.stop {
        let Some((number, record, report)) = known else {
            let text = format!("there is no `{}` under way", job_name(&wish));
            return Err(Failure::new(ErrorCode::NotFound, text));
        };
        volume.replicator.end_move(number, &record).map_err(failed)?;
        record_event(volume, EventKind::MoveFinished, &job_name(&record), "ended by hand");
        let mut answer = move_json(&record, &report);
        answer["stopped"] = true.into();
        return Ok(answer);
    }
    let number = if let Some((number, ..)) = known {
        number
    } else {
        if wish.kind != MoveKind::Replace {
            let ids: Vec<&BackendId> = wish.from.iter().chain(&wish.to).collect();
            refuse_overlapping_job(volume, &ids)?;
        }
        let number = volume.replicator.begin_move(&wish).map_err(failed)?;
        record_event(volume, EventKind::MoveStarted, &job_name(&wish), "");
        failpoint::reach("daemon.move.begun");
        number
    };
    if options.wait {
        return wait_until_moved(volume, number, &wish, progress);
    }
    let report = match (wish.kind, &wish.from) {
        (MoveKind::Replace, Some(from)) => {
            let held = volume.namespace.stats().backends;
            let (contents, bytes) = held.get(from).copied().unwrap_or_default();
            MoveReport { contents, bytes, ..MoveReport::default() }
        }
        _ => machine.survey_move(&wish).map_err(failed)?,
    };
    Ok(move_json(&wish, &report))
}

fn wait_until_moved(
    volume: &Volume,
    number: u32,
    wish: &MoveRecord,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    // A daemon has a migration thread. An offline command must run the steps itself.
    let own = (!volume.is_served()).then(|| MigrationWorker::new(volume));
    let (mut last, mut moved, mut most) = (None, Instant::now(), 0);
    let mut known = (wish.clone(), MoveReport::default());
    loop {
        if let Some(mover) = &own {
            mover.step()?;
        }
        let moves = volume.replicator.machine().moves();
        let Some((_, record, report)) = moves.into_iter().find(|(n, ..)| *n == number) else {
            let (record, report) = volume.replicator.machine().ended_move(number).unwrap_or(known);
            let mut answer = move_json(&record, &report);
            (answer["done"], answer["left"], answer["left_bytes"]) =
                (true.into(), 0.into(), 0.into());
            return Ok(answer);
        };
        let bytes = volume.replicator.progress().bytes_sent;
        most = most.max(report.contents);
        let eta = volume.replicator.pace().map_or_else(String::new, |(rate, left)| {
            format!(", {}/s, {} left", ByteSize(rate), humantime::format_duration(left))
        });
        let done = if record.kind == MoveKind::Replace {
            most.saturating_sub(report.contents)
        } else {
            record.contents
        };
        let what = format!("contents moved ({}){eta}", job_name(&record));
        progress(ProgressReport { what, done, total: Some(most.max(done)) });
        let state = Some((record.clone(), report.clone(), bytes));
        if state != last {
            (last, moved) = (state, Instant::now());
        }
        known = (record, report);
        if moved.elapsed() >= STALL_TIMEOUT || volume.shutdown.wait(STEP_INTERVAL) {
            let why: Vec<String> =
                known.1.waits.iter().map(|(why, n)| format!("{n} wait: {why}")).collect();
            let rows = volume.namespace.queue_page(None, 64).map_err(failed)?;
            let row = rows.into_iter().map(|(_, row)| row.last_error).find(|e| !e.is_empty());
            let text = format!(
                "`{}` does not get on ({}); it goes on by itself, --stop ends it",
                job_name(&known.0),
                why.into_iter().chain(row).collect::<Vec<_>>().join("; ")
            );
            return Err(Failure::new(ErrorCode::Degraded, text));
        }
    }
}
