//! Caches the snapshot of all backends and the local store that the replication planner reads.
//!
//! The snapshot is needed for every result that is recorded and for every scan, so it is rebuilt
//! only after the backend table has changed.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::machine::planning::locations::Locations;

/// The last snapshot of a backend table, kept until the table changes.
#[derive(Debug, Default)]
pub(super) struct LocationsCache {
    snapshot: Mutex<Option<Arc<Locations>>>,
}

impl LocationsCache {
    /// Returns the cached snapshot. If there is none, calls `build` with the cache locked.
    pub fn get_or_build(&self, build: impl FnOnce() -> Locations) -> Arc<Locations> {
        let mut snapshot = self.snapshot.lock();
        Arc::clone(snapshot.get_or_insert_with(|| Arc::new(build())))
    }

    pub fn clear(&mut self) {
        *self.snapshot.get_mut() = None;
    }
}

/// A clone starts with an empty cache, because its table changes independently.
impl Clone for LocationsCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}
