//! Advances the migration jobs of `cairn migrate`, `backend replace` and `backend rebalance`.
//!
//! The replicator moves the copies, a few on each step. This worker ends a job once nothing is left
//! to move. A replaced backend is removed only after its successor also has the checkpoint and the
//! journaled writes, and the earlier versions of files have been copied off it. If it is lost,
//! those versions are abandoned.
//!
//! To *evacuate* a draining backend is to copy those earlier versions off it. A backend has a
//! *whole state* if it has all data of some restore point, so that a recovery from it could show
//! the volume exactly as it was at one moment.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Next, Schedule, Shutdown, Worker, failpoint};
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{BackendId, ByteSize, counted};
use cairnfs_metadata::{EventKind, MoveKind, MoveRecord};
use cairnfs_replication::{
    Checkpointer, Evacuation, Journal, Replicator, VersionTally, WholePoints,
};
use parking_lot::Mutex;

use crate::backend::membership::Membership;
use crate::handle::Volume;

/// Interval between migration steps.
pub const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between attempts to copy the earlier versions that are left on a draining backend.
const EVACUATION_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a step has failed.
const RETRY_DELAY: Duration = STEP_INTERVAL.saturating_mul(20);

/// The last attempt to copy the earlier versions off a backend.
#[derive(Clone, Copy)]
struct LastEvacuation {
    attempted_at: Instant,
    /// The versions that still only that backend has.
    remaining: VersionTally,
}

/// Runs migration jobs while the volume is open.
pub struct MigrationWorker {
    membership: Membership,
    replicator: Arc<Replicator>,
    checkpointer: Arc<Checkpointer>,
    journal: Arc<Journal>,
    whole_points: Arc<WholePoints>,
    shutdown: Shutdown,
    /// The last evacuation of each draining backend that no present file needs any more.
    evacuations: Mutex<HashMap<BackendId, LastEvacuation>>,
}

impl MigrationWorker {
    pub fn new(volume: &Volume) -> Self {
        Self {
            membership: Membership::new(volume),
            replicator: Arc::clone(&volume.replicator),
            checkpointer: Arc::clone(&volume.checkpointer),
            journal: Arc::clone(volume.vfs.journal()),
            whole_points: Arc::clone(&volume.whole_points),
            shutdown: volume.shutdown.clone(),
            evacuations: Mutex::default(),
        }
    }

    /// Starts the migration thread of a daemon.
    pub fn start(self) -> std::io::Result<()> {
        let activity = self.replicator.registry().activity().clone();
        let schedule = Schedule::new(STEP_INTERVAL, self.shutdown.clone(), activity.clone());
        Worker::new("cairn-move").every(schedule, move || {
            let stepped = if self.replicator.machine().moves().is_empty() {
                self.evacuate_drained()
            } else {
                activity.note();
                self.step()
            };
            if let Err(failure) = stepped {
                tracing::warn!(error = %failure, "migration step failed; retrying");
                return Next::Backoff(RETRY_DELAY);
            }
            Next::Continue
        })
    }

    /// Copies the earlier versions off `from`, unless that was just tried. Returns those that only
    /// it has.
    fn evacuate(&self, from: &BackendId, successor: Option<&BackendId>) -> Result<VersionTally> {
        let last = self.evacuations.lock().get(from).copied();
        if let Some(last) = last
            && (last.remaining.versions == 0 || last.attempted_at.elapsed() < EVACUATION_INTERVAL)
        {
            return Ok(last.remaining);
        }

        let remaining = Evacuation::new(&self.replicator).run(from, successor)?;
        self.evacuations
            .lock()
            .insert(from.clone(), LastEvacuation { attempted_at: Instant::now(), remaining });
        Ok(remaining)
    }

    /// Completes the drains that have moved the replicas of all present files.
    fn evacuate_drained(&self) -> Result<()> {
        let locations = self.replicator.machine().locations();
        let mut drained: Vec<_> = locations.all.iter().filter(|backend| backend.draining).collect();
        if !drained.is_empty() {
            let totals = self.membership.namespace.stats().backends;
            drained
                .retain(|backend| totals.get(&backend.id).is_none_or(|(copies, _)| *copies == 0));
        }

        self.evacuations.lock().retain(|id, _| drained.iter().any(|backend| backend.id == *id));
        for backend in drained {
            self.evacuate(&backend.id, None)?;
        }
        Ok(())
    }

    /// Returns whether a new backend has the checkpoint and the journaled writes, which may be on
    /// no other backend than the one that it replaces.
    ///
    /// If it lacks journaled writes, this asks for them to be turned into blocks and writes a
    /// checkpoint, so that a later call can succeed.
    fn has_every_write(&self, id: &BackendId) -> Result<bool> {
        if !self.checkpointer.is_complete_at(id) {
            return Ok(false);
        }
        if self.journal.is_complete_at(id) {
            return Ok(true);
        }

        self.journal.request_sealing();
        self.checkpointer.write_local()?;
        Ok(false)
    }

    /// Returns whether `from` must stay because it has a whole state, while its successor `to` has
    /// none yet, still lacks data, and can be expected to catch up.
    fn awaits_whole_successor(&self, from: &BackendId, to: &BackendId) -> bool {
        let namespace = &self.membership.namespace;
        let locations = self.replicator.machine().locations();
        let points = namespace.points.list();
        let has_lost_files = namespace.holdings.coverage().files(|holders| holders.all_bad) > 0;
        let may_catch_up = namespace.stats().queued > 0 && !has_lost_files;

        let is_whole = |id| !points.whole_on(id).is_empty();
        is_whole(from)
            && !is_whole(to)
            && locations.get(from).is_some_and(|backend| backend.readable)
            && locations.gets_every_file(to, &self.replicator.policies().base())
            && may_catch_up
            && !self.whole_points.has_caught_up(to)
    }

    /// Returns whether the replaced backend `from` is no longer needed. `remaining` counts the
    /// earlier versions that only it has, which are given up if it is lost.
    fn can_remove(
        &self,
        from: &BackendId,
        to: &BackendId,
        remaining: VersionTally,
    ) -> Result<bool> {
        let locations = self.replicator.machine().locations();
        let is_lost = locations.get(from).is_none_or(|backend| backend.given_up);
        if remaining.versions > 0 && !is_lost {
            return Ok(false);
        }
        Ok(!self.awaits_whole_successor(from, to) && self.has_every_write(to)?)
    }

    /// Advances every job by one step and finalizes the completed ones.
    pub fn step(&self) -> Result<()> {
        for (number, record, report) in self.replicator.move_some()? {
            if !report.finished {
                continue;
            }

            let not_moved: u64 = report.stays.values().sum();
            let mut detail = match record.kind {
                MoveKind::Replace => "no file depends on the old backend any more".to_owned(),
                _ => format!("{} files, {}", record.contents, ByteSize(record.bytes)),
            };
            if not_moved > 0 {
                detail = format!("{detail}; {not_moved} not moved");
            }

            if matches!(record.kind, MoveKind::Replace)
                && let Some(from) = &record.from
                && let Some(to) = &record.to
            {
                let remaining = self.evacuate(from, Some(to))?;
                if !self.can_remove(from, to, remaining)? {
                    continue;
                }
                if remaining.versions > 0 {
                    let versions =
                        counted(remaining.versions, "earlier version", "earlier versions");
                    detail = format!("the restore points lose {versions} that only {from} had");
                }

                failpoint::reach("daemon.replace.emptied");
                self.membership.forget(from)?;
                failpoint::reach("daemon.replace.forgotten");
                self.replicator.machine().end_move(number)?;
            } else {
                self.replicator.end_move(number, &record)?;
            }

            self.membership.namespace.engine().persist()?;
            self.membership.events.emit(EventKind::MoveFinished, &job_name(&record), &detail);
            self.membership.events.flush();
            self.replicator.replan()?;
        }

        Ok(())
    }
}

/// Returns a job's description, used as the subject of its events.
pub fn job_name(record: &MoveRecord) -> String {
    let id = |id: &Option<BackendId>| id.as_ref().map_or_else(String::new, BackendId::to_string);
    match record.kind {
        MoveKind::Rebalance => "rebalance".into(),
        MoveKind::Replace => format!("replace {} {}", id(&record.from), id(&record.to)),
        MoveKind::Migrate => format!("migrate {} {}", id(&record.from), id(&record.to)),
    }
}
