//! Removes a backend from the configuration and the metadata.

use std::path::PathBuf;
use std::sync::Arc;

use crate::config::Config;
use crate::metadata::{EventKind, Namespace};
use crate::replication::{Events, Registry};
use crate::runtime::failpoint;
use crate::types::BackendId;
use crate::types::error::{Result, failed};
use crate::volume::handle::Volume;

/// The components needed to remove a backend. They stay open until this value is dropped.
pub(crate) struct Membership {
    pub(crate) dir: PathBuf,
    pub namespace: Arc<Namespace>,
    pub registry: Arc<Registry>,
    pub events: Events,
}

impl Membership {
    pub fn new(volume: &Volume) -> Self {
        Self {
            dir: volume.dir.clone(),
            namespace: Arc::clone(&volume.namespace),
            registry: Arc::clone(&volume.registry),
            events: volume.events.clone(),
        }
    }

    /// Removes a backend from the volume.
    ///
    /// A crash may leave rows that refer to the backend. They are ignored, and `add` clears them
    /// before it reuses the id.
    pub fn forget(&self, id: &BackendId) -> Result<()> {
        let _alone = self.registry.arrange();
        let mut specs = self.registry.specs();
        specs.retain(|spec| spec.id != *id);
        Config::set_backends(&self.dir, &specs).map_err(failed)?;
        self.registry.remove(id);
        failpoint::reach("daemon.remove.configured");
        clear_backend_records(&self.namespace, id)?;
        self.events.emit(EventKind::BackendRemoved, id.as_str(), "");
        self.events.flush();
        Ok(())
    }
}

/// Durably deletes the replica records and the state of backend `id`.
pub(crate) fn clear_backend_records(namespace: &Namespace, id: &BackendId) -> Result<()> {
    namespace.forget_backend(id).map_err(failed)?;
    namespace.set_backend_record(id, None).map_err(failed)?;
    namespace.engine().persist().map_err(failed)
}
