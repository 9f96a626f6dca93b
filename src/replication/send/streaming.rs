//! Streaming upload: uploads leaves while their file is still being written. See
//! `src/docs/design/writes.md`.
//!
//! This is best effort. Nothing is recorded, and failures do not count against the backend. An
//! uploaded leaf is garbage until the file's regular upload finds it, and that upload also sends
//! any leaf that is missing.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backends::{BackendError, Layout, Leaves, Presence};
use crate::replication::backend::registry::Registry;
use crate::replication::machine::certain;
use crate::replication::policy::Policy;
use crate::replication::shared::Shared;
use crate::types::{BackendId, Cid};

/// Concurrent runs per backend: one is looked up, one is written and one is synced.
const MAX_IN_FLIGHT: usize = 3;
/// Maximum queued runs per backend.
const MAX_QUEUED: usize = 1024;
/// A backend must have this multiple of the file's size free. If the file outgrew the backend, the
/// uploaded leaves would waste space until the next garbage collection.
const HEADROOM: u64 = 8;

/// The streaming upload permits of each backend.
#[derive(Default)]
pub(crate) struct StreamingUploads {
    permits: Mutex<HashMap<BackendId, BackendPermits>>,
}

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

/// Starts uploading a run of leaves of a file that is still being written. This implements
/// [`crate::replication::Replicator::send_early`].
pub(crate) fn send(shared: &Shared, policy: &Policy, file_bytes: u64, run: &Arc<Leaves>) -> bool {
    let locations = shared.registry.locations();
    let Some(chosen) = certain(policy, file_bytes.saturating_mul(HEADROOM), &locations) else {
        return false;
    };
    // Without garbage collection, leaves that never become part of a file would stay forever.
    let mut begun = 0;
    for location in chosen.iter().filter(|location| location.settings.collect) {
        if begin(shared, &location.id, run).is_some() {
            begun += 1;
        }
    }

    begun + usize::from(locations.local_replica().is_some()) >= usize::from(policy.target)
}

/// Starts the upload of a run to one backend. Returns `None` if that cannot take it now.
fn begin(shared: &Shared, id: &BackendId, run: &Arc<Leaves>) -> Option<()> {
    let backend = shared.registry.paced(id)?;
    let (_, down) = shared.registry.get_with_cancel(id)?;
    let min_leaf_bytes = backend.leaves_from()?;

    // On such a backend a put creates a pin, which announces data that may never become a file.
    let creates_pins = backend.capabilities().layout == Layout::Batches;
    if creates_pins || run.rows().iter().any(|(_, len)| *len < min_leaf_bytes) {
        return None;
    }

    let BackendPermits { queued, in_flight } =
        shared.streaming_uploads.permits.lock().entry(id.clone()).or_default().clone();
    let queued = queued.try_acquire_owned().ok()?;
    let run = Arc::downgrade(run);
    let stop = shared.calls.stop.clone();
    let id = id.clone();
    let registry = Arc::clone(&shared.registry);
    let evidence = Arc::clone(&shared.evidence);
    let age = shared.machine.options().dedup_proof;
    shared.calls.bridge.spawn(async move {
        let upload = async {
            let _held = (queued, in_flight.acquire().await);
            put(&registry, &id, &run, |leaf| evidence.note_upload(&id, leaf, age)).await
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = down.cancelled() => {}
            ended = upload => {
                if let Err(error) = ended {
                    tracing::debug!(
                        %error,
                        backend = %id,
                        "streaming upload failed; the leaves will be uploaded after the commit"
                    );
                }
            }
        }
    });

    Some(())
}

/// Uploads the missing leaves of a run, unless the file has been committed or the backend no longer
/// accepts data.
async fn put(
    registry: &Registry,
    id: &BackendId,
    run: &Weak<Leaves>,
    before_upload: impl Fn(&Cid),
) -> Result<(), BackendError> {
    let Some(run) = run.upgrade() else { return Ok(()) };
    let Some(backend) = registry.paced(id) else { return Ok(()) };
    if !registry.locations().get(id).is_some_and(|location| location.takes(run.bytes())) {
        return Ok(());
    }

    let cids: Vec<Cid> = run.rows().iter().map(|(id, _)| *id).collect();
    let found = backend.presence_for_upload(&cids).await?;
    let absent = run.only(found.iter().map(|presence| *presence == Presence::Absent));
    for (leaf, _) in absent.rows() {
        before_upload(leaf);
    }
    if absent.rows().is_empty() { Ok(()) } else { backend.put_leaves(&absent).await }
}
