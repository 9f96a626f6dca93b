//! Streaming upload: uploads leaves while their file is still being written. See
//! `src/docs/design/writes.md`.
//!
//! The writer passes leaves here in *runs*, which are batches of leaves of one file. Each run is
//! uploaded by one background task per backend.
//!
//! This is best effort. Nothing is recorded, and failures do not count against the backend. An
//! uploaded leaf is garbage until the file's regular upload finds it, and that upload also sends
//! any leaf that is missing.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnfs_backends::{Backend, BackendError, Layout, Leaves, Presence};
use cairnfs_base::runtime::Cancel;
use cairnfs_base::types::{BackendId, Cid};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::evidence::Evidence;
use crate::backend::registry::Registry;
use crate::machine::certain;
use crate::policy::Policy;
use crate::shared::Shared;

/// Concurrent runs per backend. One run's presence is queried while the packs of the others are
/// uploaded.
const MAX_IN_FLIGHT: usize = 5;
/// Maximum queued runs per backend.
const MAX_QUEUED: usize = 1024;
/// A backend must have this multiple of the file's size free. If the file outgrew the backend, the
/// uploaded leaves would waste space until the next garbage collection.
pub(super) const HEADROOM: u64 = 8;

/// The streaming upload permits of each backend.
#[derive(Default)]
pub(crate) struct StreamingUploads {
    permits: Mutex<HashMap<BackendId, BackendPermits>>,
}

impl StreamingUploads {
    fn permits_for(&self, id: &BackendId) -> BackendPermits {
        self.permits.lock().entry(id.clone()).or_default().clone()
    }
}

/// Limits how many runs are queued for one backend, and how many of them are being uploaded.
#[derive(Clone)]
struct BackendPermits {
    queued: Arc<Semaphore>,
    in_flight: Arc<Semaphore>,
}

impl Default for BackendPermits {
    fn default() -> Self {
        Self {
            queued: Arc::new(Semaphore::new(MAX_QUEUED)),
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
        }
    }
}

/// Starts uploading a run of leaves of a file that has `file_bytes` so far. This implements
/// [`crate::Replicator::send_early`].
///
/// Returns whether the uploads that were started, together with the local replica, reach the
/// policy's target. No other backend will then need these leaves.
pub(crate) fn send(shared: &Shared, policy: &Policy, file_bytes: u64, run: &Arc<Leaves>) -> bool {
    // The file has no CID yet, so its placement must be one that does not depend on the CID.
    let locations = shared.registry.locations();
    let required_space = file_bytes.saturating_mul(HEADROOM);
    let Some(destinations) = certain(policy, required_space, &locations) else { return false };

    // Without garbage collection, leaves that never become part of a file would stay forever.
    let mut started_uploads = 0;
    for location in destinations.iter().filter(|location| location.settings.collect) {
        if let Some(upload) = RunUpload::reserve(shared, &location.id, run) {
            shared.calls.bridge.spawn(upload.execute());
            started_uploads += 1;
        }
    }

    let local_copies = usize::from(locations.local_replica().is_some());
    started_uploads + local_copies >= usize::from(policy.target)
}

/// Returns whether the leaves of `run` may be uploaded to `backend` before their file is complete.
fn is_eligible(backend: &dyn Backend, run: &Leaves) -> bool {
    // The backend must accept leaves that are read on demand, which it does from a minimum length.
    let Some(min_leaf_bytes) = backend.leaves_from() else { return false };
    // On a backend that stores batches, each put creates an IPFS pin. That would announce data that
    // may never become a file.
    let creates_pins = backend.capabilities().layout == Layout::Batches;
    !creates_pins && run.rows().iter().all(|(_, len)| *len >= min_leaf_bytes)
}

/// The upload of one run to one backend.
struct RunUpload {
    backend_id: BackendId,
    /// Held weakly, so that the writer cancels an upload that has not started by dropping the run.
    run: Weak<Leaves>,
    registry: Arc<Registry>,
    /// Remembers the blocks that this session has uploaded.
    evidence: Arc<Evidence>,
    /// The age up to which `evidence` vouches for an upload.
    max_evidence_age: Duration,
    _queue_slot: OwnedSemaphorePermit,
    in_flight: Arc<Semaphore>,
    replicator_stopped: Cancel,
    backend_down: Cancel,
}

impl RunUpload {
    /// Takes a slot in the backend's queue. Returns `None` if the backend is down or not eligible,
    /// or if its queue is full.
    fn reserve(shared: &Shared, id: &BackendId, run: &Arc<Leaves>) -> Option<Self> {
        let rate_limited_backend = shared.registry.paced(id)?;
        let (_, backend_down) = shared.registry.get_with_cancel(id)?;
        if !is_eligible(rate_limited_backend.as_ref(), run) {
            return None;
        }

        let BackendPermits { queued, in_flight } = shared.streaming_uploads.permits_for(id);
        let queue_slot = queued.try_acquire_owned().ok()?;
        Some(Self {
            backend_id: id.clone(),
            run: Arc::downgrade(run),
            registry: Arc::clone(&shared.registry),
            evidence: Arc::clone(&shared.evidence),
            max_evidence_age: shared.machine.options().dedup_proof,
            _queue_slot: queue_slot,
            in_flight,
            replicator_stopped: shared.calls.stop.clone(),
            backend_down,
        })
    }

    /// Waits for a permit and uploads the run, unless the replicator stops or the backend goes
    /// down first.
    async fn execute(self) {
        let upload = async {
            let _permit = self.in_flight.acquire().await;
            self.put_missing_leaves().await
        };
        tokio::select! {
            () = self.replicator_stopped.cancelled() => {}
            () = self.backend_down.cancelled() => {}
            result = upload => {
                if let Err(error) = result {
                    tracing::debug!(
                        %error,
                        backend = %self.backend_id,
                        "streaming upload failed; the leaves will be uploaded after the commit"
                    );
                }
            }
        }
    }

    /// Uploads the leaves that the backend lacks, unless the file has been committed or the backend
    /// no longer accepts data.
    async fn put_missing_leaves(&self) -> Result<(), BackendError> {
        let id = &self.backend_id;
        let Some(run) = self.run.upgrade() else { return Ok(()) };
        let Some(backend) = self.registry.paced(id) else { return Ok(()) };
        if !self.registry.locations().get(id).is_some_and(|location| location.takes(run.bytes())) {
            return Ok(());
        }

        let cids: Vec<Cid> = run.rows().iter().map(|(cid, _)| *cid).collect();
        let presences = backend.presence_for_upload(&cids).await?;
        let absent = run.only(presences.iter().map(|presence| *presence == Presence::Absent));
        for (leaf, _) in absent.rows() {
            self.evidence.note_upload(id, leaf, self.max_evidence_age);
        }
        if absent.rows().is_empty() { Ok(()) } else { backend.put_leaves(&absent).await }
    }
}
