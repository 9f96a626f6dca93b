//! Derives the status of a recorded replica, so that every interface shows the same one.
//!
//! A record says what was last seen. Whether that still holds also depends on its backend, which
//! may have been unreachable for too long, or be draining.

use std::sync::Arc;

use cairnfs_metadata::{CopyRecord, CopyState};

use super::pins::{CopyStatus, recorded_status};
use crate::machine::{Locations, Standing};
use crate::replicator::Replicator;

/// A snapshot of the backends' state, from which the status of any replica can be derived.
pub struct CopyStates {
    locations: Arc<Locations>,
}

impl Replicator {
    pub fn copy_states(&self) -> CopyStates {
        CopyStates { locations: self.shared.registry.locations() }
    }
}

impl CopyStates {
    /// Returns the status that `cairn pin status` shows. Returns `None` for a replica that was
    /// released, or whose backend has left the volume.
    pub fn status(&self, copy: &CopyRecord) -> Option<CopyStatus> {
        let (index, standing) = self.locations.standing(copy)?;
        let is_draining = self.locations.all.get(index)?.draining;
        if standing == Standing::Released {
            return None;
        }

        // These two affect only the reason for the status, which is not needed here.
        let job = None;
        let stuck_reason = "";
        Some(recorded_status(copy, standing, job, is_draining, stuck_reason).status)
    }

    /// Returns the name of the status, or `released` for a replica that has none.
    pub fn name(&self, copy: &CopyRecord) -> &'static str {
        self.status(copy).map_or(CopyState::Released.as_str(), CopyStatus::name)
    }
}
