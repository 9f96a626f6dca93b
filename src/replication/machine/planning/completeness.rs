//! Decides whether a policy gives a backend every file, or only a share. Performs no I/O.
//!
//! A backend with every file can restore the volume alone. It gets them all if it is configured
//! with `complete=1`, or if the policy's target is so high that placement needs every eligible
//! location. Copies count once per failure domain.
//!
//! A volume with more backends than that either *mirrors* its files to all of them, or *pools* them
//! and gives each a share. It starts to mirror when a further backend would otherwise make it pool,
//! and does so for each policy whose `max` allows it and that does not ask for pooling.

use cairnfs_base::types::BackendId;
use cairnfs_metadata::{ContentRecord, CopyRecord};

use super::locations::{Candidate, DomainSet, Locations, Standing};
use crate::backend::status::BackendState;
use crate::policy::{Policy, Strategy};

/// Returns whether placement may choose a location, now or after an outage.
fn is_eligible(location: &Candidate, policy: &Policy) -> bool {
    let has_zero_weight = policy.has_zero_weight(&location.id);
    let takes_copies = location.state != BackendState::ReadOnly && !location.draining;

    location.holds_copies()
        && (location.id.is_local() || (takes_copies && !has_zero_weight))
        && !policy.exclude.contains(&location.id)
}

impl Policy {
    /// Returns whether the policy's weights give a backend no replica.
    #[inline]
    #[doc(hidden)]
    pub fn has_zero_weight(&self, id: &BackendId) -> bool {
        self.strategy == Strategy::Custom && self.weights.get(id) == Some(&0)
    }

    /// Returns whether the policy says how to choose among backends.
    fn ranks_backends(&self) -> bool {
        self.strategy != Strategy::default()
            || !self.weights.is_empty()
            || !self.tiers.is_empty()
            || !self.prefer.is_empty()
    }
}

impl Locations {
    /// Returns whether the owner has asked for pooling, in `policy` or in a backend's URL.
    pub fn is_pooling_chosen(&self, policy: &Policy) -> bool {
        self.has_pooled_backend || policy.ranks_backends()
    }

    /// Returns how many copies a file has if every location that `policy` allows gets one.
    pub fn copies_if_mirrored(&self, policy: &Policy) -> usize {
        self.all.iter().filter(|location| is_eligible(location, policy)).count()
    }

    /// Returns whether the files with `policy` go to every backend.
    pub(crate) fn mirrors(&self, policy: &Policy) -> bool {
        // A lower target than the volume had when it began to mirror asks for fewer copies.
        self.placement.mirrored_target.is_some_and(|target| policy.target >= target)
            && !self.is_pooling_chosen(policy)
            && self.copies_if_mirrored(policy) <= usize::from(policy.max)
    }

    /// Returns whether the location with this `index` gets the files with `policy` even if they
    /// have reached their target without it.
    pub(crate) fn must_hold(&self, index: usize, policy: &Policy) -> bool {
        let location = &self.all[index];
        self.complete.contains(&index)
            || (self.mirrors(policy) && !location.id.is_local() && is_eligible(location, policy))
    }

    /// Returns the backends that take copies under `policy`, but only of some files.
    pub fn partial_backends(&self, policy: &Policy) -> impl Iterator<Item = &Candidate> {
        self.all.iter().filter(move |location| {
            let is_backend = !location.id.is_local() && is_eligible(location, policy);
            is_backend && !self.gets_every_file(&location.id, policy)
        })
    }

    /// Returns whether `policy` places every content on the backend, whatever the content's CID.
    pub fn gets_every_file(&self, id: &BackendId, policy: &Policy) -> bool {
        let Some(index) = self.number(id) else { return false };
        // Nothing is deleted from a backend that is read-only, and it may be writable again soon.
        let location = Candidate { state: BackendState::Up, ..self.all[index].clone() };
        // A backend that is configured as complete gets every file, regardless of the target.
        if self.complete.contains(&index) {
            // A cluster's voting store keeps its replicas even while it is being drained.
            let is_leaving = location.draining && !self.voters.contains(id);
            return location.holds_copies() && !is_leaving && !policy.exclude.contains(id);
        }
        if !is_eligible(&location, policy) {
            return false;
        }

        self.mirrors(policy)
            || self.gets_every_off_machine_copy(index, policy)
            || (policy.tiers.is_empty() && self.is_always_chosen(index, policy))
    }

    /// Returns whether the policy's target is so high that placement never has to choose between
    /// the eligible location with this `index` and another.
    fn is_always_chosen(&self, index: usize, policy: &Policy) -> bool {
        let own_domain = self.domain(index, policy.distinct);
        let mut domains = DomainSet::default();
        let mut eligible_count = 1;
        let mut shares_domain = false;
        domains.insert(own_domain);
        for (other, candidate) in self.all.iter().enumerate() {
            if other != index && is_eligible(candidate, policy) {
                let domain = self.domain(other, policy.distinct);
                domains.insert(domain);
                eligible_count += 1;
                shares_domain |= domain == own_domain;
            }
        }

        // A domain normally gets one copy, so backends that share one compete for it. Only the
        // local store's own domain gets more.
        let target = usize::from(policy.target);
        let local_domain = self.local_replica().map(|local| self.domain(local, policy.distinct));
        if shares_domain {
            return local_domain == Some(own_domain) && eligible_count <= target;
        }
        domains.len() <= target
    }

    /// Returns whether a backend has a good replica that needs no new verification in order to
    /// count. The backend need not be reachable now.
    pub(crate) fn has_trusted_copy(&self, record: &ContentRecord, id: &BackendId) -> bool {
        let trusted_since = self.get(id).map(|location| location.trusted_since);
        let is_trusted =
            |copy: &CopyRecord| trusted_since.is_some_and(|trusted_since| copy.at >= trusted_since);
        record.good_copies().any(|copy| copy.backend == *id && is_trusted(copy))
    }

    /// Returns the backends whose replicas count, and that are not being drained.
    pub(crate) fn lasting_holders<'p>(
        &'p self,
        record: &'p ContentRecord,
    ) -> impl Iterator<Item = &'p Candidate> {
        let standings = record.copies.iter().filter_map(|copy| self.standing(copy));
        let good = standings.filter(|(_, standing)| *standing == Standing::Good);
        let holders = good.map(|(index, _)| &self.all[index]);
        holders.filter(|location| !location.id.is_local() && !location.draining)
    }
}
