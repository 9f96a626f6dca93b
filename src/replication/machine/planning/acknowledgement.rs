//! The rule that acknowledges a write. File data, journal records and checkpoints all use it.
//! Performs no I/O.
//!
//! A write waits until enough failure domains hold it. The policy's level says how many are enough.
//! A write that succeeds with fewer is *degraded*.

use cairnfs_base::types::BackendId;

use super::level::LevelProgress;
use super::locations::{DomainSet, Locations};
use crate::policy::{Domain, OnDegraded};

/// A number of failure domains that must hold a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Requirement {
    /// Number of domains that hold the change.
    pub have: usize,
    /// Number of domains that must hold it.
    pub want: usize,
    /// Number of domains that hold it or can receive it now.
    pub reachable: usize,
}

/// The next step of a caller that waits for an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decision {
    /// More replicas may arrive.
    Wait,
    /// Every requirement is met.
    Succeed,
    /// The write succeeds below its level, and its replication stays queued.
    Degrade,
    /// The write fails, because this requirement is not met.
    Fail(Requirement),
}

/// The circumstances of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiter {
    /// The policy's response to a write below its level.
    pub on_degraded: OnDegraded,
    /// The deadline has passed, or replication has stopped.
    pub is_late: bool,
    /// Only the local disk has the change, and another node may take over without it.
    pub would_be_stranded: bool,
}

impl Requirement {
    /// Creates a requirement from its counts.
    #[must_use]
    pub fn new(have: usize, want: usize, reachable: usize) -> Self {
        Self { have, want, reachable }
    }

    pub(crate) fn is_met(self) -> bool {
        self.have >= self.want
    }

    pub(crate) fn is_attainable(self) -> bool {
        self.is_met() || self.reachable >= self.want
    }
}

impl From<&LevelProgress> for Requirement {
    fn from(progress: &LevelProgress) -> Self {
        Self::new(progress.have, progress.want, progress.reachable)
    }
}

impl Waiter {
    /// Creates a waiter with time left, on a volume that no other node can take over.
    #[must_use]
    pub fn new(on_degraded: OnDegraded) -> Self {
        Self { on_degraded, is_late: false, would_be_stranded: false }
    }

    /// Decides on a change that must meet all `requirements`.
    ///
    /// With [`OnDegraded::Queue`], the caller waits as long as another reachable domain may still
    /// receive the change. With [`OnDegraded::Fail`], the write fails as soon as one requirement
    /// cannot be met.
    #[must_use]
    pub fn decide(self, requirements: &[Requirement]) -> Decision {
        let mut unmet = requirements.iter().filter(|requirement| !requirement.is_met());
        let unattainable = unmet.clone().find(|requirement| !requirement.is_attainable());
        let first_unmet = unmet.clone().next();
        let Some(reported) = unattainable.or(first_unmet) else {
            return Decision::Succeed;
        };

        let is_worth_waiting = match self.on_degraded {
            OnDegraded::Fail => unattainable.is_none(),
            OnDegraded::Queue => unmet.any(|requirement| requirement.have < requirement.reachable),
        };
        if is_worth_waiting && !self.is_late {
            Decision::Wait
        } else if self.accepts_degraded() {
            Decision::Degrade
        } else {
            Decision::Fail(*reported)
        }
    }

    /// Returns whether the write may succeed although a requirement is not met.
    pub fn accepts_degraded(self) -> bool {
        self.on_degraded == OnDegraded::Queue && !self.would_be_stranded
    }
}

/// Returns the failure domains of `backends` and of the local store. Locations whose copies cannot
/// count, such as a cache, are left out.
pub(crate) fn domains_of<'b>(
    locations: &Locations,
    backends: impl IntoIterator<Item = &'b BackendId>,
    kind: Domain,
) -> DomainSet {
    let mut domains = DomainSet::default();
    let indexes = backends.into_iter().filter_map(|id| locations.number(id));
    let holders = indexes.filter(|index| locations.all[*index].holds_copies());
    for index in holders.chain(locations.local_replica()) {
        domains.insert(locations.domain(index, kind));
    }
    domains
}

#[cfg(test)]
mod tests {
    use super::*;

    const MET: Requirement = Requirement { have: 2, want: 2, reachable: 2 };
    const COMING: Requirement = Requirement { have: 1, want: 2, reachable: 2 };
    const PARTLY_COMING: Requirement = Requirement { have: 1, want: 3, reachable: 2 };
    const EXHAUSTED: Requirement = Requirement { have: 1, want: 2, reachable: 1 };

    #[test]
    fn one_unmet_requirement_prevents_success() {
        let strict = Waiter::new(OnDegraded::Fail);
        assert_eq!(strict.decide(&[MET, MET]), Decision::Succeed);
        assert_eq!(strict.decide(&[MET, COMING]), Decision::Wait);
        assert_eq!(strict.decide(&[COMING, PARTLY_COMING]), Decision::Fail(PARTLY_COMING));
        let late = Waiter { is_late: true, ..strict };
        assert_eq!(late.decide(&[MET]), Decision::Succeed);
        assert_eq!(late.decide(&[MET, COMING]), Decision::Fail(COMING));
    }

    #[test]
    fn queued_write_waits_for_every_reachable_domain() {
        let lenient = Waiter::new(OnDegraded::Queue);
        assert_eq!(lenient.decide(&[EXHAUSTED, PARTLY_COMING]), Decision::Wait);
        assert_eq!(lenient.decide(&[MET, EXHAUSTED]), Decision::Degrade);
        assert_eq!(Waiter { is_late: true, ..lenient }.decide(&[COMING]), Decision::Degrade);
        let in_cluster = Waiter { would_be_stranded: true, ..lenient };
        assert_eq!(in_cluster.decide(&[EXHAUSTED]), Decision::Fail(EXHAUSTED));
    }
}
