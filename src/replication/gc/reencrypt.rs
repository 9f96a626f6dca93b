//! Drives the compaction that brings an encrypted backend up to date with the keyring.
//!
//! Compaction rewrites the backend's packs of blocks, and encrypts them with the current key as it
//! does so. It runs in short steps, before each of which the session checks that it still owns the
//! backend.
//!
//! Compaction never rewrites the journal, whose segments keep the key that they were written with.
//! The journal is retired instead: the session ends its stream on the backend, takes a checkpoint,
//! and deletes the segments that the backend's checkpoint has made obsolete.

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
    fn reachable_backend(&self, id: &BackendId) -> Result<Arc<dyn Backend>> {
        let unreachable = || BackendError::new(ErrorKind::Unavailable, "it is unreachable");
        Ok(self.shared.registry.get(id).ok_or_else(unreachable)?)
    }

    /// Stores the current keyring on a backend, and re-encrypts for a few seconds. Returns whether
    /// another step would make progress.
    pub(crate) fn reencrypt_step(&self, id: &BackendId) -> Result<bool> {
        if self.shared.is_stopped() {
            return Err(ReplicationError::ShuttingDown);
        }
        let backend = self.reachable_backend(id)?;

        // The publisher thread claims the backend for this session while reconciling it. Start that
        // thread and await the reconciliation, so that the ownership check follows the claim. The
        // check also runs if the wait fails or times out.
        self.checkpointer.serve_backends();
        self.checkpointer.await_backend(id);

        let calls = &self.shared.calls;
        let source = Source { backend: &backend, bridge: &calls.bridge };
        self.checkpointer.verify_claim(id, &source)?;

        calls.wait(backend.compact())
    }

    /// Re-encrypts a backend's packs step by step, until another step would make no progress. Calls
    /// `on_step` between the steps.
    pub(crate) fn reencrypt(&self, id: &BackendId, on_step: &mut dyn FnMut()) -> Result<()> {
        while self.reencrypt_step(id)? {
            on_step();
        }
        Ok(())
    }

    /// Deletes a backend's journal, which is never rewritten, once a checkpoint covers it.
    pub(crate) fn retire_journal(&self, id: &BackendId) -> Result<()> {
        let backend = self.reachable_backend(id)?;
        self.checkpointer.streams().end(id);
        let base = false;
        self.checkpointer.checkpoint_within(base, CHECKPOINT_DEADLINE)?;

        let source = Source { backend: &backend, bridge: &self.shared.calls.bridge };
        self.checkpointer.trim_journal(id, &source)
    }
}
