//! Plans the extra copies, which are made even if they add no failure domain.
//!
//! A failure domain normally gets one copy of a file. There are three exceptions: backends that
//! must hold every file, the copy off this machine, and backends that share the local store's disk.

use super::PlanBuilder;
use crate::backend::status::BackendState;
use crate::machine::planning::job::Job;
use crate::machine::planning::placement::best_first;

impl PlanBuilder<'_> {
    /// Copies to every backend that must hold all files, unless the policy excludes it. Nothing is
    /// queued for an unplugged disk, because all contents are planned again when it returns.
    pub(super) fn fill_complete(&mut self) {
        let locations = self.moment.places;
        if locations.complete.is_empty() && !locations.mirrors(self.content.policy) {
            return;
        }

        for index in 0..locations.all.len() {
            let is_missing =
                locations.must_hold(index, self.content.policy) && self.lacks_copy(index);
            if !is_missing || locations.unplugged.contains(&index) {
                continue;
            }
            let is_planned = self.add_extra(index);
            if !is_planned && locations.all[index].state != BackendState::ReadOnly {
                self.blocked_complete_backend = Some(index);
            }
        }
    }

    /// Copies to the best backend on another host, unless one has a copy or is about to get one.
    pub(super) fn fill_off_machine(&mut self) {
        let policy = self.content.policy;
        let record = self.content.record;
        let locations = self.moment.places;
        if record.refs == 0
            || !locations.places_off_machine(record, policy)
            || self.holding.iter().any(|index| locations.is_off_machine(*index))
        {
            return;
        }

        // Verifying a stale replica is cheaper than uploading a new one.
        let wanted = self.wanted(1, None, &[]);
        let mut destinations = best_first(&wanted, &self.classified.damaged, locations);
        destinations.retain(|index| {
            locations.is_off_machine_destination(*index, policy) && self.lacks_copy(*index)
        });
        destinations.sort_by_key(|index| !self.classified.stale.contains(index));

        let is_planned = destinations.iter().any(|index| self.add_extra(*index));
        if !is_planned {
            self.blocked_off_machine_backend = destinations.first().copied();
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

            if index != local
                && locations.domain(index, policy.distinct) == domain
                && !policy.has_zero_weight(&location.id)
                && self.lacks_copy(index)
            {
                self.add_extra(index);
            }
        }
    }

    /// Returns why an extra copy cannot be made now, or `None` if none is missing.
    pub(super) fn blocked_extra_reason(&self) -> Option<String> {
        let locations = self.moment.places;
        if let Some(index) = self.blocked_off_machine_backend {
            let id = &locations.all[index].id;
            return Some(format!("no copy is off this machine, and {id} cannot take one now"));
        }

        let index = self.blocked_complete_backend?;
        let id = &locations.all[index].id;
        let role =
            if locations.complete.contains(&index) { "has complete=1" } else { "gets every file" };
        Some(format!("{id} {role} and cannot take a copy now"))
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
