//! Plans the copies that are made although they add no failure domain.

use super::PlanBuilder;
use crate::replication::backend::status::BackendState;
use crate::replication::machine::planning::job::Job;
use crate::replication::policy::Strategy;

impl PlanBuilder<'_> {
    /// Copies to every backend with `complete=1`, unless the policy excludes it. Nothing is queued
    /// for an unplugged disk, because a sweep follows its return.
    pub(super) fn fill_complete(&mut self) {
        let places = self.moment.places;
        for &number in &places.complete {
            if self.lacks_copy(number)
                && !places.unplugged.contains(&number)
                && !self.add_extra(number)
                && places.all[number].state != BackendState::ReadOnly
            {
                self.incomplete = Some(number);
            }
        }
    }

    /// Uses backends in the local store's own failure domain when the others cannot reach the
    /// target. Such a copy does not survive the disk, but it survives the loss of the volume
    /// folder.
    pub(super) fn fill_beside_local(&mut self) {
        let policy = self.content.policy;
        let places = self.moment.places;
        let Some(local) = places.local_replica() else { return };
        let domain = places.domain(local, policy.distinct);
        for (number, place) in places.all.iter().enumerate() {
            if self.holding.len() >= usize::from(policy.target) {
                return;
            }

            let weightless =
                policy.strategy == Strategy::Custom && policy.weights.get(&place.id) == Some(&0);
            if number != local
                && places.domain(number, policy.distinct) == domain
                && !weightless
                && self.lacks_copy(number)
            {
                self.add_extra(number);
            }
        }
    }

    /// Whether a backend may hold a copy and has none, planned or present.
    fn lacks_copy(&self, number: usize) -> bool {
        let place = &self.moment.places.all[number];
        self.content.record.refs > 0
            && place.holds_copies()
            && !self.holding.contains(&number)
            && !self.sorted.leaving.contains(&number)
            && !self.content.is_unwanted(place, self.moment)
    }

    /// Returns false if the backend cannot take the copy now.
    fn add_extra(&mut self, number: usize) -> bool {
        let place = &self.moment.places.all[number];
        let job = if self.sorted.stale.contains(&number) && place.readable {
            Job::Verify
        } else if place.given_up || !place.takes(self.content.record.stored_bytes()) {
            return false;
        } else if self.sorted.damaged.contains(&number) {
            Job::Repair
        } else {
            Job::Send
        };
        self.add(number, job);
        true
    }
}
