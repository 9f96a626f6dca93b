//! Decides whether a policy gives a backend every file, or only a share. Performs no I/O.
//!
//! A backend with every file can restore the volume alone. It gets them all if it is configured
//! with `complete=1`, or if the policy's *target* (the number of copies to keep) is so high that
//! placement needs every eligible location. Copies count once per *failure domain*, which is
//! storage that fails as a unit.

use super::locations::{Candidate, DomainSet, Locations, Standing};
use crate::metadata::{ContentRecord, CopyRecord};
use crate::replication::backend::status::BackendState;
use crate::replication::policy::{Policy, Strategy};
use crate::types::BackendId;

/// Returns whether placement may choose a location, now or after an outage.
fn is_eligible(location: &Candidate, policy: &Policy) -> bool {
    let has_zero_weight =
        policy.strategy == Strategy::Custom && policy.weights.get(&location.id) == Some(&0);
    let takes_copies = location.state != BackendState::ReadOnly && !location.draining;

    location.holds_copies()
        && (location.id.is_local() || (takes_copies && !has_zero_weight))
        && !policy.exclude.contains(&location.id)
}

impl Locations {
    /// Returns whether `policy` places every content on the backend, whatever the content's CID.
    pub(crate) fn gets_every_file(&self, id: &BackendId, policy: &Policy) -> bool {
        let Some(index) = self.number(id) else { return false };
        // Nothing is deleted from a backend that is read-only, and it may be writable again soon.
        let location = Candidate { state: BackendState::Up, ..self.all[index].clone() };
        // A backend that is configured as complete gets every file, regardless of the target.
        if self.complete.contains(&index) {
            // A cluster's voting store keeps its replicas even while it is being drained.
            let is_leaving = location.draining && !self.voters.contains(id);
            return location.holds_copies() && !is_leaving && !policy.exclude.contains(id);
        }
        if !is_eligible(&location, policy) || !policy.tiers.is_empty() {
            return false;
        }

        self.is_always_chosen(index, policy)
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
