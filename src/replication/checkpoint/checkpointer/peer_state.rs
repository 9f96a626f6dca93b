//! The checkpointer's state of each backend.
//!
//! A backend's publisher thread updates this state. Callers that wait for a checkpoint read it, and
//! leave their requests for the publisher in it.
//!
//! Before anything is published to a backend, it is reconciled.

use std::sync::{Arc, Weak};

use cairnfs_backends::Backend;
use cairnfs_base::runtime::Cancel;

use crate::history::BackendNote;
use crate::send::deadline::UploadState;

/// The number of consecutive unfinished uploads that still count as progress.
const MAX_UNFINISHED_UPLOADS: u32 = 3;

/// One uninterrupted period in which a backend is open and reachable.
#[derive(Clone)]
pub(super) struct ReachablePeriod {
    /// The handle that was in use. Reopening the backend replaces it, which ends the period.
    pub(super) backend: Weak<dyn Backend>,
    /// Cancelled when the backend becomes unreachable, which ends the period.
    pub(super) down: Cancel,
}

impl ReachablePeriod {
    pub fn new(backend: &Arc<dyn Backend>, down: Cancel) -> Self {
        Self { backend: Arc::downgrade(backend), down }
    }
}

/// A completed reconciliation. It holds until its period ends or another one is requested.
#[derive(Clone)]
pub(super) struct Reconciliation {
    pub period: ReachablePeriod,
    /// The value of [`Peer::reconcile_requests`] when it began.
    pub request_number: u64,
}

/// Whether a checkpoint may use a full backend's *reserve*, which is space beyond its capacity.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReserveUse {
    #[default]
    Forbidden,
    /// The reserve may be used, because garbage collection waits for the checkpoint.
    Allowed,
    /// The checkpoint did not fit even with the reserve, and an alarm reports that.
    Insufficient,
}

/// The checkpointer's state of one backend.
#[derive(Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a separate fact")]
pub(super) struct Peer {
    /// A copy of what the metadata stores about the backend's last known state.
    pub note: BackendNote,
    /// Counts requests to reconcile.
    pub reconcile_requests: u64,
    /// The last reconciliation that succeeded.
    pub reconciled: Option<Reconciliation>,
    /// Whether the last attempt to reconcile or publish failed.
    pub failed: bool,
    /// Whether the backend's head is newer than that of this read-only session.
    pub has_newer_head: bool,
    /// Requests a check that this session still owns the backend, unless one ran recently. The
    /// publisher clears this.
    pub wants_claim_check: bool,
    /// Whether the publisher is in the middle of a task, which the next upload has to wait for.
    pub is_working: bool,
    /// Refers to the token of [`Peer::begin_upload`], which lives as long as the upload does.
    pub upload: Weak<()>,
    /// The uploads that have begun since the last successful one.
    pub unfinished_uploads: u32,
    pub reserve: ReserveUse,
}

impl Peer {
    /// Returns how the upload of the newest checkpoint is doing. A backend that refuses only writes
    /// seems to recover after each failure, so only its first few uploads count as progress.
    pub fn upload_state(&self) -> UploadState {
        let is_running = self.upload.strong_count() > 0;
        let is_next = self.is_working && !self.failed;
        if (is_running || is_next) && self.unfinished_uploads <= MAX_UNFINISHED_UPLOADS {
            UploadState::Advancing
        } else if is_running {
            UploadState::Retrying
        } else {
            UploadState::Idle
        }
    }

    /// Notes the start of an upload, which counts as running until the returned token is dropped.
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
            peer.upload_state() == UploadState::Advancing
        };
        assert_eq!([(); 5].map(|()| is_progress(&mut peer)), [true, true, true, false, false]);

        peer.note_published();
        assert!(is_progress(&mut peer));
    }

    #[test]
    fn retry_and_preparation_of_an_upload_are_progress() {
        let mut peer = Peer { is_working: true, ..Peer::default() };
        assert_eq!(peer.upload_state(), UploadState::Advancing);

        peer.failed = true;
        assert_eq!(peer.upload_state(), UploadState::Idle);
        let _upload = peer.begin_upload();
        assert_eq!(peer.upload_state(), UploadState::Advancing);
    }
}
