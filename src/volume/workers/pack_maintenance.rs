//! Keeps the pack index on each backend up to date, scrubs the packs' labels, and deletes replaced
//! packs after their grace period.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::attempts::Attempts;
use crate::runtime::{Next, Schedule, Worker};
use crate::types::BackendId;
use crate::volume::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the thread that maintains the packs of each reachable backend, with backoff after
/// failures.
pub(crate) fn start(volume: &Volume) -> std::io::Result<()> {
    let collector = Arc::clone(&volume.collector);
    let registry = Arc::clone(&volume.registry);
    let schedule =
        Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), registry.activity().clone());
    let shutdown = volume.shutdown.clone();
    let created = volume.identity.created;
    let mut backoffs: HashMap<BackendId, Attempts> = HashMap::new();
    Worker::new("cairn-packs").every(schedule, move || {
        backoffs.retain(|id, _| registry.contains(id));
        for (id, _) in registry.reachable() {
            backoffs.entry(id.clone()).or_default().run(|| match collector.maintain(&id, created) {
                Err(error) if !shutdown.is_triggered() => {
                    tracing::warn!(backend = %id, %error, "cannot maintain the packs; retrying later");
                    false
                }
                _ => true,
            });
        }

        Next::Continue
    })
}
