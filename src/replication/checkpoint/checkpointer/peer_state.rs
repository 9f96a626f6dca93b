//! The checkpointer's per-backend state.

use std::sync::{Arc, Weak};

use crate::backends::Backend;
use crate::replication::history::BackendNote;
use crate::runtime::Cancel;

/// One uninterrupted period in which a backend is open and reachable.
#[derive(Clone)]
pub(super) struct Opening {
    pub(super) backend: Weak<dyn Backend>,
    pub(super) down: Cancel,
}

impl Opening {
    pub fn new(backend: &Arc<dyn Backend>, down: Cancel) -> Self {
        Self { backend: Arc::downgrade(backend), down }
    }
}

#[derive(Clone, Default)]
pub(super) struct Peer {
    /// A copy of the stored note.
    pub note: BackendNote,
    /// Counts requests to reconcile.
    pub requested: u64,
    /// The period in which the backend was last reconciled, and the request that this served.
    pub reconciled: Option<(Opening, u64)>,
    /// The last attempt to reconcile or publish failed.
    pub failed: bool,
    /// The backend's head is newer than this read-only session's.
    pub ahead: bool,
    /// Requests a claim check unless one ran recently. The publisher clears this.
    pub claim_wanted: bool,
    /// Has a reference while the publisher uploads the files of a checkpoint.
    pub upload: Weak<()>,
}

impl Peer {
    /// Retries after a failure do not count, because they may never end.
    pub fn is_uploading(&self) -> bool {
        self.upload.strong_count() > 0 && !self.failed
    }
}
