//! Starts, advances and ends migration jobs, which move replicas between backends.
//!
//! The state machine runs the jobs. These methods make their start and end durable, and wake the
//! scheduler. A job that replaces a backend also drains it.

use cairnfs_base::types::BackendId;
use cairnfs_metadata::{MoveKind, MoveRecord};

use super::error::Result;
use super::machine::MoveReport;
use super::replicator::Replicator;

/// Returns the backend that a job replaces, or `None` for any other kind of job.
fn replaced_backend(record: &MoveRecord) -> Option<&BackendId> {
    if record.kind == MoveKind::Replace { record.from.as_ref() } else { None }
}

impl Replicator {
    /// Starts a migration job and returns its number once the job is durable. A replacement also
    /// starts draining the old backend.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn begin_move(&self, record: &MoveRecord) -> Result<u32> {
        let shared = &self.shared;
        let number = shared.machine.begin_move(record)?;
        if let Some(from) = replaced_backend(record) {
            let draining = true;
            self.set_draining(from, draining)?;
        }
        shared.namespace.engine().persist()?;
        shared.scheduler.notify();
        Ok(number)
    }

    /// Ends a migration job. Replicas that have already been copied stay in place.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn end_move(&self, number: u32, record: &MoveRecord) -> Result<()> {
        let shared = &self.shared;
        shared.machine.end_move(number)?;
        if let Some(from) = replaced_backend(record) {
            let draining = false;
            self.set_draining(from, draining)?;
        }
        shared.namespace.engine().persist()?;
        shared.scheduler.notify();
        Ok(())
    }

    /// Starts or stops moving all replicas off a backend.
    ///
    /// # Errors
    /// Fails if the setting cannot be persisted.
    pub fn set_draining(&self, id: &BackendId, draining: bool) -> Result<()> {
        self.shared.namespace.facts.note_draining(id, draining)?;
        self.shared.registry.backend_table().write().set_draining(id, draining);
        self.persist_backend(id)
    }

    /// Advances the migration jobs by one step. Returns the number, description and progress of
    /// each.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read or updated.
    pub fn move_some(&self) -> Result<Vec<(u32, MoveRecord, MoveReport)>> {
        let reports = self.shared.machine.move_some()?;
        self.shared.scheduler.notify();
        Ok(reports)
    }
}
