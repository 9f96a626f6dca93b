//! Drives the compaction that brings an encrypted backend up to date with the keyring.
//!
//! Compaction rewrites the backend's packs of blocks, and encrypts them with the current key as it
//! does so. It runs in short steps, before each of which the session checks that it still owns the
//! backend.

use std::sync::Arc;
use std::time::Duration;

use super::collector::BackendCollector;
use crate::backends::{Backend, BackendError, ErrorKind};
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::{ReplicationError, Result};
use crate::types::BackendId;

/// The time limit for the checkpoint that makes a journal obsolete.
const CHECKPOINT_DEADLINE: Duration = Duration::from_secs(30);

impl BackendCollector {
    fn reachable(&self, id: &BackendId) -> Result<Arc<dyn Backend>> {
        let unreachable = || BackendError::new(ErrorKind::Unavailable, "it is unreachable");
        Ok(self.shared.registry.get(id).ok_or_else(unreachable)?)
    }

    /// Stores the current keyring on a backend, and re-encrypts for a few seconds. Returns whether
    /// another step would make progress.
    pub(crate) fn reencrypt_step(&self, id: &BackendId) -> Result<bool> {
        if self.shared.is_stopped() {
            return Err(ReplicationError::ShuttingDown);
        }
        let backend = self.reachable(id)?;
        let calls = &self.shared.calls;
        self.checkpointer.serve_backends();
        self.checkpointer.await_backend(id);
        self.checkpointer.verify_claim(id, &Source { backend: &backend, bridge: &calls.bridge })?;
        calls.wait(backend.compact())
    }

    /// Re-encrypts all that can be. `on_step` is called after each step.
    pub(crate) fn reencrypt(&self, id: &BackendId, on_step: &mut dyn FnMut()) -> Result<()> {
        while self.reencrypt_step(id)? {
            on_step();
        }
        Ok(())
    }

    /// Deletes a backend's journal, which is never rewritten, once a checkpoint covers it.
    pub(crate) fn retire_journal(&self, id: &BackendId) -> Result<()> {
        let backend = self.reachable(id)?;
        self.checkpointer.streams().end(id);
        let base = false;
        self.checkpointer.checkpoint_within(base, CHECKPOINT_DEADLINE)?;
        self.checkpointer
            .trim_journal(id, &Source { backend: &backend, bridge: &self.shared.calls.bridge })
    }
}
