//! Reads the data of an earlier state from the volume, and finds out which locations can supply it.
//!
//! A snapshot or restore point can name a file whose data is lost, or is only on a backend that is
//! unreachable. A restore leaves such files out, and [`VolumeSources`] tells it which they are. A
//! listing relies on the known health of the backends, while a restore probes them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::copy::node::Content;
use cairnfs_archive::copy::source::FileData;
use cairnfs_backends::Presence;
use cairnfs_base::content::LeafSpan;
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::error::damaged;
use cairnfs_base::types::{BackendId, Cid, cid};
use cairnfs_metadata::{Availability, Catalog, MetadataError, Sources};
use cairnfs_replication::{Evictor, Registry, ReplicationError, Wanted};
use cairnfs_volume::Volume;
use parking_lot::Mutex;

/// A backend that stays silent for this long counts as unreachable.
const PROBE_DEADLINE: Duration = Duration::from_secs(15);
/// Number of blocks that one presence request asks about.
const PRESENCE_BATCH: usize = 512;
/// The cache of a volume that is not mounted is trimmed after this much data.
const EVICTION_BYTES: u64 = 256 << 20;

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

/// The files of a volume as the source of a copy.
pub(crate) struct VolumeData<'v> {
    volume: &'v Volume,
    sources: OnceCell<Arc<VolumeSources>>,
    /// The bytes that were loaded since the cache was last trimmed.
    loaded_bytes: Cell<u64>,
    /// Whether the volume has no eviction thread, so that reading has to trim its cache.
    trims_cache: bool,
    /// The number of files that [`FileData::check`] has refused for an unreachable backend.
    pub unreachable_files: Cell<u64>,
    pub unreachable_backends: RefCell<BTreeSet<BackendId>>,
}

impl<'v> VolumeData<'v> {
    /// The reason that [`FileData::check`] gives for a content that no reachable location has.
    pub const UNAVAILABLE: &'static str = "no reachable location has its content";

    pub fn of(volume: &'v Volume) -> Self {
        Self {
            volume,
            sources: OnceCell::new(),
            loaded_bytes: Cell::default(),
            trims_cache: false,
            unreachable_files: Cell::default(),
            unreachable_backends: RefCell::default(),
        }
    }

    /// Like [`Self::of`], for a volume that is not mounted.
    pub fn of_unmounted(volume: &'v Volume) -> Self {
        Self { trims_cache: true, ..Self::of(volume) }
    }

    /// Returns the volume's locations, each of which is probed when it is first needed.
    pub fn sources(&self) -> &Arc<VolumeSources> {
        self.sources.get_or_init(|| VolumeSources::probing(self.volume))
    }

    pub fn availability(&self, content: &Content) -> Result<Availability, MetadataError> {
        self.volume.namespace.deltas.availability(&content.root, self.sources().as_ref())
    }
}

/// Converts a failure to fetch, which affects only one file if no copy of its data is left.
fn fetch_failure(error: ReplicationError) -> BackupError {
    match error {
        ReplicationError::NoGoodCopy { .. } => BackupError::Damaged(error.to_string()),
        error => damaged(error).into(),
    }
}

impl FileData for VolumeData<'_> {
    fn block(&self, root: &Cid, id: &Cid) -> Result<Bytes, BackupError> {
        if self.trims_cache && self.loaded_bytes.get() >= EVICTION_BYTES {
            self.loaded_bytes.set(0);
            if let Err(error) = self.volume.evictor.pass() {
                tracing::warn!(%error, "cannot trim the cache of the copy's source");
            }
        }

        let fetched = self.volume.replicator.fetch_of(root, id);
        let block = fetched.map_err(|error| BackupError::Damaged(error.to_string()))?;
        self.loaded_bytes.set(self.loaded_bytes.get() + block.len() as u64);
        Ok(block)
    }

    fn prefetch(&self, leaf: &LeafSpan) {
        // After an error the prefetch is skipped. The read itself then reports the error.
        let replicator = &self.volume.replicator;
        if !replicator.is_here(&leaf.cid).unwrap_or(true) {
            let is_whole_file = true;
            replicator.ahead(&Wanted { bytes: leaf.len, ..Wanted::new(leaf.cid) }, is_whole_file);
        }
    }

    fn check(&self, content: &Content) -> Result<(), BackupError> {
        // Nothing has kept the blocks of a content in the trash, so its record proves too little.
        if content.stored.is_some() {
            return self
                .volume
                .replicator
                .fetch_all(&[content.root])
                .map(drop)
                .map_err(fetch_failure);
        }

        match self.availability(content)? {
            Availability::Readable => return Ok(()),
            Availability::Unreachable(backends) => {
                self.unreachable_files.set(self.unreachable_files.get() + 1);
                self.unreachable_backends.borrow_mut().extend(backends);
            }
            Availability::Lost => {}
        }
        Err(BackupError::Damaged(Self::UNAVAILABLE.into()))
    }
}
