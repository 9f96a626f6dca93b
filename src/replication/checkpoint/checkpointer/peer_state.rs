//! Tracks what the checkpointer knows about one backend.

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
    /// When it was last reconciled, and the request which that answered.
    pub reconciled: Option<(Opening, u64)>,
    /// The last attempt to reconcile or publish failed.
    pub failed: bool,
    /// Its head is newer than this read-only session's.
    pub ahead: bool,
    /// A caller wants its claim checked, unless that was done recently. The publisher clears this.
    pub claim_wanted: bool,
}
