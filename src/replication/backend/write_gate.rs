//! Blocks every write to the backends of a session that does not own the volume.
//!
//! A session does not own the volume if it is read-only or fenced. The planner and the checkpointer
//! start no writes in such a session. The gate also stops the work that was in flight when the
//! session was fenced.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use cairnfs_backends::journal::vote::Term;
use cairnfs_backends::wrap::{Around, Attempt, Operation};
use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::runtime::Cancel;

/// The conditions that block writes. Once set, each lasts for the rest of the session.
#[derive(Debug, Default)]
pub(crate) struct GateState {
    /// Set for a session that only reads.
    pub read_only: OnceLock<()>,
    /// Why the session was fenced.
    pub fenced: OnceLock<String>,
    /// The election term in which this session leads a cluster.
    ///
    /// A storage node refuses the writes of this term once it has seen a later one.
    pub term: OnceLock<Term>,
}

impl GateState {
    /// Returns the reason why writes are refused, if any.
    pub fn refusal(&self) -> Option<String> {
        if let Some(reason) = self.fenced.get() {
            return Some(format!("this mount is fenced: {reason}"));
        }
        self.read_only.get().map(|()| "the volume is open read-only".to_owned())
    }
}

/// Middleware that fails a backend's writes while its [`GateState`] refuses them.
pub(crate) struct WriteGate {
    pub state: Arc<GateState>,
    /// Cancelled when the disk is ejected. Reads fail too, so that long jobs drop their handle.
    pub revoked: Cancel,
}

#[async_trait]
impl Around for WriteGate {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if self.revoked.is_cancelled() {
            return Err(BackendError::new(ErrorKind::Unavailable, "the disk was ejected"));
        }
        if operation.writes()
            && let Some(refusal) = self.state.refusal()
        {
            // This kind does not count against the backend's health.
            return Err(BackendError::new(ErrorKind::Invalid, refusal));
        }
        attempt().await
    }
}
