//! The planner: compares a content's desired and actual replicas, and returns the jobs to run.
//!
//! A content's policy wants replicas in a number of distinct failure domains. The policy gives a
//! minimum, a target and a maximum for that number. It may also have tier rules, which ask for
//! replicas on a tier while the content has a certain age. A location is referred to by its index
//! in [`Locations::all`].
//!
//! Write-through, healing, draining, trimming and tiering all follow from this one comparison,
//! which performs no I/O. No replica is released while an attainable one is missing, and a release
//! requires enough verified replicas elsewhere.
//!
//! This file classifies a content's replicas and plans the missing ones, with `extra` for those
//! that add no failure domain. `releases` decides which replicas may go, and `eviction` when a
//! cache may drop its blocks.

use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::time::Duration;

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, PinState};

use super::job::{Job, Plan};
use super::locations::{Candidate, DomainSet, Locations, Standing};
use super::migration_stage::Stage;
use super::placement::{Choice, Wanted, choose, judge};
use crate::backend::status::BackendState;
use crate::machine::time::{apart, since};
use crate::policy::{Level, Policy, TierClock, TierRule};

mod eviction;
mod extra;
mod releases;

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
    /// How `copies` compares with the policy's minimum, target and maximum.
    pub pin: PinState,
    /// Number of failure domains with a good replica, including replicas due for release.
    pub copies: usize,
    /// The work to do.
    pub plan: Plan,
}

/// A content's replicas, grouped by what the planner should do with them. Each `usize` is the index
/// of a location.
struct ClassifiedCopies<'c> {
    /// Domains of all good copies.
    held: DomainSet,
    /// Replicas that count towards the target.
    kept: Vec<KeptCopy<'c>>,
    /// Domains of the replicas in `kept`.
    kept_domains: DomainSet,
    /// Good replicas at locations that should have none.
    leaving: Vec<usize>,
    /// Replicas that count again once they are verified.
    stale: Vec<usize>,
    /// Replicas that are known to be corrupt or lost.
    damaged: Vec<usize>,
}

/// A replica that counts towards the target.
#[derive(Clone, Copy)]
struct KeptCopy<'c> {
    /// The index of its location.
    index: usize,
    copy: &'c CopyRecord,
}

/// The migration of one content's replica between two locations, given by their indices.
struct Migration {
    from: usize,
    to: usize,
    stage: Stage,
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

pub(crate) fn of_tier(location: &Candidate, tier: &str) -> bool {
    location.settings.tier.as_deref().is_some_and(|own| own == tier)
}

impl<'c> Content<'c> {
    /// Returns whether `location` should keep no replica of this content.
    pub(crate) fn is_unwanted(&self, location: &Candidate, moment: &Moment<'_>) -> bool {
        if location.id.is_local() {
            return false;
        }

        let locations = moment.places;
        // Age limits do not apply to a backend with `complete=1`, and a cluster's voting store
        // keeps its replicas even while it is being drained.
        let is_complete = || {
            locations.number(&location.id).is_some_and(|index| locations.complete.contains(&index))
        };
        let is_wrong_age = self.is_outside_tier_age(location, moment.now) && !is_complete();
        let is_draining = location.draining && !locations.voters.contains(&location.id);
        is_draining || is_wrong_age || self.policy.exclude.contains(&location.id)
    }

    /// Returns whether `location` is in a tier that should hold no replica at this content's age.
    pub(crate) fn is_outside_tier_age(&self, location: &Candidate, now: Timestamp) -> bool {
        let mut rules = self.policy.tiers.iter().filter(|rule| of_tier(location, &rule.tier));
        let has_rule = rules.clone().next().is_some();
        has_rule && !rules.any(|rule| is_active(rule, self.record, now))
    }

    fn classify(&self, moment: &Moment<'_>) -> ClassifiedCopies<'c> {
        let locations = moment.places;
        let mut classified = ClassifiedCopies {
            held: DomainSet::default(),
            kept: Vec::with_capacity(self.record.copies.len()),
            kept_domains: DomainSet::default(),
            leaving: Vec::new(),
            stale: Vec::new(),
            damaged: Vec::new(),
        };

        let migrated_from = match self.migration(moment) {
            Some(Migration { from, stage: Stage::Leave, .. }) => Some(from),
            _ => None,
        };
        for copy in &self.record.copies {
            let Some((index, standing)) = locations.standing(copy) else { continue };
            match standing {
                Standing::Good => {
                    let domain = locations.domain(index, self.policy.distinct);
                    classified.held.insert(domain);
                    let should_leave = migrated_from == Some(index)
                        || self.is_unwanted(&locations.all[index], moment);
                    if should_leave && !locations.voters.contains(&copy.backend) {
                        classified.leaving.push(index);
                    } else {
                        classified.kept.push(KeptCopy { index, copy });
                        classified.kept_domains.insert(domain);
                    }
                }
                Standing::Stale => classified.stale.push(index),
                Standing::Bad => classified.damaged.push(index),
                Standing::Uncounted | Standing::Released => {}
            }
        }

        classified
    }

    /// Returns the number of `domains`, plus one for an offloaded local replica that is needed to
    /// reach the target. A content is not short of a replica that was given up on purpose.
    fn with_offloaded(&self, domains: &DomainSet, moment: &Moment<'_>) -> usize {
        let count = domains.len();
        if (1..usize::from(self.policy.target)).contains(&count)
            && self.record.is_offloaded()
            && let Some(local) = moment.places.local_replica()
        {
            let mut counted = domains.clone();
            counted.insert(moment.places.domain(local, self.policy.distinct));
            return counted.len();
        }
        count
    }

    /// Returns this content's migration, if one is in progress and both backends exist.
    fn migration(&self, moment: &Moment<'_>) -> Option<Migration> {
        let locations = moment.places;
        let (from, to) = locations.moves.of(self.root)?;
        let stage = self.stage(from, to, moment);
        Some(Migration { from: locations.number(from)?, to: locations.number(to)?, stage })
    }

    /// Returns whether `copy` is readable and verified recently enough to justify a release.
    fn is_fresh_verification(copy: &CopyRecord, location: &Candidate, moment: &Moment<'_>) -> bool {
        let fresh = location.id.is_local() || apart(copy.at, moment.now) <= moment.proof_age;
        copy.is_fully_verified() && fresh && location.readable
    }

    /// Returns the domains with a fresh verification, ignoring the locations in `ignored`.
    fn verified_domains(
        &self,
        classified: &ClassifiedCopies<'_>,
        ignored: &[usize],
        moment: &Moment<'_>,
    ) -> DomainSet {
        let mut domains = DomainSet::default();
        for KeptCopy { index, copy } in &classified.kept {
            let location = &moment.places.all[*index];
            if !ignored.contains(index) && Self::is_fresh_verification(copy, location, moment) {
                domains.insert(moment.places.domain(*index, self.policy.distinct));
            }
        }
        domains
    }

    /// Returns the readable backends whose good replica was last checked more than `age` ago. These
    /// are audited before a new write of the same content relies on them.
    #[must_use]
    pub fn aged(&self, age: Duration, moment: &Moment<'_>) -> Vec<BackendId> {
        let mut aged = Vec::new();
        for copy in &self.record.copies {
            if is_aged(copy, age, moment.now)
                && let Some((index, Standing::Good)) = moment.places.standing(copy)
                && moment.places.all[index].readable
            {
                aged.push(copy.backend.clone());
            }
        }
        aged
    }
}

/// Returns the replication state and the plan for one content.
#[must_use]
pub fn plan(content: &Content<'_>, moment: &Moment<'_>) -> Verdict {
    if content.record.is_written_off() {
        return Verdict { pin: PinState::BelowMin, copies: 0, plan: Plan::Satisfied };
    }

    let policy = content.policy;
    let record = content.record;
    let classified = content.classify(moment);
    let copies = classified.held.len();
    let counted = content.with_offloaded(&classified.held, moment);
    let pin = judge(policy.min, policy.target, policy.max, counted);

    let mut builder = PlanBuilder::new(content, moment, &classified);
    builder.restore_local();
    builder.verify_stale();
    builder.migrate();
    builder.fill_complete();

    if builder.fill_tiers().is_continue() {
        // The copy off this machine is usually an extra one, so that it takes no place from a
        // backend that a write would rather wait for. It comes first only if `max` leaves no room.
        if policy.target >= policy.max {
            builder.fill_off_machine();
            builder.fill_target();
        } else {
            builder.fill_target();
            builder.fill_off_machine();
        }
        builder.repair_damaged();
        if !record.is_offloaded() {
            builder.fill_beside_local();
        }
    }

    let jobs = std::mem::take(&mut builder.jobs);
    let plan = if !jobs.is_empty() {
        Plan::Act(jobs)
    } else if let Some(reason) = builder.stuck_reason() {
        // Releases normally wait until no replica is missing. They do not wait for one that the
        // policy's own `max` makes impossible.
        match content.plan_releases(&classified, moment) {
            act @ Plan::Act(_) if record.refs > 0 && builder.is_blocked_by_max() => act,
            _ => Plan::Stuck(reason),
        }
    } else if record.refs == 0 {
        // Nothing refers to the content, so no releases are planned for it.
        Plan::Satisfied
    } else {
        content.plan_releases(&classified, moment)
    };
    Verdict { pin, copies, plan }
}

/// Returns the reason why each backend gets no replica, for a content with no pending jobs.
#[must_use]
pub fn passed_over(content: &Content<'_>, moment: &Moment<'_>) -> Vec<(usize, &'static str)> {
    let classified = content.classify(moment);
    let builder = PlanBuilder::new(content, moment, &classified);
    let copies = usize::from(content.policy.target).max(builder.covered.len());
    builder.choose(copies, None).passed_over
}

/// Builds the part of a plan that adds replicas.
struct PlanBuilder<'w> {
    content: &'w Content<'w>,
    moment: &'w Moment<'w>,
    classified: &'w ClassifiedCopies<'w>,
    /// Domains that have a replica, or will after the jobs planned so far.
    covered: DomainSet,
    /// Locations that have a replica, or will after the jobs planned so far.
    holding: Vec<usize>,
    /// The job planned at each location.
    jobs: Vec<(BackendId, Job)>,
    /// The reason why the last placement skipped each location, by its index.
    passed_over: Vec<(usize, &'static str)>,
    /// Describes a tier that lacks replicas.
    tier_shortfall: Option<String>,
    /// Whether some tier that lacks replicas can eventually get them.
    is_tier_attainable: bool,
    /// The index of a backend that must hold every file, lacks a copy and cannot take one now.
    blocked_complete_backend: Option<usize>,
    /// The index of the best backend for the copy off this machine, if none can take it now.
    blocked_off_machine_backend: Option<usize>,
}

impl<'w> PlanBuilder<'w> {
    fn new(
        content: &'w Content<'w>,
        moment: &'w Moment<'w>,
        classified: &'w ClassifiedCopies<'w>,
    ) -> Self {
        Self {
            content,
            moment,
            classified,
            covered: classified.kept_domains.clone(),
            holding: classified.kept.iter().map(|kept| kept.index).collect(),
            jobs: Vec::new(),
            passed_over: Vec::new(),
            tier_shortfall: None,
            is_tier_attainable: false,
            blocked_complete_backend: None,
            blocked_off_machine_backend: None,
        }
    }

    /// Plans a job that gives the location with this `index` a good replica.
    fn add(&mut self, index: usize, job: Job) {
        debug_assert!(!self.holding.contains(&index), "a location gets a second replica");
        let locations = self.moment.places;
        self.covered.insert(locations.domain(index, self.content.policy.distinct));
        self.holding.push(index);
        self.jobs.push((locations.all[index].id.clone(), job));
    }

    /// Restores the local replica. If no good replica exists to download, a damaged local one is
    /// verified again in case it is intact after all.
    fn restore_local(&mut self) {
        let Some(local) = self.moment.places.local_replica() else { return };
        // An offloaded content returns only if its last backend is being drained.
        if self.content.record.is_offloaded() && !self.classified.kept.is_empty() {
            return;
        }

        let has_source = !self.classified.held.is_empty();
        if !self.holding.contains(&local)
            && (has_source || self.classified.damaged.contains(&local))
        {
            self.add(local, if has_source { Job::Send } else { Job::Verify });
        }
    }

    /// Verifies stale replicas, which is cheaper than uploading new ones.
    fn verify_stale(&mut self) {
        let locations = self.moment.places;
        for index in &self.classified.stale {
            let location = &locations.all[*index];
            if self.covered.len() < usize::from(self.content.policy.target)
                && location.readable
                && !self.content.is_unwanted(location, self.moment)
                && !self.covered.contains(locations.domain(*index, self.content.policy.distinct))
            {
                let audit = location.settings.scrub == Scrub::Audit;
                self.add(*index, if audit { Job::Audit } else { Job::Verify });
            }
        }
    }

    /// Creates a migrating replica at its destination, before the source is released.
    fn migrate(&mut self) {
        let Some(Migration { to, stage: Stage::Send, .. }) = self.content.migration(self.moment)
        else {
            return;
        };
        if self.holding.contains(&to) {
            return;
        }

        let job = if self.classified.damaged.contains(&to) {
            Job::Repair
        } else if self.classified.stale.contains(&to) {
            Job::Verify
        } else {
            Job::Send
        };
        self.add(to, job);
    }

    /// Plans a job for each location that placement has selected.
    fn add_chosen(&mut self, choice: Choice) {
        for index in choice.selected {
            // Jobs are planned even if no good replica is known. An upload may find that the
            // backend already has the data, because a recovery restores older records. A bad
            // replica is verified again, in case the fault occurred in transit.
            let has_no_known_replica =
                self.classified.held.is_empty() && self.classified.stale.is_empty();
            let job = if !self.classified.damaged.contains(&index) {
                Job::Send
            } else if has_no_known_replica {
                Job::Verify
            } else {
                Job::Repair
            };
            self.add(index, job);
        }
        self.passed_over = choice.passed_over;
    }

    /// Selects backends, of `tier` if one is given, until `copies` domains are covered.
    fn choose(&self, copies: usize, tier: Option<&str>) -> Choice {
        let content = self.content;
        let now = self.moment.now;

        // Do not create a replica that would be released immediately.
        let mut untimely = Vec::new();
        for (index, location) in self.moment.places.all.iter().enumerate() {
            if content.is_outside_tier_age(location, now) {
                untimely.push(index);
            }
        }

        let wanted = self.wanted(copies, tier, &untimely);
        choose(&wanted, &self.covered, &self.classified.damaged, self.moment.places)
    }

    /// Returns a placement request for this content.
    fn wanted<'r>(&self, copies: usize, tier: Option<&'r str>, untimely: &'r [usize]) -> Wanted<'r>
    where
        'w: 'r,
    {
        let content = self.content;
        Wanted {
            root: content.root,
            bytes: content.record.stored_bytes(),
            policy: content.policy,
            copies,
            tier,
            successor: self.successor(),
            untimely,
        }
    }

    /// Returns the successor of a replaced backend that has or had a replica.
    fn successor(&self) -> Option<usize> {
        let locations = self.moment.places;
        let copies = &self.content.record.copies;
        copies
            .iter()
            .filter(|copy| copy.state != CopyState::Released)
            .filter_map(|copy| locations.moves.successor(&copy.backend))
            .find_map(|id| locations.number(id))
    }

    /// Plans the replicas of each tier in order.
    ///
    /// At the `Tiered` and `Progressive` levels, one tier is filled at a time. The result is then
    /// `Break` once a tier has got jobs, and further replicas are left to a later plan.
    fn fill_tiers(&mut self) -> ControlFlow<()> {
        let policy = self.content.policy;
        let in_order = matches!(policy.level, Level::Tiered | Level::Progressive);
        for rule in &policy.tiers {
            if !is_active(rule, self.content.record, self.moment.now) {
                continue;
            }

            let planned = self.fill_tier(rule);
            if in_order && planned > 0 {
                return ControlFlow::Break(());
            }
        }

        ControlFlow::Continue(())
    }

    /// Plans the replicas that one tier rule lacks, and returns how many. Notes a shortfall if
    /// `max` or an unavailable backend prevents some.
    fn fill_tier(&mut self, rule: &TierRule) -> usize {
        let held = self.domains_in_tier(rule);
        let missing = usize::from(rule.copies).saturating_sub(held.len());
        if missing == 0 {
            return 0;
        }

        let capacity = self.tier_capacity();
        let allowed = missing.min(capacity);
        let choice = self.choose(self.covered.len() + allowed, Some(&rule.tier));
        let planned = choice.selected.len();
        self.add_chosen(choice);

        let max = usize::from(self.content.policy.max);
        let is_blocked_by_max = missing > capacity && self.classified.kept.len() <= max;
        if is_blocked_by_max || (planned < allowed && self.tier_has_candidate(&rule.tier, &held)) {
            let have = held.len();
            let cause = if is_blocked_by_max {
                format!(": max={max} allows no more")
            } else {
                String::new()
            };
            self.tier_shortfall =
                Some(format!("tier {} has {have} of {} copies{cause}", rule.tier, rule.copies));
            self.is_tier_attainable |= !is_blocked_by_max;
        }
        planned
    }

    /// Returns the domains with a replica in the rule's tier.
    fn domains_in_tier(&self, rule: &TierRule) -> DomainSet {
        let policy = self.content.policy;
        let locations = self.moment.places;
        let mut domains = DomainSet::default();
        for &index in &self.holding {
            if of_tier(&locations.all[index], &rule.tier) {
                domains.insert(locations.domain(index, policy.distinct));
            }
        }
        domains
    }

    /// Returns how many more replicas tier rules may add. Any above `max` would be trimmed and
    /// recreated forever. Replicas that no tier needs can be displaced, so they are not counted.
    fn tier_capacity(&self) -> usize {
        let policy = self.content.policy;
        let locations = self.moment.places;
        let mut needed_by_tiers = 0;
        for rule in &policy.tiers {
            if is_active(rule, self.content.record, self.moment.now) {
                needed_by_tiers += self.domains_in_tier(rule).len().min(rule.copies.into());
            }
        }

        let local =
            self.holding.iter().filter(|index| locations.all[**index].id.is_local()).count();
        usize::from(policy.max).saturating_sub(needed_by_tiers + local)
    }

    /// Returns whether the tier has a backend that could take a replica if it were reachable.
    fn tier_has_candidate(&self, tier: &str, have: &DomainSet) -> bool {
        let locations = self.moment.places;
        let policy = self.content.policy;
        locations.all.iter().enumerate().any(|(index, location)| {
            of_tier(location, tier)
                && location.state != BackendState::ReadOnly
                && !location.draining
                && !policy.exclude.contains(&location.id)
                && !have.contains(locations.domain(index, policy.distinct))
                && !self.covered.contains(locations.domain(index, policy.distinct))
        })
    }

    /// Adds replicas until the target is met.
    fn fill_target(&mut self) {
        let target = usize::from(self.content.policy.target);
        if self.covered.len() < target {
            let choice = self.choose(target, None);
            self.add_chosen(choice);
        }
    }

    /// Repairs bad replicas in place even when the target is met, up to `max`. This costs only the
    /// transfer of the bad blocks.
    fn repair_damaged(&mut self) {
        let policy = self.content.policy;
        let locations = self.moment.places;
        for index in &self.classified.damaged {
            let location = &locations.all[*index];
            if self.holding.len() < usize::from(policy.max)
                && !self.classified.held.is_empty()
                && !location.id.is_local()
                && location.readable
                && location.takes(0)
                && !self.content.is_unwanted(location, self.moment)
                && !self.covered.contains(locations.domain(*index, policy.distinct))
            {
                self.add(*index, Job::Repair);
            }
        }
    }

    /// Returns whether the content is below its target and more replicas are possible.
    fn is_below_attainable_target(&self) -> bool {
        let policy = self.content.policy;
        let locations = self.moment.places;
        let have = self.content.with_offloaded(&self.classified.kept_domains, self.moment);
        have < usize::from(policy.target)
            && have < locations.configured(&self.classified.kept_domains, policy)
    }

    /// Returns whether the only missing replicas are tier replicas that `max` rules out.
    fn is_blocked_by_max(&self) -> bool {
        !self.is_below_attainable_target()
            && !self.is_tier_attainable
            && self.blocked_off_machine_backend.is_none()
    }

    /// Returns the reason why needed work is blocked, or `None` if no replica is missing.
    fn stuck_reason(&self) -> Option<String> {
        let policy = self.content.policy;
        let locations = self.moment.places;
        let have = self.classified.kept_domains.len();
        let target = usize::from(policy.target);
        if !self.is_below_attainable_target() && self.tier_shortfall.is_none() {
            return self.blocked_extra_reason();
        }

        let mut reason = copy_count(have, target);
        // Writing to a String cannot fail.
        if let Some(tier) = &self.tier_shortfall {
            write!(reason, "; {tier}").unwrap_or_default();
        }
        for (index, cause) in &self.passed_over {
            write!(reason, "; {}: {cause}", locations.all[*index].id).unwrap_or_default();
        }
        Some(reason)
    }
}

/// Returns the start of the reason why a content lacks replicas.
pub fn copy_count(have: usize, target: usize) -> String {
    format!("{have} of {target} copies")
}
