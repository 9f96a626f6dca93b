//! Waits for a journal record, and for the names that a sync makes durable.

use std::sync::{Arc, OnceLock};

use crate::metadata::Chain;
use crate::replication::{Quorum, Receipt};
use crate::runtime::Step;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

pub(super) type Next = Result<Step<(), VfsError>, VfsError>;

/// The outcome of a wait for a record, for the step that follows it.
#[derive(Clone, Default)]
pub(super) struct RecordWait(Arc<OnceLock<Receipt>>);

impl RecordWait {
    /// Writes a record of all changes so far, and returns the wait for it and for `chain`.
    pub fn begin(&self, vfs: &Vfs, quorum: &Quorum, chain: Option<&Chain>) -> Next {
        let ticket = vfs.persisting(|| Ok(vfs.journal.flush(chain)?))?;
        let (journal, quorum, outcome) = (Arc::clone(&vfs.journal), quorum.clone(), self.clone());
        Ok(Step::wait(async move {
            let receipt = journal.wait(ticket, &quorum).await?;
            outcome.0.get_or_init(|| receipt);
            Ok(())
        }))
    }

    pub fn receipt(&self) -> Receipt {
        self.0.get().copied().unwrap_or(Receipt::Refused)
    }
}

/// Makes the metadata as durable as a quorum requires: with a record, or else with a checkpoint.
pub(super) enum NameSync {
    Begin,
    Journaled(RecordWait),
    Done,
}

impl NameSync {
    pub fn step(&mut self, vfs: &Vfs, quorum: &Quorum) -> Next {
        match std::mem::replace(self, Self::Done) {
            Self::Begin if vfs.journal.serves(quorum) => {
                let wait = RecordWait::default();
                *self = Self::Journaled(wait.clone());
                wait.begin(vfs, quorum, None)
            }
            Self::Journaled(wait) if wait.receipt() != Receipt::Refused => Ok(Step::Done(())),
            Self::Begin | Self::Journaled(_) => checkpoint(vfs, quorum),
            Self::Done => Ok(Step::Done(())),
        }
    }
}

fn checkpoint(vfs: &Vfs, quorum: &Quorum) -> Next {
    let Some(sequence) = vfs.persisting(|| Ok(vfs.checkpointer.record(&quorum.policy)?))? else {
        return Ok(Step::Done(()));
    };
    let reached = vfs.checkpointer.reached(sequence, &quorum.policy);
    // A checkpoint that is only queued is reported through the volume's status.
    Ok(Step::wait(async move { Ok(reached.await.map(drop)?) }))
}
