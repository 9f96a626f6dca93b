//! Verifies a backend's checkpoint and triggers the re-upload of damaged blocks.
//!
//! A block's children can be checked only once the block itself is intact, so this runs in rounds:
//! read the checkpoint back, let the backend's publisher thread upload it again, and repeat.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendError, ErrorKind};
use cairnfs_base::types::BackendId;

use super::Checkpointer;
use crate::checkpoint::remote_check::{has_files, read_back};
use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::history::Head;
use crate::send::deadline::LevelDeadline;

/// Maximum repair rounds. Each repairs at least one DAG level, and the largest files have three
/// levels of nodes.
const ROUNDS: usize = 5;
/// Polling interval while waiting for the checkpoint to be uploaded.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Checkpointer {
    /// Verifies every block of the newest checkpoint on a backend, and repairs the damaged ones.
    /// Returns the number of damaged blocks.
    ///
    /// # Errors
    /// Returns `Backend` if the backend does not respond, or if re-uploaded blocks are still
    /// damaged.
    pub fn verify_and_repair(&self, id: &BackendId) -> Result<u64> {
        let mut repaired = 0;
        for _ in 0..ROUNDS {
            self.wait_until_complete(id)?;
            let Some((manifest, cid)) = self.newest() else { return Ok(repaired) };
            let unreachable =
                || BackendError::new(ErrorKind::Unavailable, "the backend is unreachable");
            let backend = self.registry.get(id).ok_or_else(unreachable)?;
            let source = Source { backend: &backend, bridge: &self.bridge };
            let damaged = read_back(&source, &manifest, &cid)?;
            if damaged == 0 {
                return Ok(repaired);
            }

            // Once the backend no longer counts as complete, the checkpointer uploads to it again.
            repaired += damaged;
            let mut state = self.state.lock();
            state.complete.remove(id);
            self.notify();
        }

        let text = "metadata blocks are still corrupt after being uploaded again";
        Err(BackendError::new(ErrorKind::Corrupt, text).into())
    }

    /// Returns whether a backend has the files of `head`, without reading them.
    pub fn has_files_of(&self, head: &Head, backend: &Arc<dyn Backend>) -> Result<bool> {
        has_files(&Source { backend, bridge: &self.bridge }, &head.manifest, &head.cid)
    }

    /// Waits until the backend has the whole newest checkpoint.
    fn wait_until_complete(&self, id: &BackendId) -> Result<()> {
        let mut deadline = LevelDeadline::new(self.options.level_deadline, &self.clock);
        while !self.is_complete_at(id) {
            if let Some(reason) = self.registry.write_refusal() {
                return Err(BackendError::new(ErrorKind::Denied, reason).into());
            }
            if deadline.has_expired(self.upload_state(id)) {
                let text = "timed out uploading the newest checkpoint";
                return Err(BackendError::new(ErrorKind::Timeout, text).into());
            }
            if self.shutdown.wait(POLL_INTERVAL) {
                return Err(ReplicationError::ShuttingDown);
            }
        }

        Ok(())
    }
}
