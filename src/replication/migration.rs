//! Wishes that copies move, for verbs and the daemon.

use super::error::ReplicationError;
use super::machine::MoveReport;
use super::replicator::Replicator;
use crate::metadata::{MoveKind, MoveRecord};
use crate::types::BackendId;

impl Replicator {
    /// A wish that copies move; it is durable when this returns. For a replacement the
    /// old place is drained from now on.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn begin_move(&self, record: &MoveRecord) -> Result<u32, ReplicationError> {
        let shared = &self.shared;
        let number = shared.machine.begin_move(record)?;
        if let (MoveKind::Replace, Some(from)) = (record.kind, &record.from) {
            self.set_draining(from, true)?;
        }
        shared.namespace.engine().persist()?;
        shared.scheduler.notify();
        Ok(number)
    }

    /// Ends a wish; what is under way stays where it is.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn end_move(&self, number: u32, record: &MoveRecord) -> Result<(), ReplicationError> {
        let shared = &self.shared;
        shared.machine.end_move(number)?;
        if let (MoveKind::Replace, Some(from)) = (record.kind, &record.from) {
            self.set_draining(from, false)?;
        }
        shared.namespace.engine().persist()?;
        shared.scheduler.notify();
        Ok(())
    }

    /// All copies are to leave a backend, or not any more.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn set_draining(&self, id: &BackendId, draining: bool) -> Result<(), ReplicationError> {
        self.shared.registry.fleet().write().set_draining(id, draining);
        self.persist_backend(id)
    }

    /// Carries wishes out by a step; how far each is.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn move_some(&self) -> Result<Vec<(u32, MoveRecord, MoveReport)>, ReplicationError> {
        let reports = self.shared.machine.move_some()?;
        self.shared.scheduler.notify();
        Ok(reports)
    }
}
