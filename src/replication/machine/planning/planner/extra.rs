//! Plans the extra copies, which are made even if they add no failure domain.
//!
//! A *failure domain* is storage that fails as a unit, and normally gets one copy of a file. There
//! are two exceptions: backends configured with `complete=1`, which get every file, and backends
//! that share the local store's disk.

use super::PlanBuilder;
use crate::replication::backend::status::BackendState;
use crate::replication::machine::planning::job::Job;
use crate::replication::policy::Strategy;

impl PlanBuilder<'_> {
    /// Copies to every backend with `complete=1`, unless the policy excludes it. Nothing is queued
    /// for an unplugged disk, because all contents are planned again when it returns.
    pub(super) fn fill_complete(&mut self) {
        let locations = self.moment.places;
        for &index in &locations.complete {
            if !self.lacks_copy(index) || locations.unplugged.contains(&index) {
                continue;
            }
            let is_planned = self.add_extra(index);
            if !is_planned && locations.all[index].state != BackendState::ReadOnly {
                self.blocked_complete_backend = Some(index);
            }
        }
    }

    /// Uses backends in the local store's own failure domain when the others cannot reach the
    /// target. Such a copy does not survive the disk, but it survives the loss of the volume
    /// folder.
    pub(super) fn fill_beside_local(&mut self) {
        let policy = self.content.policy;
        let locations = self.moment.places;
        let Some(local) = locations.local_replica() else { return };
        let domain = locations.domain(local, policy.distinct);
        for (index, location) in locations.all.iter().enumerate() {
            if self.holding.len() >= usize::from(policy.target) {
                return;
            }

            let has_zero_weight =
                policy.strategy == Strategy::Custom && policy.weights.get(&location.id) == Some(&0);
            if index != local
                && locations.domain(index, policy.distinct) == domain
                && !has_zero_weight
                && self.lacks_copy(index)
            {
                self.add_extra(index);
            }
        }
    }

    /// Returns whether the location with this index may hold a copy and has none, planned or
    /// present.
    fn lacks_copy(&self, index: usize) -> bool {
        let location = &self.moment.places.all[index];
        let is_referenced = self.content.record.refs > 0;
        is_referenced
            && location.holds_copies()
            && !self.holding.contains(&index)
            && !self.classified.leaving.contains(&index)
            && !self.content.is_unwanted(location, self.moment)
    }

    /// Plans a copy at the location with this index. Returns false if it cannot take one now.
    fn add_extra(&mut self, index: usize) -> bool {
        let location = &self.moment.places.all[index];
        let job = if self.classified.stale.contains(&index) && location.readable {
            Job::Verify
        } else if location.given_up || !location.takes(self.content.record.stored_bytes()) {
            return false;
        } else if self.classified.damaged.contains(&index) {
            Job::Repair
        } else {
            Job::Send
        };
        self.add(index, job);
        true
    }
}
