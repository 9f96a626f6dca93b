//! Makes the planner treat filesystems on one physical disk as one failure domain.
//!
//! Two partitions of a disk are different devices, and would otherwise count as two.

use std::collections::{BTreeMap, BTreeSet};

use crate::machine::planning::locations::Candidate;

/// Corrections to the device failure domains, from what is known about the physical disks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SharedDisks {
    /// Maps a device's domain to the domain of the first device on the same disk.
    pub merged: BTreeMap<String, String>,
    /// The domains of filesystems in memory, whose backends do not count as durable.
    pub volatile: BTreeSet<String>,
}

impl SharedDisks {
    /// Returns `location` with its device domain and its durability corrected.
    pub(super) fn applied_to(&self, mut location: Candidate) -> Candidate {
        // The domains of a location are its device, host, site and provider, in that order.
        let device = &mut location.domains[0];
        location.durable &= location.id.is_local() || !self.volatile.contains(device);
        if let Some(first) = self.merged.get(device) {
            device.clone_from(first);
        }
        location
    }
}
