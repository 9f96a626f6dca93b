//! Reads a backend's checkpoint back and has its damaged blocks uploaded again.

use std::time::{Duration, Instant};

use super::Checkpointer;
use crate::backends::{BackendError, ErrorKind};
use crate::replication::checkpoint::remote_check::read_back;
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::ReplicationError;
use crate::types::BackendId;

/// Nodes lie three deep in the largest files: each round mends a level at least.
const ROUNDS: usize = 5;
/// Between two looks whether it is there again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Checkpointer {
    /// Reads back all blocks of the newest checkpoint that a backend has, and has the bad ones
    /// brought again; how many were bad.
    ///
    /// # Errors
    /// `Backend` when it does not answer, or what comes there does not become good.
    pub fn prove(&self, id: &BackendId) -> Result<u64, ReplicationError> {
        let mut mended = 0;
        for _ in 0..ROUNDS {
            self.wait_until_complete(id)?;
            let Some((manifest, cid)) = self.newest() else { return Ok(mended) };
            let away = || BackendError::new(ErrorKind::Unavailable, "it is not in reach");
            let backend = self.registry.get(id).ok_or_else(away)?;
            let source = Source { backend: &backend, bridge: &self.bridge };
            let bad = read_back(&source, &manifest, &cid)?;
            if bad == 0 {
                return Ok(mended);
            }
            mended += bad;
            let mut state = self.state.lock();
            state.complete.remove(id);
            self.notify();
        }
        let text = "blocks of the metadata that were brought again are bad again";
        Err(BackendError::new(ErrorKind::Corrupt, text).into())
    }

    fn wait_until_complete(&self, id: &BackendId) -> Result<(), ReplicationError> {
        let start = Instant::now();
        while !self.is_complete_at(id) {
            if let Some(why) = self.registry.write_refusal() {
                return Err(BackendError::new(ErrorKind::Denied, why).into());
            }
            if start.elapsed() >= self.options.level_deadline {
                let text = "the newest metadata does not get there";
                return Err(BackendError::new(ErrorKind::Timeout, text).into());
            }
            if self.shutdown.wait(POLL_INTERVAL) {
                return Err(ReplicationError::ShuttingDown);
            }
        }
        Ok(())
    }
}
