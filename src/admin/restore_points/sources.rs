//! Finds out which locations can supply the data of an earlier state.
//!
//! A snapshot or restore point can name a file whose data is lost, or is only on a backend that is
//! unreachable. A restore leaves such files out, and [`VolumeSources`] tells it which they are. A
//! listing relies on the known health of the backends, while a restore probes them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::Presence;
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{BackendId, Cid, cid};
use cairnfs_metadata::{Catalog, MetadataError, Sources};
use cairnfs_replication::{Evictor, Registry};
use cairnfs_volume::Volume;
use parking_lot::Mutex;

/// A backend that stays silent for this long counts as unreachable.
const PROBE_DEADLINE: Duration = Duration::from_secs(15);
/// Number of blocks that one presence request asks about.
const PRESENCE_BATCH: usize = 512;

/// The locations of an open volume.
pub(crate) struct VolumeSources {
    catalog: Arc<Catalog>,
    registry: Arc<Registry>,
    evictor: Arc<Evictor>,
    bridge: Bridge,
    /// The result of each backend's probe, or `None` if the known health is trusted.
    probe_results: Option<Mutex<HashMap<BackendId, bool>>>,
}

impl VolumeSources {
    /// Returns sources that trust the known health of the backends, for a listing.
    pub fn as_known(volume: &Volume) -> Self {
        Self {
            catalog: Arc::clone(&volume.namespace.catalog),
            registry: Arc::clone(&volume.registry),
            evictor: Arc::clone(&volume.evictor),
            bridge: volume.bridge.clone(),
            probe_results: None,
        }
    }

    /// Returns sources that probe each backend once, when it is first needed. A disk may have been
    /// unplugged minutes before the next regular probe.
    pub fn probing(volume: &Volume) -> Arc<Self> {
        volume.replicator.probe_removable_disks();
        Arc::new(Self { probe_results: Some(Mutex::default()), ..Self::as_known(volume) })
    }

    /// Returns whether each of these blocks is on a reachable backend.
    fn are_on_backends(&self, mut blocks: Vec<Cid>) -> bool {
        for (id, backend) in self.registry.reachable() {
            let mut absent = Vec::new();
            for batch in blocks.chunks(PRESENCE_BATCH) {
                // Blocks that this backend cannot confirm are looked for on the next one.
                if !self.is_reachable(&id) {
                    absent.extend_from_slice(batch);
                    continue;
                }
                let response =
                    self.bridge.wait_unless_stalled(PROBE_DEADLINE, backend.presence(batch));
                let Ok(Ok(presences)) = response else {
                    absent.extend_from_slice(batch);
                    continue;
                };

                let unconfirmed = batch
                    .iter()
                    .zip(presences)
                    .filter(|(_, presence)| !matches!(presence, Presence::Present(_)));
                absent.extend(unconfirmed.map(|(block, _)| *block));
            }
            blocks = absent;
        }

        blocks.is_empty()
    }

    /// Returns whether the backend answers a listing request in time.
    fn probe(&self, id: &BackendId) -> bool {
        let Some(backend) = self.registry.get(id) else { return false };
        match self.bridge.wait_unless_stalled(PROBE_DEADLINE, backend.names("volumes/")) {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => {
                self.registry.verification_failed(id, &error);
                false
            }
            Err(error) => {
                tracing::warn!(%error, backend = %id, "the backend does not respond to a restore");
                false
            }
        }
    }
}

impl Sources for VolumeSources {
    fn is_reachable(&self, id: &BackendId) -> bool {
        match &self.probe_results {
            Some(probe_results) => {
                *probe_results.lock().entry(id.clone()).or_insert_with(|| self.probe(id))
            }
            None => self.registry.get(id).is_some(),
        }
    }

    fn has_unrecorded(&self, root: &Cid) -> Result<bool, MetadataError> {
        // Unless the local store is a cache, it records a replica of each file that it has. The
        // only exception is a partly edited file, and a single raw block is never partly edited.
        if root.codec() == cid::RAW && !self.registry.is_local_cache() {
            return Ok(false);
        }

        let missing = self.evictor.missing_blocks(root);
        let missing = missing.map_err(|error| MetadataError::Storage(error.to_string()))?;
        if missing.is_empty() {
            return Ok(true);
        }
        if missing.contains(root) {
            return Ok(false);
        }

        // The missing blocks may be on the backends. Asking is slow, so sources that do not probe
        // ask only about a version that they would otherwise report as lost.
        let is_recorded = self.catalog.content(root)?.is_some_and(|record| record.is_elsewhere());
        let should_query_backends = self.probe_results.is_some() || !is_recorded;
        Ok(should_query_backends && self.are_on_backends(missing))
    }
}
