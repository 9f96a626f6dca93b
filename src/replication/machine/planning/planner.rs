//! The planner: compares a content's desired and actual replicas, and returns the jobs to run.
//!
//! Write-through, healing, draining, trimming and tiering all follow from this one comparison,
//! which performs no I/O. No replica is released while an attainable one is missing, and a release
//! requires enough *verified* replicas elsewhere.

use std::fmt::Write as _;
use std::time::Duration;

use super::job::{Job, Plan};
use super::locations::{Candidate, DomainSet, Locations, Standing};
use super::migration_stage::Stage;
use super::placement::{Choice, Ranking, Wanted, choose, judge};
use crate::backends::Scrub;
use crate::metadata::{ContentRecord, CopyRecord, CopyState, PinState};
use crate::replication::backend::status::BackendState;
use crate::replication::machine::time::{apart, since};
use crate::replication::policy::{Level, Policy, TierClock, TierRule};
use crate::types::{BackendId, Cid, Timestamp};

mod downloads;
mod extra;

/// The planner's view of one content.
#[derive(Debug, Clone, Copy)]
pub struct Content<'c> {
    /// Root CID.
    pub root: &'c Cid,
    /// Metadata record, which lists the replicas.
    pub record: &'c ContentRecord,
    /// Effective policy.
    pub policy: &'c Policy,
}

/// The environment in which a plan is made.
#[derive(Debug, Clone, Copy)]
pub struct Moment<'m> {
    /// Snapshot of the locations.
    pub places: &'m Locations,
    /// Current time.
    pub now: Timestamp,
    /// Maximum age of a verification that allows another replica to be released.
    pub proof_age: Duration,
}

/// Reason why a content cannot be evicted from the local cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Dirty {
    /// There are fewer remote replicas than the policy's minimum.
    Copies,
    /// There are enough replicas, but too few are recently verified and readable.
    Proof,
}

/// A content's replication state and the resulting plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// State by number of distinct good replicas, including those due for release.
    pub pin: PinState,
    /// Number of distinct good replicas.
    pub copies: usize,
    /// The work to do.
    pub plan: Plan,
}

/// A content's replicas, grouped by standing.
struct ClassifiedCopies<'c> {
    /// Domains of all good copies.
    held: DomainSet,
    /// Replicas that count towards the target.
    kept: Vec<(usize, &'c CopyRecord)>,
    kept_domains: DomainSet,
    /// Good replicas at locations that should have none.
    leaving: Vec<usize>,
    stale: Vec<usize>,
    damaged: Vec<usize>,
}

/// Returns whether a tier rule requires replicas at the content's current age.
pub(crate) fn is_active(rule: &TierRule, record: &ContentRecord, now: Timestamp) -> bool {
    let start = match rule.by {
        TierClock::Age => record.created_s,
        TierClock::Access => record.accessed_s,
    };
    let age = since(Timestamp { seconds: start, nanoseconds: 0 }, now);
    age >= rule.after && rule.until.is_none_or(|until| age < until)
}

/// Returns whether a remote replica was last checked more than `age` ago. Local replicas never age,
/// because local blocks are hashed on every read.
#[must_use]
pub fn is_aged(copy: &CopyRecord, age: Duration, now: Timestamp) -> bool {
    !copy.backend.is_local() && apart(copy.at, now) > age
}

pub(crate) fn of_tier(place: &Candidate, tier: &str) -> bool {
    place.settings.tier.as_deref().is_some_and(|of_place| of_place == tier)
}

impl<'c> Content<'c> {
    /// Returns whether `place` should keep no replica of this content.
    pub(crate) fn is_unwanted(&self, place: &Candidate, moment: &Moment<'_>) -> bool {
        if place.id.is_local() {
            return false;
        }

        let untimely = self.is_outside_tier_age(place, moment.now)
            && !moment
                .places
                .number(&place.id)
                .is_some_and(|n| moment.places.complete.contains(&n));
        let is_draining = place.draining && !moment.places.voters.contains(&place.id);
        is_draining || untimely || self.policy.exclude.contains(&place.id)
    }

    /// Returns whether `place` is in a tier that should hold no replica at this content's age.
    pub(crate) fn is_outside_tier_age(&self, place: &Candidate, now: Timestamp) -> bool {
        let mut rules = self.policy.tiers.iter().filter(|rule| of_tier(place, &rule.tier));
        rules.clone().next().is_some() && !rules.any(|rule| is_active(rule, self.record, now))
    }

    fn sorted(&self, moment: &Moment<'_>) -> ClassifiedCopies<'c> {
        let places = moment.places;
        let mut sorted = ClassifiedCopies {
            held: DomainSet::default(),
            kept: Vec::with_capacity(self.record.copies.len()),
            kept_domains: DomainSet::default(),
            leaving: Vec::new(),
            stale: Vec::new(),
            damaged: Vec::new(),
        };

        let moved = match self.way(moment) {
            Some((from, _, Stage::Leave)) => Some(from),
            _ => None,
        };
        for copy in &self.record.copies {
            let Some((number, standing)) = places.standing(copy) else { continue };
            match standing {
                Standing::Good => {
                    let domain = places.domain(number, self.policy.distinct);
                    sorted.held.insert(domain);
                    if (moved == Some(number) || self.is_unwanted(&places.all[number], moment))
                        && !places.voters.contains(&copy.backend)
                    {
                        sorted.leaving.push(number);
                    } else {
                        sorted.kept.push((number, copy));
                        sorted.kept_domains.insert(domain);
                    }
                }
                Standing::Stale => sorted.stale.push(number),
                Standing::Bad => sorted.damaged.push(number),
                Standing::Uncounted | Standing::Released => {}
            }
        }

        sorted
    }

    /// Returns the source, destination and stage of this content's migration, if any.
    fn way(&self, moment: &Moment<'_>) -> Option<(usize, usize, Stage)> {
        let places = moment.places;
        let (from, to) = places.moves.of(self.root)?;
        let stage = self.stage(from, to, moment);
        Some((places.number(from)?, places.number(to)?, stage))
    }

    /// Returns how many distinct verified replicas must remain after a release: the target, or the
    /// number of domains held if that is lower. Draining the last backend thus waits for a
    /// replacement, while a duplicate within a domain can be released however few domains exist.
    fn required_verified(&self, sorted: &ClassifiedCopies<'_>) -> usize {
        usize::from(self.policy.target).min(sorted.held.len())
    }

    /// Returns whether `copy` is readable and verified recently enough to justify a release.
    fn is_fresh_verification(copy: &CopyRecord, place: &Candidate, moment: &Moment<'_>) -> bool {
        let fresh = place.id.is_local() || apart(copy.at, moment.now) <= moment.proof_age;
        copy.is_proven() && fresh && place.readable
    }

    /// Returns the domains with a fresh verification, ignoring the locations in `gone`.
    fn proven(
        &self,
        sorted: &ClassifiedCopies<'_>,
        gone: &[usize],
        moment: &Moment<'_>,
    ) -> DomainSet {
        let mut proven = DomainSet::default();
        for (number, copy) in &sorted.kept {
            let place = &moment.places.all[*number];
            if !gone.contains(number) && Self::is_fresh_verification(copy, place, moment) {
                proven.insert(moment.places.domain(*number, self.policy.distinct));
            }
        }
        proven
    }

    /// Returns whether an active tier rule needs the replica at `place` and has none to spare.
    fn is_asked_for(
        &self,
        place: &Candidate,
        sorted: &ClassifiedCopies<'_>,
        moment: &Moment<'_>,
    ) -> bool {
        let places = moment.places;
        self.policy.tiers.iter().any(|rule| {
            let held = sorted.kept.iter().filter(|(n, _)| of_tier(&places.all[*n], &rule.tier));
            of_tier(place, &rule.tier)
                && is_active(rule, self.record, moment.now)
                && held.count() <= usize::from(rule.copies)
        })
    }

    /// Returns the locations of the surplus replicas, worst placed first.
    fn surplus(&self, sorted: &ClassifiedCopies<'_>, moment: &Moment<'_>) -> Vec<usize> {
        let places = moment.places;
        let mut surplus = sorted.leaving.clone();
        let max = usize::from(self.policy.max);
        // A bad replica that will not be repaired only clutters the listings.
        surplus.extend(sorted.damaged.iter().filter(|number| {
            let place = &places.all[**number];
            let full = sorted.kept.len() >= max;
            let double =
                sorted.kept_domains.contains(places.domain(**number, self.policy.distinct));
            !place.id.is_local() && place.readable && !place.paused && (full || double)
        }));

        let mut excess = sorted.kept.len().saturating_sub(max);
        if excess == 0 {
            return surplus;
        }

        let bytes = self.record.stored_bytes();
        let ranking = Ranking::new(self.root, bytes, self.policy);
        let mut ordered: Vec<_> = sorted
            .kept
            .iter()
            .map(|(number, _)| (*number, &places.all[*number]))
            // Releasing a replica that cannot be deleted gains nothing.
            .filter(|(_, place)| !place.id.is_local() && place.state != BackendState::ReadOnly)
            .filter(|(number, _)| !places.complete.contains(number))
            .map(|(number, place)| {
                let listed = self.policy.tiers.iter().any(|rule| of_tier(place, &rule.tier));
                let best = (
                    // Otherwise the tier rule would recreate it.
                    self.is_asked_for(place, sorted, moment),
                    self.policy.prefer.contains(&place.id),
                    listed,
                    place.state == BackendState::Up,
                );
                (number, best, ranking.of(place), &place.id)
            })
            .collect();
        ordered.sort_by(|a, b| a.1.cmp(&b.1).then(b.2.order(&a.2)).then(b.3.cmp(a.3)));

        // A second replica in the same domain adds no redundancy, so release it first.
        let domain = |number| places.domain(number, self.policy.distinct);
        let mut seen = DomainSet::default();
        for (number, _) in &sorted.kept {
            if places.all[*number].id.is_local() {
                seen.insert(domain(*number));
            }
        }

        let doubles: Vec<usize> = ordered
            .iter()
            .rev()
            .filter(|(number, ..)| !seen.insert(domain(*number)))
            .map(|(number, ..)| *number)
            .collect();

        let order = doubles.iter().rev().copied();
        let order = order.chain(ordered.iter().map(|(n, ..)| *n).filter(|n| !doubles.contains(n)));
        for number in order {
            if excess == 0 {
                break;
            }
            excess -= 1;
            surplus.push(number);
        }
        surplus
    }

    /// Returns whether the replica at `place` may be released, given that the locations in
    /// `confirmed` just confirmed their replicas.
    #[must_use]
    pub fn may_release(
        &self,
        place: &BackendId,
        confirmed: &[BackendId],
        moment: &Moment<'_>,
    ) -> bool {
        let Verdict { plan: Plan::Act(jobs), .. } = plan(self, moment) else { return false };
        if !jobs.contains(&(place.clone(), Job::Release)) {
            return false;
        }

        let sorted = self.sorted(moment);
        let gone: Vec<usize> = (0..moment.places.all.len())
            .filter(|n| {
                let id = &moment.places.all[*n].id;
                !confirmed.contains(id) || jobs.contains(&(id.clone(), Job::Release))
            })
            .collect();
        self.proven(&sorted, &gone, moment).len() >= self.required_verified(&sorted)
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
        place: &BackendId,
        confirmed: &[BackendId],
        moment: &Moment<'_>,
    ) -> bool {
        let complete = match plan(self, moment).plan {
            Plan::Satisfied => true,
            Plan::Act(jobs) => jobs.iter().all(|(_, job)| *job == Job::Release),
            Plan::Stuck(_) => false,
        };

        let sorted = self.sorted(moment);
        let held = |number: &usize| moment.places.all.get(*number);
        let gone: Vec<usize> = (0..moment.places.all.len())
            .filter(|n| held(n).is_some_and(|at| at.id == *place || !confirmed.contains(&at.id)))
            .collect();
        let required_verified = self.required_verified(&sorted).max(1);
        complete && self.proven(&sorted, &gone, moment).len() >= required_verified
    }

    /// Returns how many distinct verified remote replicas eviction requires: the target or the
    /// number that exist, whichever is lower, but at least the policy's minimum. A replica on an
    /// unplugged disk cannot be verified, so it neither allows nor prevents an eviction.
    fn required_remote(&self, sorted: &ClassifiedCopies<'_>, places: &Locations) -> usize {
        let mut attached = DomainSet::default();
        for (number, _) in sorted.kept.iter().filter(|(n, _)| !places.unplugged.contains(n)) {
            attached.insert(places.domain(*number, self.policy.distinct));
        }
        let wanted = usize::from(self.policy.target).min(attached.len());
        wanted.max(usize::from(self.policy.min)).max(1)
    }

    /// Returns whether this content may be evicted from the local cache, given that the locations
    /// in `confirmed` just confirmed their replicas. Pass `None` to check beforehand, assuming that
    /// all will confirm.
    #[must_use]
    pub fn may_evict(&self, confirmed: Option<&[BackendId]>, moment: &Moment<'_>) -> bool {
        let sorted = self.sorted(moment);
        let silent = |number: &usize| {
            let id = &moment.places.all[*number].id;
            confirmed.is_some_and(|confirmed| !confirmed.contains(id))
        };
        let gone: Vec<usize> = (0..moment.places.all.len()).filter(silent).collect();
        let proven = self.proven(&sorted, &gone, moment).len();
        moment.places.is_local_cache() && proven >= self.required_remote(&sorted, moment.places)
    }

    /// Returns the reason why this content cannot be evicted, if any.
    #[must_use]
    pub fn dirty(&self, moment: &Moment<'_>) -> Option<Dirty> {
        if self.may_evict(None, moment) {
            return None;
        }
        let sorted = self.sorted(moment);
        let short = sorted.kept_domains.len() < usize::from(self.policy.min).max(1);
        Some(if short { Dirty::Copies } else { Dirty::Proof })
    }

    /// Returns the fewest backends to verify so that this content can be evicted, lowest latency
    /// first.
    #[must_use]
    pub fn proofs_to_evict(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let sorted = self.sorted(moment);
        let must = self.required_remote(&sorted, moment.places);
        let mut covered = self.proven(&sorted, &[], moment);
        let mut kept: Vec<_> =
            sorted.kept.iter().map(|(n, copy)| (*n, &moment.places.all[*n], copy)).collect();
        kept.retain(|(_, place, copy)| {
            place.readable && !Self::is_fresh_verification(copy, place, moment)
        });
        kept.sort_by(|(_, a, _), (_, b, _)| a.latency.cmp(&b.latency).then(a.id.cmp(&b.id)));

        let mut checks = Vec::new();
        for (number, place, _) in kept {
            let domain = moment.places.domain(number, self.policy.distinct);
            if covered.len() < must && covered.insert(domain) {
                checks.push(place.id.clone());
            }
        }
        checks
    }

    /// Returns the readable locations whose replicas are kept but lack a fresh verification.
    #[must_use]
    pub fn unproven(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let sorted = self.sorted(moment);
        let kept = sorted.kept.iter().map(|(number, copy)| (&moment.places.all[*number], copy));
        kept.filter(|(place, copy)| {
            place.readable && !Self::is_fresh_verification(copy, place, moment)
        })
        .map(|(place, _)| place.id.clone())
        .collect()
    }

    /// Returns the readable backends whose good replica was last checked more than `age` ago. These
    /// are audited before a new write of the same content relies on them.
    #[must_use]
    pub fn aged(&self, age: Duration, moment: &Moment<'_>) -> Vec<BackendId> {
        let standing = |copy: &CopyRecord| moment.places.standing(copy);
        let copies = self.record.copies.iter().filter(|copy| is_aged(copy, age, moment.now));
        copies
            .filter(|copy| {
                standing(copy).is_some_and(|(number, standing)| {
                    standing == Standing::Good && moment.places.all[number].readable
                })
            })
            .map(|copy| copy.backend.clone())
            .collect()
    }

    /// Returns the locations whose fresh verification can justify releasing another replica.
    #[must_use]
    pub fn witnesses(&self, moment: &Moment<'_>) -> Vec<BackendId> {
        let sorted = self.sorted(moment);
        let surplus = self.surplus(&sorted, moment);
        let kept = sorted.kept.iter().filter(|(number, _)| !surplus.contains(number));
        kept.map(|(number, copy)| (&moment.places.all[*number], copy))
            .filter(|(place, copy)| Self::is_fresh_verification(copy, place, moment))
            .map(|(place, _)| place.id.clone())
            .collect()
    }
}

/// Returns the replication state and the plan for one content.
#[must_use]
pub fn plan(content: &Content<'_>, moment: &Moment<'_>) -> Verdict {
    let policy = content.policy;
    let record = content.record;
    let sorted = content.sorted(moment);
    let copies = sorted.held.len();
    let pin = judge(policy.min, policy.target, policy.max, copies);
    let mut work = PlanBuilder::begin(content, moment, &sorted);
    work.fetch_local();
    work.reverify();
    work.migrate();
    work.fill_complete();

    if work.fill_tiers() {
        work.fill();
        work.repair();
        work.fill_beside_local();
    }

    let jobs = std::mem::take(&mut work.jobs);
    let plan = if !jobs.is_empty() {
        Plan::Act(jobs)
    } else if let Some(reason) = work.missing() {
        // Do not wait for a replica that the policy's own `max` makes impossible.
        match plan_releases(content, moment, &sorted) {
            act @ Plan::Act(_) if record.refs > 0 && work.is_blocked_by_max() => act,
            _ => Plan::Stuck(reason),
        }
    } else if record.refs == 0 {
        Plan::Satisfied
    } else {
        plan_releases(content, moment, &sorted)
    };
    Verdict { pin, copies, plan }
}

/// Returns the reason why each backend gets no replica, for a content with no pending jobs.
#[must_use]
pub fn passed_over(content: &Content<'_>, moment: &Moment<'_>) -> Vec<(usize, &'static str)> {
    let sorted = content.sorted(moment);
    let work = PlanBuilder::begin(content, moment, &sorted);
    let copies = usize::from(content.policy.target).max(work.covered.len());
    work.choose(copies, None).passed_over
}

/// Builds the part of a plan that adds replicas.
struct PlanBuilder<'w> {
    content: &'w Content<'w>,
    moment: &'w Moment<'w>,
    sorted: &'w ClassifiedCopies<'w>,
    /// Domains that have a replica, or will after the jobs planned so far.
    covered: DomainSet,
    /// Locations that have a replica, or will after the jobs planned so far.
    holding: Vec<usize>,
    jobs: Vec<(BackendId, Job)>,
    passed_over: Vec<(usize, &'static str)>,
    /// Describes a tier that lacks replicas.
    short_tier: Option<String>,
    /// Whether some tier that lacks replicas can eventually get them.
    tier_to_come: bool,
    /// A backend with `complete=1` that lacks a copy and cannot take one now.
    incomplete: Option<usize>,
}

impl<'w> PlanBuilder<'w> {
    fn begin(
        content: &'w Content<'w>,
        moment: &'w Moment<'w>,
        sorted: &'w ClassifiedCopies<'w>,
    ) -> Self {
        Self {
            content,
            moment,
            sorted,
            covered: sorted.kept_domains.clone(),
            holding: sorted.kept.iter().map(|(number, _)| *number).collect(),
            jobs: Vec::new(),
            passed_over: Vec::new(),
            short_tier: None,
            tier_to_come: false,
            incomplete: None,
        }
    }

    fn add(&mut self, number: usize, job: Job) {
        let places = self.moment.places;
        self.covered.insert(places.domain(number, self.content.policy.distinct));
        self.holding.push(number);
        self.jobs.push((places.all[number].id.clone(), job));
    }

    /// Restores the local replica. If no good replica exists to download, a damaged local one is
    /// verified again in case it is intact after all.
    fn fetch_local(&mut self) {
        let Some(local) = self.moment.places.local_replica() else { return };
        let known = !self.sorted.held.is_empty();
        if !self.holding.contains(&local) && (known || self.sorted.damaged.contains(&local)) {
            self.add(local, if known { Job::Send } else { Job::Verify });
        }
    }

    /// Verifies stale replicas, which is cheaper than uploading new ones.
    fn reverify(&mut self) {
        let places = self.moment.places;
        for number in &self.sorted.stale {
            let place = &places.all[*number];
            if self.covered.len() < usize::from(self.content.policy.target)
                && place.readable
                && !self.content.is_unwanted(place, self.moment)
                && !self.covered.contains(places.domain(*number, self.content.policy.distinct))
            {
                let audit = place.settings.scrub == Scrub::Audit;
                self.add(*number, if audit { Job::Audit } else { Job::Verify });
            }
        }
    }

    /// Creates a migrating replica at its destination, before the source is released.
    fn migrate(&mut self) {
        let Some((_, to, Stage::Send)) = self.content.way(self.moment) else { return };
        if self.holding.contains(&to) {
            return;
        }

        let stale = self.sorted.stale.contains(&to);
        let job = match self.sorted.damaged.contains(&to) {
            true => Job::Repair,
            false if stale => Job::Verify,
            false => Job::Send,
        };
        self.add(to, job);
    }

    fn take(&mut self, choice: Choice) {
        for number in choice.selected {
            // If no good replica is known, an upload discovers any unrecorded data (recovery
            // restores older records), and a bad replica is verified again in case the fault
            // occurred in transit.
            let nothing_known = self.sorted.held.is_empty() && self.sorted.stale.is_empty();
            let job = match self.sorted.damaged.contains(&number) {
                true if nothing_known => Job::Verify,
                true => Job::Repair,
                false => Job::Send,
            };
            self.add(number, job);
        }
        self.passed_over = choice.passed_over;
    }

    fn choose(&self, copies: usize, tier: Option<&str>) -> Choice {
        let content = self.content;
        let now = self.moment.now;

        // Do not create a replica that would be released immediately.
        let all = self.moment.places.all.iter().enumerate();
        let untimely: Vec<usize> = if content.policy.tiers.is_empty() {
            Vec::new()
        } else {
            all.filter(|(_, p)| content.is_outside_tier_age(p, now)).map(|(n, _)| n).collect()
        };

        let wanted = Wanted {
            root: self.content.root,
            bytes: self.content.record.stored_bytes(),
            policy: self.content.policy,
            copies,
            tier,
            successor: self.successor(),
            untimely: &untimely,
        };
        choose(&wanted, &self.covered, &self.sorted.damaged, self.moment.places)
    }

    /// Returns the successor of a replaced backend that has or had a replica.
    fn successor(&self) -> Option<usize> {
        let places = self.moment.places;
        let had = self.content.record.copies.iter();
        let had = had.filter(|copy| copy.state != CopyState::Released);
        had.filter_map(|copy| places.moves.successor(&copy.backend))
            .find_map(|id| places.number(id))
    }

    /// Plans the replicas of each tier in order. Returns false if later replicas must wait.
    fn fill_tiers(&mut self) -> bool {
        let policy = self.content.policy;
        let in_order = matches!(policy.level, Level::Tiered | Level::Progressive);
        for rule in &policy.tiers {
            if !is_active(rule, self.content.record, self.moment.now) {
                continue;
            }

            let have = self.in_tier(rule);
            let lacks = usize::from(rule.copies).saturating_sub(have.len());
            if lacks == 0 {
                continue;
            }

            let room = self.tier_capacity();
            let choice = self.choose(self.covered.len() + lacks.min(room), Some(&rule.tier));
            let found = choice.selected.len();
            self.take(choice);

            let max = usize::from(policy.max);
            let full = lacks > room && self.sorted.kept.len() <= max;
            if full || (found < lacks.min(room) && self.tier_has_candidate(&rule.tier, &have)) {
                let have = usize::from(rule.copies) - lacks;
                let why = if full { format!(": max={max} allows no more") } else { String::new() };
                let short = format!("tier {} has {have} of {} copies{why}", rule.tier, rule.copies);
                self.short_tier = Some(short);
                self.tier_to_come |= !full;
            }

            if in_order && found > 0 {
                return false;
            }
        }

        true
    }

    /// Returns the domains with a replica in the rule's tier.
    fn in_tier(&self, rule: &TierRule) -> DomainSet {
        let policy = self.content.policy;
        let places = self.moment.places;
        let mut have = DomainSet::default();
        for number in self.holding.iter().filter(|n| of_tier(&places.all[**n], &rule.tier)) {
            have.insert(places.domain(*number, policy.distinct));
        }
        have
    }

    /// Returns how many more replicas tier rules may add. Any above `max` would be trimmed and
    /// recreated forever. Replicas that no tier needs can be displaced, so they are not counted.
    fn tier_capacity(&self) -> usize {
        let policy = self.content.policy;
        let places = self.moment.places;
        let active = |rule: &&TierRule| is_active(rule, self.content.record, self.moment.now);
        let asked_for = policy.tiers.iter().filter(active);
        let asked_for = asked_for.map(|rule| self.in_tier(rule).len().min(rule.copies.into()));
        let local = self.holding.iter().filter(|n| places.all[**n].id.is_local()).count();
        usize::from(policy.max).saturating_sub(asked_for.sum::<usize>() + local)
    }

    /// Returns whether the tier has a backend that could take a replica if it were reachable.
    fn tier_has_candidate(&self, tier: &str, have: &DomainSet) -> bool {
        let places = self.moment.places;
        let policy = self.content.policy;
        places.all.iter().enumerate().any(|(number, place)| {
            of_tier(place, tier)
                && place.state != BackendState::ReadOnly
                && !place.draining
                && !policy.exclude.contains(&place.id)
                && !have.contains(places.domain(number, policy.distinct))
                && !self.covered.contains(places.domain(number, policy.distinct))
        })
    }

    fn fill(&mut self) {
        let target = usize::from(self.content.policy.target);
        if self.covered.len() < target {
            let choice = self.choose(target, None);
            self.take(choice);
        }
    }

    /// Repairs bad replicas in place even when the target is met, up to `max`. This costs only the
    /// transfer of the bad blocks.
    fn repair(&mut self) {
        let policy = self.content.policy;
        let places = self.moment.places;
        for number in &self.sorted.damaged {
            let place = &places.all[*number];
            if self.holding.len() < usize::from(policy.max)
                && !self.sorted.held.is_empty()
                && !place.id.is_local()
                && place.readable
                && place.takes(0)
                && !self.content.is_unwanted(place, self.moment)
                && !self.covered.contains(places.domain(*number, policy.distinct))
            {
                self.add(*number, Job::Repair);
            }
        }
    }

    /// Returns whether the content is below its target and more replicas are possible.
    fn is_short(&self) -> bool {
        let policy = self.content.policy;
        let places = self.moment.places;
        let have = self.sorted.kept_domains.len();
        have < usize::from(policy.target)
            && have < places.configured(&self.sorted.kept_domains, policy)
    }

    /// Returns whether the only missing replicas are tier replicas that `max` rules out.
    fn is_blocked_by_max(&self) -> bool {
        !self.is_short() && !self.tier_to_come
    }

    /// Returns the reason why needed work is blocked, or `None` if no replica is missing.
    fn missing(&self) -> Option<String> {
        let policy = self.content.policy;
        let places = self.moment.places;
        let have = self.sorted.kept_domains.len();
        let target = usize::from(policy.target);
        if !self.is_short() && self.short_tier.is_none() {
            let id = &places.all[self.incomplete?].id;
            return Some(format!("{id} has complete=1 and cannot take a copy now"));
        }

        let mut reason = format!("{have} of {target} copies");
        if let Some(tier) = &self.short_tier {
            write!(reason, "; {tier}").unwrap_or_default();
        }

        for (number, why) in &self.passed_over {
            // Writing to a String cannot fail.
            write!(reason, "; {}: {why}", places.all[*number].id).unwrap_or_default();
        }
        Some(reason)
    }
}

/// Builds the part of a plan that releases replicas.
fn plan_releases(
    content: &Content<'_>,
    moment: &Moment<'_>,
    sorted: &ClassifiedCopies<'_>,
) -> Plan {
    let places = moment.places;
    let surplus = content.surplus(sorted, moment);
    if surplus.is_empty() {
        return Plan::Satisfied;
    }

    let id = |number: usize| places.all[number].id.clone();
    let required_verified = content.required_verified(sorted);
    let proven = content.proven(sorted, &surplus, moment);
    if proven.len() >= required_verified {
        return Plan::Act(surplus.into_iter().map(|number| (id(number), Job::Release)).collect());
    }

    let mut covered = proven.clone();
    let mut jobs = Vec::new();
    for (number, copy) in sorted.kept.iter().filter(|(number, _)| !surplus.contains(number)) {
        let place = &places.all[*number];
        let fresh_verification = Content::is_fresh_verification(copy, place, moment);
        if covered.len() < required_verified
            && !fresh_verification
            && place.readable
            && covered.insert(places.domain(*number, content.policy.distinct))
        {
            jobs.push((place.id.clone(), Job::Verify));
        }
    }

    if !jobs.is_empty() {
        return Plan::Act(jobs);
    }

    let names: Vec<String> = surplus.into_iter().map(|number| id(number).to_string()).collect();
    Plan::Stuck(format!(
        "cannot release the surplus copy at {}: {} of {required_verified} other copies are verified; add a backend or lower the target",
        names.join(", "),
        proven.len(),
    ))
}
