//! Removes a backend from the configuration and the metadata.

use std::path::PathBuf;
use std::sync::Arc;

use crate::config::Config;
use crate::metadata::{EventKind, Namespace};
use crate::protocol::failure::{Failure, failed};
use crate::replication::{Events, Registry};
use crate::runtime::failpoint;
use crate::types::BackendId;
use crate::volume::handle::Volume;

/// What is needed to let a backend go; holds the volume open no longer than itself.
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

    /// The volume has no such backend any more. A crash may leave rows that name it:
    /// they count for nothing, and are gone before one of this name comes (`add`).
    pub fn forget(&self, id: &BackendId) -> Result<(), Failure> {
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

/// Nothing is known of a backend of this name: no copies there, no state.
pub(crate) fn clear_backend_records(namespace: &Namespace, id: &BackendId) -> Result<(), Failure> {
    namespace.forget_backend(id).map_err(failed)?;
    namespace.set_backend_record(id, None).map_err(failed)?;
    namespace.engine().persist().map_err(failed)
}
