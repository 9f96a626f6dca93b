//! Decides whether a set of backends satisfies an acknowledgement.

use crate::replication::machine::{Candidate, LevelProgress, Locations};
use crate::replication::policy::{Policy, Strategy};

/// The copies of a record that a caller waits for.
#[derive(Debug, Clone)]
pub(crate) struct Quorum {
    pub policy: Policy,
    /// As for `fsync`, the metadata quorum is needed in addition to the level's copies.
    pub with_metadata: bool,
}

impl Quorum {
    /// Returns the number of failure domains that the policy's level needs.
    pub(super) fn level_copies(&self, places: &Locations) -> usize {
        LevelProgress::of(None, &self.policy, places).want
    }

    /// Returns whether a backend may hold `bytes` more of this policy's file data.
    pub(super) fn allows_data(&self, place: &Candidate, bytes: u64) -> bool {
        let policy = &self.policy;
        let weightless =
            policy.strategy == Strategy::Custom && policy.weights.get(&place.id) == Some(&0);
        policy.tiers.is_empty()
            && !policy.exclude.contains(&place.id)
            && !weightless
            && (!place.available || (!place.draining && place.takes(bytes)))
    }
}
