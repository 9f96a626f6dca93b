//! Describes the copies of a journal record that an acknowledgement requires.
//!
//! Besides the policy's level, an `fsync` waits for the *metadata quorum*, the number of failure
//! domains that must have the metadata.

use crate::machine::{Candidate, LevelProgress, Locations};
use crate::policy::{Policy, Strategy};

/// The copies of a record that a caller waits for.
#[derive(Debug, Clone)]
pub struct Quorum {
    pub policy: Policy,
    /// Whether the metadata quorum is required in addition to the level's copies, as for `fsync`.
    pub with_metadata: bool,
}

impl Quorum {
    /// Returns the number of failure domains that the policy's level needs.
    pub(super) fn level_copies(&self, locations: &Locations) -> usize {
        LevelProgress::of(None, &self.policy, locations).want
    }

    /// Returns whether a backend may hold `bytes` more of this policy's file data.
    pub(super) fn allows_data(&self, location: &Candidate, bytes: u64) -> bool {
        let policy = &self.policy;
        let has_zero_weight =
            policy.strategy == Strategy::Custom && policy.weights.get(&location.id) == Some(&0);
        let is_allowed =
            policy.tiers.is_empty() && !policy.exclude.contains(&location.id) && !has_zero_weight;

        // An unavailable backend gets no records now, so its free space does not matter.
        is_allowed && (!location.available || (!location.draining && location.takes(bytes)))
    }
}
