//! Re-encrypts a backend's data after its keyring has changed.
//!
//! File data is stored in packs. On an encrypted backend, [`Backend::compact`] stores the current
//! keyring and rewrites packs with the current key. It runs in short steps. Only the backend's
//! owner may write there, so each step begins with a check that this mount is still the owner.
//!
//! Compaction never rewrites the journal. Its files keep the key that they were written with, so
//! they are deleted instead, once a new checkpoint has made them obsolete.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendError, ErrorKind};
use cairnfs_base::types::BackendId;

use super::collector::BackendCollector;
use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};

/// The time limit for the checkpoint that makes a journal obsolete.
const CHECKPOINT_DEADLINE: Duration = Duration::from_secs(30);

impl BackendCollector {
    fn reachable_backend(&self, id: &BackendId) -> Result<Arc<dyn Backend>> {
        let unreachable = || BackendError::new(ErrorKind::Unavailable, "it is unreachable");
        Ok(self.shared.registry.get(id).ok_or_else(unreachable)?)
    }

    /// Returns a handle through which this thread can make blocking calls to `backend`.
    fn blocking_client<'b>(&'b self, backend: &'b Arc<dyn Backend>) -> Source<'b> {
        Source { backend, bridge: &self.shared.calls.bridge }
    }

    /// Stores the current keyring on a backend, and re-encrypts for a few seconds. Returns whether
    /// another step would make progress.
    pub fn reencrypt_step(&self, id: &BackendId) -> Result<bool> {
        if self.shared.is_stopped() {
            return Err(ReplicationError::ShuttingDown);
        }
        let backend = self.reachable_backend(id)?;

        // Each backend has a background thread, which takes ownership of the backend while it
        // compares the backend's history with the local one. Start that thread and wait for it, so
        // that the check below does not come too early. The check also runs if the wait fails or
        // times out.
        self.checkpointer.start_publishers();
        self.checkpointer.await_backend(id);

        self.checkpointer.verify_claim(id, &self.blocking_client(&backend))?;

        let has_more_work = self.shared.calls.wait(backend.compact())?;
        Ok(has_more_work)
    }

    /// Re-encrypts a backend's packs step by step, until another step would make no progress. Calls
    /// `on_step` between the steps.
    pub fn reencrypt(&self, id: &BackendId, on_step: &mut dyn FnMut()) -> Result<()> {
        while self.reencrypt_step(id)? {
            on_step();
        }
        Ok(())
    }

    /// Deletes a backend's journal, which is never rewritten, once a checkpoint covers it.
    pub fn retire_journal(&self, id: &BackendId) -> Result<()> {
        let backend = self.reachable_backend(id)?;

        // Stop appending to the newest journal file, so that it can be deleted too.
        self.checkpointer.streams().end(id);

        // A checkpoint of only the changes is enough; it need not be a full one (a base).
        let force_base = false;
        self.checkpointer.checkpoint_within(force_base, CHECKPOINT_DEADLINE)?;

        self.checkpointer.trim_journal(id, &self.blocking_client(&backend))
    }
}
