//! The worker that maintains the packs on each backend.
//!
//! It keeps their stored index up to date, verifies the label that describes each pack, and deletes
//! packs that were replaced once their grace period has passed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::{Next, Schedule, Worker};
use cairnfs_base::types::BackendId;

use super::attempts::Attempts;
use crate::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the thread that maintains the packs of each reachable backend, with backoff after
/// failures.
pub fn start(volume: &Volume) -> std::io::Result<()> {
    let collector = Arc::clone(&volume.collector);
    let registry = Arc::clone(&volume.registry);
    let schedule =
        Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), registry.activity().clone());
    let shutdown = volume.shutdown.clone();
    let volume_created = volume.identity.created;
    let mut backoffs: HashMap<BackendId, Attempts> = HashMap::new();
    Worker::new("cairn-packs").every(schedule, move || {
        backoffs.retain(|id, _| registry.contains(id));
        for (id, _) in registry.reachable() {
            let maintain = || {
                let Err(error) = collector.maintain(&id, volume_created) else { return true };
                if shutdown.is_triggered() {
                    // The shutdown has interrupted the work, which is no failure of the backend.
                    return true;
                }
                tracing::warn!(backend = %id, %error, "cannot maintain the packs; retrying later");
                false
            };
            backoffs.entry(id.clone()).or_default().run(maintain);
        }

        Next::Continue
    })
}
