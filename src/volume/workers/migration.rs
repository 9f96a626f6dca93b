//! Advances the migration jobs of `cairn migrate`, `backend replace` and `backend rebalance`.

use std::sync::Arc;
use std::time::Duration;

use crate::metadata::{EventKind, MoveKind, MoveRecord};
use crate::replication::{Checkpointer, Journal, Replicator};
use crate::runtime::{Next, Schedule, Shutdown, Worker, failpoint};
use crate::types::error::{Result, failed};
use crate::types::{BackendId, ByteSize};
use crate::volume::backend::membership::Membership;
use crate::volume::handle::Volume;

/// Interval between migration steps.
pub(crate) const STEP_INTERVAL: Duration = Duration::from_millis(250);

/// Runs migration jobs while the volume is open.
pub(crate) struct MigrationWorker {
    membership: Membership,
    replicator: Arc<Replicator>,
    checkpointer: Arc<Checkpointer>,
    journal: Arc<Journal>,
    shutdown: Shutdown,
}

impl MigrationWorker {
    pub fn new(volume: &Volume) -> Self {
        Self {
            membership: Membership::new(volume),
            replicator: Arc::clone(&volume.replicator),
            checkpointer: Arc::clone(&volume.checkpointer),
            journal: Arc::clone(volume.vfs.journal()),
            shutdown: volume.shutdown.clone(),
        }
    }

    /// Starts the migration thread of a daemon.
    pub fn start(self) -> std::io::Result<()> {
        let activity = self.replicator.registry().activity().clone();
        let schedule = Schedule::new(STEP_INTERVAL, self.shutdown.clone(), activity.clone());
        Worker::new("cairn-move").every(schedule, move || {
            if self.replicator.machine().moves().is_empty() {
                return Next::Continue;
            }
            activity.note();
            if let Err(failure) = self.step() {
                tracing::warn!(error = %failure, "migration step failed; retrying");
                return Next::Backoff(STEP_INTERVAL * 20);
            }
            Next::Continue
        })
    }

    /// Returns whether a new backend has the checkpoint and the journaled writes, which may be on no
    /// other backend than the one that it replaces.
    fn has_every_write(&self, id: &BackendId) -> Result<bool> {
        if !self.checkpointer.is_complete_at(id) {
            return Ok(false);
        }
        if self.journal.is_complete_at(id) {
            return Ok(true);
        }

        self.journal.request_sealing();
        self.checkpointer.write_local().map_err(failed)?;
        Ok(false)
    }

    /// Advances every job by one step and finalizes the completed ones.
    pub(crate) fn step(&self) -> Result<()> {
        for (number, record, report) in self.replicator.move_some().map_err(failed)? {
            if !report.finished {
                continue;
            }
            let stays: u64 = report.stays.values().sum();
            let mut detail = match record.kind {
                MoveKind::Replace => "no data remains on the old backend".to_owned(),
                _ => format!("{} files, {}", record.contents, ByteSize(record.bytes)),
            };
            if stays > 0 {
                detail = format!("{detail}; {stays} not moved");
            }
            if let (MoveKind::Replace, Some(from), Some(to)) =
                (record.kind, &record.from, &record.to)
            {
                if !self.has_every_write(to)? {
                    continue;
                }
                failpoint::reach("daemon.replace.emptied");
                self.membership.forget(from)?;
                failpoint::reach("daemon.replace.forgotten");
                self.replicator.machine().end_move(number).map_err(failed)?;
            } else {
                self.replicator.end_move(number, &record).map_err(failed)?;
            }
            self.membership.namespace.engine().persist().map_err(failed)?;
            self.membership.events.emit(EventKind::MoveFinished, &job_name(&record), &detail);
            self.membership.events.flush();
            self.replicator.replan().map_err(failed)?;
        }
        Ok(())
    }
}

/// Returns a job's description, used as the subject of its events.
pub(crate) fn job_name(record: &MoveRecord) -> String {
    let id = |id: &Option<BackendId>| id.as_ref().map_or_else(String::new, BackendId::to_string);
    match record.kind {
        MoveKind::Rebalance => "rebalance".into(),
        MoveKind::Replace => format!("replace {} {}", id(&record.from), id(&record.to)),
        MoveKind::Migrate => format!("migrate {} {}", id(&record.from), id(&record.to)),
    }
}
