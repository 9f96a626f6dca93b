//! Sends leaves while their file is still written (decision 0034).
//!
//! Nothing is recorded and nobody is blamed: a leaf that arrives is garbage there until the
//! sender of a content finds it, and what does not arrive is sent by that one.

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

/// Runs on their way to one place: one is written while the other is synced.
const MAX_IN_FLIGHT: usize = 2;
/// Runs that wait for one place.
const MAX_QUEUED: usize = 1024;
/// A place has so many times the file's bytes free. The file may become too large for it,
/// and what was sent would take the room of others until a collection.
const HEADROOM: u64 = 8;

/// What waits for each place.
#[derive(Default)]
pub(crate) struct StreamingUploads(Mutex<HashMap<BackendId, BackendPermits>>);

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

/// See [`crate::replication::Replicator::send_early`].
pub(crate) fn send(shared: &Shared, policy: &Policy, file_bytes: u64, run: &Arc<Leaves>) -> bool {
    let places = shared.registry.places();
    let Some(chosen) = certain(policy, file_bytes.saturating_mul(HEADROOM), &places) else {
        return false;
    };
    // Where nothing is collected, what never becomes a file would stay for ever.
    let collected = chosen.iter().filter(|place| place.settings.collect);
    let begun = collected.filter(|place| begin(shared, &place.id, run).is_some()).count();
    begun + usize::from(places.local_replica().is_some()) >= usize::from(policy.target)
}

fn begin(shared: &Shared, id: &BackendId, run: &Arc<Leaves>) -> Option<()> {
    let (backend, (_, down)) = (shared.registry.paced(id)?, shared.registry.get_with_cancel(id)?);
    let from = backend.leaves_from()?;
    // There a put is a pin, and tells the network of what may never be a file.
    let pins = backend.capabilities().layout == Layout::Batches;
    if pins || run.rows().iter().any(|(_, len)| *len < from) {
        return None;
    }
    let BackendPermits { queued, in_flight } =
        shared.streaming_uploads.0.lock().entry(id.clone()).or_default().clone();
    let queued = queued.try_acquire_owned().ok()?;
    let (run, stop, id) = (Arc::downgrade(run), shared.calls.stop.clone(), id.clone());
    let registry = Arc::clone(&shared.registry);
    shared.calls.bridge.spawn(async move {
        let upload = async {
            let _held = (queued, in_flight.acquire().await);
            put(&registry, &id, &run).await
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = down.cancelled() => {}
            ended = upload => {
                if let Err(error) = ended {
                    tracing::debug!(%error, backend = %id, "leaves are left to the commit");
                }
            }
        }
    });
    Some(())
}

/// Those that are not there, unless the file was committed meanwhile or the place paused.
async fn put(registry: &Registry, id: &BackendId, run: &Weak<Leaves>) -> Result<(), BackendError> {
    let (Some(run), Some(backend)) = (run.upgrade(), registry.paced(id)) else { return Ok(()) };
    if !registry.places().get(id).is_some_and(|place| place.takes(run.bytes())) {
        return Ok(());
    }
    let cids: Vec<Cid> = run.rows().iter().map(|(id, _)| *id).collect();
    let found = backend.presence(&cids).await?;
    let absent = run.only(found.iter().map(|presence| *presence == Presence::Absent));
    if absent.rows().is_empty() { Ok(()) } else { backend.put_leaves(&absent).await }
}
