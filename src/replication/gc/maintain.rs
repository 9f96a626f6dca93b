//! The upkeep of a backend's packs between GC passes.

use super::collector::BackendCollector;
use crate::replication::checkpoint::transfer::Source;
use crate::replication::error::ReplicationError;
use crate::types::BackendId;

impl BackendCollector {
    /// Updates a backend's stored index and deletes its replaced packs, if either is due. Makes no
    /// request otherwise.
    pub(crate) fn maintain(&self, id: &BackendId) -> Result<(), ReplicationError> {
        let Some((backend, down)) = self.shared.registry.get_with_cancel(id) else { return Ok(()) };
        let places = self.shared.registry.places();
        let takes_writes = places.get(id).is_some_and(|place| place.available && !place.paused);
        if !takes_writes || !backend.needs_maintenance() {
            return Ok(());
        }
        self.shared.registry.activity().note();
        let calls = self.shared.calls.until(down);
        self.checkpointer.verify_claim(id, &Source { backend: &backend, bridge: &calls.bridge })?;
        calls.wait(backend.maintain())
    }
}
