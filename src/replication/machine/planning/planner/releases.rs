//! Decides which replicas are surplus, and when they may be released and deleted.
//!
//! A replica is removed in two steps. A release only marks its record, and garbage collection
//! deletes its blocks later. Both steps need enough recently verified replicas in other failure
//! domains, so the planner schedules those verifications first.
//!
//! A verification is *fresh* if it hashed every byte within [`Moment::proof_age`]. Locations are
//! referred to by their index in the snapshot.

use cairnfs_base::types::BackendId;

use super::{ClassifiedCopies, Content, KeptCopy, Moment, Verdict, is_active, of_tier, plan};
use crate::backend::status::BackendState;
use crate::machine::planning::job::{Job, Plan};
use crate::machine::planning::locations::{Candidate, DomainSet};
use crate::machine::planning::placement::{Rank, Ranking};

/// A replica that could be released, with the criteria by which it is sorted.
struct RankedCopy<'l> {
    index: usize,
    merits: Merits,
    rank: Rank,
    id: &'l BackendId,
}

/// The reasons to keep a replica, the strongest first. The lowest value is released first.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate criterion")]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Merits {
    /// A tier rule would recreate the replica if it were released.
    is_needed_by_tier: bool,
    is_preferred: bool,
    is_in_policy_tier: bool,
    is_up: bool,
}

impl Content<'_> {
    /// Builds the part of a plan that releases replicas.
    pub(super) fn plan_releases(
        &self,
        classified: &ClassifiedCopies<'_>,
        moment: &Moment<'_>,
    ) -> Plan {
        let locations = moment.places;
        let surplus = self.surplus(classified, moment);
        if surplus.is_empty() {
            return Plan::Satisfied;
        }

        let id = |index: usize| locations.all[index].id.clone();
        let required_verified = self.required_verified(classified);
        let verified = self.verified_domains(classified, &surplus, moment);
        if verified.len() >= required_verified {
            return Plan::Act(surplus.into_iter().map(|index| (id(index), Job::Release)).collect());
        }

        let jobs = self.verifications_for_release(classified, &surplus, verified.clone(), moment);
        if !jobs.is_empty() {
            return Plan::Act(jobs);
        }

        let is_excluded = surplus.iter().any(|index| self.policy.exclude.contains(&id(*index)));
        let undo = if is_excluded { "exclude fewer backends, " } else { "" };
        let names: Vec<String> = surplus.into_iter().map(|index| id(index).to_string()).collect();
        Plan::Stuck(format!(
            "cannot release the surplus copy at {}: {} of {required_verified} other copies are \
             verified; {undo}add a backend or lower the target",
            names.join(", "),
            verified.len(),
        ))
    }

    /// Returns the verifications after which the `surplus` replicas may be released. `covered`
    /// holds the domains that already have a fresh one.
    fn verifications_for_release(
        &self,
        classified: &ClassifiedCopies<'_>,
        surplus: &[usize],
        mut covered: DomainSet,
        moment: &Moment<'_>,
    ) -> Vec<(BackendId, Job)> {
        let locations = moment.places;
        let required_verified = self.required_verified(classified);
        let mut jobs = Vec::new();
        let remaining = classified.kept.iter().filter(|kept| !surplus.contains(&kept.index));
        for KeptCopy { index, copy } in remaining {
            let location = &locations.all[*index];
            if covered.len() < required_verified
                && !Self::is_fresh_verification(copy, location, moment)
                && location.readable
                && covered.insert(locations.domain(*index, self.policy.distinct))
            {
                jobs.push((location.id.clone(), Job::Verify));
            }
        }
        jobs
    }

    /// Returns whether the replica at `backend` may be released, given that the locations in
    /// `confirmed` just confirmed their replicas.
    #[must_use]
    pub fn may_release(
        &self,
        backend: &BackendId,
        confirmed: &[BackendId],
        moment: &Moment<'_>,
    ) -> bool {
        let Verdict { plan: Plan::Act(jobs), .. } = plan(self, moment) else { return false };
        if !jobs.contains(&(backend.clone(), Job::Release)) {
            return false;
        }

        // Neither an unconfirmed replica nor one that is also being released can justify this.
        let classified = self.classify(moment);
        let ignored: Vec<usize> = (0..moment.places.all.len())
            .filter(|index| {
                let id = &moment.places.all[*index].id;
                !confirmed.contains(id) || jobs.contains(&(id.clone(), Job::Release))
            })
            .collect();
        self.verified_domains(&classified, &ignored, moment).len()
            >= self.required_verified(&classified)
    }

    /// Returns whether the blocks of a released replica may be deleted, given that the locations in
    /// `confirmed` just confirmed their replicas.
    ///
    /// Other replicas may have been damaged since the release, and these blocks could repair them.
    /// Deletion therefore requires that no replica is missing and as many are verified as for the
    /// release.
    #[must_use]
    pub fn may_collect(
        &self,
        backend: &BackendId,
        confirmed: &[BackendId],
        moment: &Moment<'_>,
    ) -> bool {
        let is_complete = match plan(self, moment).plan {
            Plan::Satisfied => true,
            Plan::Act(jobs) => jobs.iter().all(|(_, job)| *job == Job::Release),
            Plan::Stuck(_) => false,
        };

        let classified = self.classify(moment);
        let ignored: Vec<usize> = (0..moment.places.all.len())
            .filter(|index| {
                let id = &moment.places.all[*index].id;
                id == backend || !confirmed.contains(id)
            })
            .collect();
        let required_verified = self.required_verified(&classified).max(1);
        is_complete
            && self.verified_domains(&classified, &ignored, moment).len() >= required_verified
    }

    /// Returns the locations whose fresh verification can justify releasing another replica.
    #[must_use]
    pub fn witnesses(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let classified = self.classify(moment);
        let surplus = self.surplus(&classified, moment);
        let mut witnesses = Vec::new();
        for KeptCopy { index, copy } in classified.kept {
            let location = &moment.places.all[index];
            if !surplus.contains(&index) && Self::is_fresh_verification(copy, location, moment) {
                witnesses.push(location.id.clone());
            }
        }
        witnesses
    }

    /// Returns the readable locations whose replicas are kept but lack a fresh verification.
    #[must_use]
    pub fn unproven(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let mut unverified = Vec::new();
        for KeptCopy { index, copy } in self.classify(moment).kept {
            let location = &moment.places.all[index];
            if location.readable && !Self::is_fresh_verification(copy, location, moment) {
                unverified.push(location.id.clone());
            }
        }
        unverified
    }

    /// Returns how many distinct verified replicas must remain after a release: the target, or the
    /// number of domains held if that is lower. Draining the last backend thus waits for a
    /// replacement, while a duplicate within a domain can be released however few domains exist.
    fn required_verified(&self, classified: &ClassifiedCopies<'_>) -> usize {
        usize::from(self.policy.target).min(classified.held.len())
    }

    /// Returns the locations of the surplus replicas, worst placed first.
    fn surplus(&self, classified: &ClassifiedCopies<'_>, moment: &Moment<'_>) -> Vec<usize> {
        let locations = moment.places;
        let max = usize::from(self.policy.max);
        let mut surplus = classified.leaving.clone();

        // A bad replica that will not be repaired only clutters the listings.
        let is_at_max = classified.kept.len() >= max;
        for &index in &classified.damaged {
            let location = &locations.all[index];
            let is_releasable = !location.id.is_local() && location.readable && !location.paused;
            let is_duplicate =
                classified.kept_domains.contains(locations.domain(index, self.policy.distinct));
            if is_releasable && (is_at_max || is_duplicate) {
                surplus.push(index);
            }
        }

        let excess = classified.kept.len().saturating_sub(max);
        if excess > 0 {
            surplus.extend(self.beyond_max(excess, classified, moment));
        }

        debug_assert!(
            surplus.iter().all(|index| !locations.all[*index].id.is_local()),
            "the local replica is never released"
        );
        surplus
    }

    /// Returns the locations of up to `excess` replicas to release. The last copy off this machine
    /// is never among them.
    fn beyond_max(
        &self,
        excess: usize,
        classified: &ClassifiedCopies<'_>,
        moment: &Moment<'_>,
    ) -> Vec<usize> {
        let locations = moment.places;
        let order = self.release_order(classified, moment);
        let mut released: Vec<usize> = order.iter().copied().take(excess).collect();

        let mut kept = classified.kept.iter().map(|kept| kept.index);
        if !locations.places_off_machine(self.record, self.policy)
            || kept.any(|index| locations.is_off_machine(index) && !released.contains(&index))
        {
            return released;
        }

        // Another replica goes in its place, unless a tier rule would only recreate that one.
        if let Some(best) = released.iter().rposition(|index| locations.is_off_machine(*index)) {
            released.remove(best);
            released.extend(
                order.into_iter().skip(excess).find(|index| {
                    !self.is_needed_by_tier(&locations.all[*index], classified, moment)
                }),
            );
        }
        released
    }

    /// Returns the locations of the kept replicas that could be released, in the order in which
    /// they should be.
    fn release_order(&self, classified: &ClassifiedCopies<'_>, moment: &Moment<'_>) -> Vec<usize> {
        let locations = moment.places;
        let worst_first = self.worst_placed_first(classified, moment);

        // A second replica in the same domain adds no redundancy, so release it first.
        let domain = |index| locations.domain(index, self.policy.distinct);
        let mut covered = DomainSet::default();
        for KeptCopy { index, .. } in &classified.kept {
            if locations.all[*index].id.is_local() {
                covered.insert(domain(*index));
            }
        }

        // Of each domain, the best placed replica is not a duplicate.
        let mut duplicates = Vec::new();
        for &index in worst_first.iter().rev() {
            if !covered.insert(domain(index)) {
                duplicates.push(index);
            }
        }

        let others = worst_first.into_iter().filter(|index| !duplicates.contains(index));
        duplicates.iter().rev().copied().chain(others).collect()
    }

    /// Orders the kept replicas that could be released by how well their backends suit the policy.
    fn worst_placed_first(
        &self,
        classified: &ClassifiedCopies<'_>,
        moment: &Moment<'_>,
    ) -> Vec<usize> {
        let locations = moment.places;
        let ranking = Ranking::new(self.root, self.record.stored_bytes(), self.policy);
        let mut ranked = Vec::new();
        for &KeptCopy { index, .. } in &classified.kept {
            let location = &locations.all[index];
            // Releasing a replica that cannot be deleted gains nothing.
            let is_deletable = !location.id.is_local() && location.state != BackendState::ReadOnly;
            if !is_deletable || locations.must_hold(index, self.policy) {
                continue;
            }

            let merits = Merits {
                is_needed_by_tier: self.is_needed_by_tier(location, classified, moment),
                is_preferred: self.policy.prefer.contains(&location.id),
                is_in_policy_tier: self
                    .policy
                    .tiers
                    .iter()
                    .any(|rule| of_tier(location, &rule.tier)),
                is_up: location.state == BackendState::Up,
            };
            ranked.push(RankedCopy { index, merits, rank: ranking.of(location), id: &location.id });
        }

        ranked.sort_by(|a, b| {
            a.merits.cmp(&b.merits).then(b.rank.order(&a.rank)).then(b.id.cmp(a.id))
        });
        ranked.into_iter().map(|copy| copy.index).collect()
    }

    /// Returns whether an active tier rule needs the replica at `location` and has none to spare.
    fn is_needed_by_tier(
        &self,
        location: &Candidate,
        classified: &ClassifiedCopies<'_>,
        moment: &Moment<'_>,
    ) -> bool {
        let locations = moment.places;
        self.policy.tiers.iter().any(|rule| {
            let held = classified
                .kept
                .iter()
                .filter(|kept| of_tier(&locations.all[kept.index], &rule.tier));
            of_tier(location, &rule.tier)
                && is_active(rule, self.record, moment.now)
                && held.count() <= usize::from(rule.copies)
        })
    }
}
