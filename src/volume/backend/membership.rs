//! Removes a backend from the configuration and the metadata.
//!
//! The backend first gets a tombstone, which lists the remaining backends. A machine that knows
//! only the removed backend finds the volume through it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{Bridge, failpoint};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{BackendId, VolumeId};
use cairnfs_metadata::{EventKind, Namespace};
use cairnfs_replication::{
    AlarmKind, BackendList, Checkpointer, Events, Registry, Tombstone, WHOLE_POINT_ALARM,
};

use crate::config::Config;
use crate::handle::Volume;

const TOMBSTONE_DEADLINE: Duration = Duration::from_secs(10);

/// Returns the backends' URLs by id, without their sources of credentials.
pub fn public_urls(specs: &[BackendSpec]) -> BTreeMap<String, String> {
    specs.iter().map(|spec| (spec.id.to_string(), spec.without_auth().url)).collect()
}

/// The components needed to remove a backend. They stay open until this value is dropped.
pub struct Membership {
    pub dir: PathBuf,
    pub namespace: Arc<Namespace>,
    pub registry: Arc<Registry>,
    pub events: Events,
    checkpointer: Arc<Checkpointer>,
    bridge: Bridge,
    volume: VolumeId,
}

impl Membership {
    pub fn new(volume: &Volume) -> Self {
        Self {
            dir: volume.dir.clone(),
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            events: volume.events.clone(),
            checkpointer: Arc::clone(&volume.checkpointer),
            bridge: volume.bridge.clone(),
            volume: volume.identity.id,
        }
    }

    /// Writes the tombstone to backend `id`, unless it is not open or is read-only.
    fn write_tombstone(&self, id: &BackendId) -> Result<()> {
        let Some(backend) = self.registry.get(id) else { return Ok(()) };
        if backend.capabilities().read_only {
            return Ok(());
        }

        let mut backends = public_urls(&self.registry.specs());
        let url = backends.remove(id.as_str()).unwrap_or_default();
        // The new list of backends applies from the next checkpoint on.
        let last_sequence = self.checkpointer.newest().map_or(0, |(manifest, _)| manifest.sequence);
        let sequence = last_sequence + 1;
        let markers = self.registry.markers();
        let tombstone = Tombstone { url, remaining: BackendList { sequence, backends, markers } };

        let write = tombstone.write(backend.as_ref(), &self.volume);
        self.bridge.wait_unless_stalled(TOMBSTONE_DEADLINE, write).map_err(failed)?.map_err(failed)
    }

    /// Removes a backend from the volume.
    ///
    /// A crash may leave metadata records that refer to the backend. They are ignored, and `cairn
    /// backend add` clears them before it reuses the id.
    pub fn forget(&self, id: &BackendId) -> Result<()> {
        if let Err(error) = self.write_tombstone(id) {
            tracing::warn!(%error, backend = %id, "cannot mark the backend as removed");
        }

        let _membership_lock = self.registry.arrange();
        let mut specs = self.registry.specs();
        specs.retain(|spec| spec.id != *id);
        Config::set_backends(&self.dir, &specs).map_err(failed)?;
        self.registry.remove(id);
        failpoint::reach("daemon.remove.configured");

        clear_backend_records(&self.namespace, id)?;
        // Clear the alarm that says that the backend's last complete restore point cannot advance.
        self.events.clear(AlarmKind::Capacity, &format!("{id}{WHOLE_POINT_ALARM}"));
        self.events.emit(EventKind::BackendRemoved, id.as_str(), "");
        self.events.flush();
        Ok(())
    }
}

/// Durably deletes the replica records and the state of backend `id`.
pub fn clear_backend_records(namespace: &Namespace, id: &BackendId) -> Result<()> {
    // `whole` tracks the newest restore point of which each backend has all the data.
    namespace.whole.forget(id)?;
    let is_draining = false;
    namespace.facts.note_draining(id, is_draining)?;
    namespace.forget_backend(id)?;
    namespace.set_backend_record(id, None)?;
    namespace.engine().persist().map_err(failed)
}
