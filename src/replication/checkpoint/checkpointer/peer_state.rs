//! The checkpointer's per-backend state.

use std::sync::{Arc, Weak};

use crate::backends::Backend;
use crate::replication::history::BackendNote;
use crate::runtime::Cancel;

/// Uploads in a row, each after the backend has returned, that still count as progress.
const MAX_UNFINISHED_UPLOADS: u32 = 3;

/// One uninterrupted period in which a backend is open and reachable.
#[derive(Clone)]
pub(super) struct ReachablePeriod {
    pub(super) backend: Weak<dyn Backend>,
    pub(super) down: Cancel,
}

impl ReachablePeriod {
    pub fn new(backend: &Arc<dyn Backend>, down: Cancel) -> Self {
        Self { backend: Arc::downgrade(backend), down }
    }
}

/// Whether a checkpoint may use the space that a full backend has reserved.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReserveUse {
    #[default]
    Forbidden,
    /// Garbage collection waits for the checkpoint.
    Allowed,
    /// It did not fit even so, and an alarm says that.
    Insufficient,
}

#[derive(Clone, Default)]
pub(super) struct Peer {
    /// A copy of the stored note.
    pub note: BackendNote,
    /// Counts requests to reconcile.
    pub requested: u64,
    /// The period in which the backend was last reconciled, and the request that this served.
    pub reconciled: Option<(ReachablePeriod, u64)>,
    /// The last attempt to reconcile or publish failed.
    pub failed: bool,
    /// The backend's head is newer than this read-only session's.
    pub ahead: bool,
    /// Requests a claim check unless one ran recently. The publisher clears this.
    pub claim_wanted: bool,
    /// Has a reference while the publisher uploads the files of a checkpoint.
    pub upload: Weak<()>,
    /// The uploads that have begun since the last successful one.
    pub unfinished_uploads: u32,
    pub reserve: ReserveUse,
}

impl Peer {
    /// Retries after a failure do not count, because they may never end. A backend that refuses only
    /// writes returns after each of them, so its return counts only a few times.
    pub fn is_uploading(&self) -> bool {
        self.upload.strong_count() > 0
            && !self.failed
            && self.unfinished_uploads <= MAX_UNFINISHED_UPLOADS
    }

    /// Returns the token of a new upload, which lasts until that is dropped.
    pub fn begin_upload(&mut self) -> Arc<()> {
        let token = Arc::new(());
        self.upload = Arc::downgrade(&token);
        self.unfinished_uploads = self.unfinished_uploads.saturating_add(1);
        token
    }

    pub fn note_published(&mut self) {
        self.failed = false;
        self.unfinished_uploads = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_that_keep_failing_are_no_progress() {
        let mut peer = Peer::default();
        let is_progress = |peer: &mut Peer| {
            let _upload = peer.begin_upload();
            peer.is_uploading()
        };
        assert_eq!([(); 5].map(|()| is_progress(&mut peer)), [true, true, true, false, false]);

        peer.note_published();
        assert!(is_progress(&mut peer));
    }
}
