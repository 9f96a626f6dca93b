//! The names that public methods had in earlier releases. Each calls the method that replaced it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::backend::registry::Registry;
use super::checkpoint::event_files::EventFiles;
use super::error::Result;
use super::fetch::fetcher::Wanted;
use super::fetch::replica_locations::ReplicaLocations;
use super::machine::{BackendQueues, BackendTable, Locations, Machine};
use super::replicator::Replicator;
use crate::metadata::EventLog;
use crate::types::Cid;

impl Replicator {
    /// The released name of [`Self::fetch_block`].
    pub fn bring(&self, wanted: Wanted) -> impl Future<Output = Result<Bytes>> + Send + use<> {
        self.fetch_block(wanted)
    }

    /// The released name of [`Self::replica_locations`].
    pub fn whereabouts(&self, root: &Cid) -> Result<ReplicaLocations> {
        self.replica_locations(root)
    }

    /// The released name of [`Self::rescan_all`].
    pub fn look_at_all(&self) {
        self.rescan_all();
    }
}

impl Registry {
    /// The released name of [`Self::backend_table`].
    pub fn fleet(&self) -> &Arc<RwLock<BackendTable>> {
        self.backend_table()
    }
}

impl EventFiles {
    /// The released name of [`Self::synchronize`].
    pub fn bring(&self, log: &EventLog) {
        self.synchronize(log);
    }
}

impl Machine {
    /// The released name of [`Self::backend_table`].
    #[must_use]
    pub fn fleet(&self) -> &RwLock<BackendTable> {
        self.backend_table()
    }

    /// The released name of [`Self::queues`].
    #[must_use]
    pub fn lanes(&self) -> &Mutex<BackendQueues> {
        self.queues()
    }

    /// The released name of [`Self::locations`].
    #[must_use]
    pub fn places(&self) -> Arc<Locations> {
        self.locations()
    }
}

impl BackendTable {
    /// The released name of [`Self::locations`].
    #[must_use]
    pub fn places(&self) -> Arc<Locations> {
        self.locations()
    }
}
