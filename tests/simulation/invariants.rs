//! Safety invariants checked after every event, and convergence checks for after faults stop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, VerifyMethod};
use cairnfs_replication::machine::{CopyCounts, Plan, Standing, judge};
use cairnfs_replication::{BackendState, Domain, Policy, TierClock, TierRule};

use crate::location::Location;
use crate::world::{GRACE, HOUR, World, short};

/// Restates the rule instead of calling the code under test. A backend's acknowledgement proves nothing.
pub fn is_proof(copy: &CopyRecord) -> bool {
    let is_unread = copy.method == VerifyMethod::Audit
        || (copy.method == VerifyMethod::Written && !copy.backend.is_local());
    copy.state == CopyState::Verified && !is_unread
}

impl World {
    /// Checks that no acknowledged pin is lost unless faults destroyed at least as many replicas as
    /// were acknowledged since the pin was last healthy.
    pub fn check(&mut self) {
        let roots: Vec<Cid> = self.contents.keys().copied().collect();
        for root in roots {
            let good = self.good_domains(&root);
            let known = &self.contents[&root];
            let Some(acked) = known.acked else { continue };
            let losses = known.losses;
            if good >= acked {
                // Read the record only if there are losses to reset.
                if losses > 0
                    && self.is_well(&root, acked)
                    && let Some(known) = self.contents.get_mut(&root)
                {
                    known.losses = 0;
                }
            } else if self.is_gone(&root) && losses < acked {
                self.fail(&format!(
                    "{} is gone: {acked} copies were acknowledged, faults took {losses}",
                    short(&root)
                ));
            }
        }

        let late = u64::try_from(GRACE.as_millis()).unwrap() + HOUR;
        let known = self.machine.locations();
        for place in self.places.iter().filter(|place| !place.up) {
            let counts = known.get(&place.id).is_some_and(|known| !known.given_up);
            if counts && self.now - place.away_at > late {
                self.fail(&format!("{} is away for long, and copies there count", place.id));
            }
        }

        self.check_doubts();
        if self.machine.queues().lock().len() > 8192 * self.places.len() {
            self.fail("the window of the queue has no bound");
        }
    }

    /// Checks that after a backend's replicas were written off, each one counts again only once it
    /// has been read back or uploaded again.
    fn check_doubts(&self) {
        let known = self.machine.locations();
        let lately = |place: &&Location| {
            place.up
                && !place.audits
                && place.doubted_at > 0
                && self.now - place.doubted_at < 12 * HOUR
        };

        for place in self.places.iter().filter(lately) {
            let since = |times: &BTreeMap<Cid, u64>, root: &Cid| {
                times.get(root).is_some_and(|at| *at >= place.doubted_at)
            };
            for root in self.contents.keys() {
                let Some(record) = self.content(root) else { continue };
                let there = |copy: &&CopyRecord| copy.backend == place.id;
                let copies: Vec<CopyRecord> = record.copies.iter().filter(there).cloned().collect();
                let counts = !known.held(&copies, Domain::Device).is_empty();
                if counts && !since(&place.read, root) && !since(&place.stored, root) {
                    self.fail(&format!(
                        "{} counts at {}, which was away or left, and nobody looked since",
                        short(root),
                        place.id
                    ));
                }
            }
        }
    }

    /// Returns whether the replica may legitimately be missing: it is in the cache or on a removed
    /// backend.
    fn is_cached(&self, copy: &CopyRecord) -> bool {
        let left = |place: &Location| place.id == copy.backend && !place.member;
        self.cache && copy.backend == self.places[0].id || self.places.iter().any(left)
    }

    /// Returns whether at least `acked` replicas are recorded and all those recorded as good are
    /// intact.
    fn is_well(&self, root: &Cid, acked: usize) -> bool {
        let Some(record) = self.content(root) else { return false };
        self.machine.locations().copies(&record, &self.policy(&record)) >= acked
            && record.good_copies().filter(|copy| !self.is_cached(copy)).all(|copy| {
                self.places.iter().any(|place| place.id == copy.backend && place.is_good(root))
            })
    }

    /// Checks that enough other replicas are recorded as verified when one is released. If it is
    /// being `deleted`, the requirement is capped by the possible rather than the current replica
    /// count, because it might be needed to repair the others.
    pub fn check_release(&self, place: usize, root: &Cid, deleted: bool) {
        let Some(known) = self.contents.get(root) else { return };
        let record = self.content(root).unwrap();
        let verified = |id: &cairnfs_base::types::BackendId| {
            record.copies.iter().any(|copy| copy.backend == *id && is_proof(copy))
        };
        let domains: BTreeSet<&String> = self
            .places
            .iter()
            .enumerate()
            .filter(|(n, other)| {
                // A replica that was corrupted after verification counts; `damage` records the
                // loss.
                *n != place && verified(&other.id) && other.truth.contains_key(root)
            })
            .map(|(_, other)| &other.domain)
            .collect();

        let policy = self.policy(&record);
        let held = if deleted {
            self.possible(&record, &policy)
        } else {
            self.machine.locations().copies(&record, &policy)
        };
        let min = usize::from(known.policy.min).min(held);
        if domains.len() < min {
            self.fail(&format!(
                "{} was {} at {}, and only {domains:?} of {min} others are proven",
                short(root),
                if deleted { "deleted" } else { "given up" },
                self.places[place].id
            ));
        }
    }

    /// Checks that a failed task backs off for a finite time before it is retried on that backend.
    pub fn check_pause(&self, root: &Cid, id: &BackendId) {
        let row = self.namespace.queue_row(root).unwrap();
        if let Some(row) = row.filter(|row| !row.cancelled && row.tried(id).is_some())
            && self.machine.waits_until(&row, id, self.clock.now()).is_none()
        {
            self.fail(&format!("{} failed at {id}, and is tried again at once", short(root)));
        }
    }

    /// Checks that a deletion did not take a pin below its minimum, allowing for losses to faults.
    pub fn check_above_min(&self, root: &Cid) {
        let Some(known) = self.contents.get(root) else { return };
        let good = self.good_domains(root);
        let losses = known.losses;
        if good + losses < usize::from(known.policy.min).min(known.acked.unwrap_or(0)) {
            self.fail(&format!("our own deletion left {good} copies of {}", short(root)));
        }
    }

    /// Checks convergence after faults have stopped: every recoverable pin has enough replicas,
    /// none has too many, the queue is empty, and the counters are correct.
    pub fn check_converged(&mut self) {
        let roots: Vec<Cid> = self.contents.keys().copied().collect();
        let mut by_state = [0u64; 4];
        for root in roots {
            let record = self.content(&root).unwrap();
            by_state[record.pin as usize] += 1;
            if !self.is_gone(&root) {
                self.check_settled(&root, &record);
            }
        }

        let members = (0..self.places.len()).filter(|place| self.places[*place].member);
        members.for_each(|place| self.check_whole(place));
        self.check_copy_counts();
        if let Some(left) = self.machine.moves().first() {
            let backend_table = self.backend_table.read();
            let moving: Vec<Cid> = backend_table.moves().contents().copied().collect();
            drop(backend_table);

            let plans = moving.iter().map(|root| {
                let record = self.content(root);
                let policy = record.as_ref().map(|record| self.policy(record).to_string());
                format!("{} {:?} {policy:?} {record:?}", short(root), self.plan_of(root))
            });
            let plans = plans.collect::<Vec<_>>().join("\n");
            self.fail(&format!("copies are still to be moved: {left:?}\n{plans}"));
        }

        let stats = self.namespace.stats();
        if stats.pins_by_state != by_state {
            self.fail(&format!("{:?} is counted, {by_state:?} is there", stats.pins_by_state));
        }
    }

    /// Checks that a pin's replicas satisfy its policy.
    fn check_settled(&self, root: &Cid, record: &ContentRecord) {
        // An audit reads only a sample, so corruption elsewhere is left for a later audit.
        let unseen = |copy: &&CopyRecord| {
            let place = self.places.iter().find(|place| place.id == copy.backend);
            copy.method == VerifyMethod::Audit
                && place.is_some_and(|place| place.audits && !place.is_good(root))
        };
        let good = self.good_domains(root) + record.good_copies().filter(unseen).count();
        let policy = self.policy(record);
        let wanted = usize::from(policy.target).min(self.possible(record, &policy));
        let plan = self.plan_of(root);
        let places = self.machine.locations();
        let copies = places.copies(record, &policy);

        // A replica that its tier no longer needs is kept while nothing can replace it.
        let stays = matches!(plan, Plan::Stuck(_)) && !policy.tiers.is_empty();
        if good < wanted || (copies > usize::from(policy.max) && !stays) {
            self.fail(&format!(
                "{} has {good} good copies, {copies} known, {wanted} to {} are wanted; \
                 {plan:?} {record:?}",
                short(root),
                policy.max
            ));
        }

        if record.pin != judge(policy.min, policy.target, policy.max, copies) {
            self.fail(&format!("{} is {:?} with {copies} copies", short(root), record.pin));
        }

        for copy in record.copies.iter().filter(|copy| !self.is_cached(copy)) {
            let place = self.places.iter().find(|place| place.id == copy.backend).unwrap();
            if copy.is_fully_verified() && !place.is_good(root) {
                self.fail(&format!("{} is no good copy of {}", copy.backend, short(root)));
            }
        }

        if let Some(row) = self.namespace.queue_row(root).unwrap().filter(|_| !stays) {
            self.fail(&format!("{} is queued: {row:?} {plan:?} {record:?}", short(root)));
        }
        self.check_tiers(root, record, &policy);
    }

    /// Checks that no tier is short of a replica that one of its backends could hold.
    fn check_tiers(&self, root: &Cid, record: &ContentRecord, policy: &Policy) {
        let places = self.machine.locations();
        let held = places.held(&record.copies, policy.distinct);
        for rule in policy.tiers.iter().filter(|rule| self.is_wanted(rule, record)) {
            let of_tier =
                |place: &&Location| place.member && place.tier == Some(rule.tier.as_str());
            let there = self.places.iter().filter(of_tier);
            let have: BTreeSet<&String> = there
                .clone()
                .filter(|place| place.is_good(root))
                .map(|place| &place.domain)
                .collect();

            let free = there.clone().find(|place| {
                places.number(&place.id).is_some_and(|number| {
                    places.all[number].takes(record.stored_bytes())
                        && !held.contains(places.domain(number, policy.distinct))
                })
            });

            let lacks = have.len() < rule.copies.into();
            let all = held.len() >= policy.max.into();
            if let Some(free) = free.filter(|_| lacks && !all) {
                let has = have.len();
                self.fail(&format!(
                    "{} has {has} copies in {rule}: {} has none; {record:?}",
                    short(root),
                    free.id
                ));
            }
        }
    }

    /// Returns whether the pin is within the tier rule's time window.
    fn is_wanted(&self, rule: &TierRule, record: &ContentRecord) -> bool {
        let start = match rule.by {
            TierClock::Age => record.created_s,
            TierClock::Access => record.accessed_s,
        };
        let age = u64::try_from(self.clock.now().seconds - start).unwrap_or(0);
        age >= rule.after.as_secs() && rule.until.is_none_or(|until| age < until.as_secs())
    }

    /// Checks the replica counters against a scan of all pins.
    pub fn check_copy_counts(&mut self) {
        let places = self.machine.locations();
        let now = (self.engine.commits(), Arc::clone(&places));
        // Skip the scan if neither the metadata nor the locations have changed.
        if let Some((commits, known)) = &self.counted
            && *commits == now.0
            && Arc::ptr_eq(known, &now.1)
        {
            return;
        }

        self.counted = Some(now);
        let mut found = CopyCounts::default();
        for root in self.contents.keys() {
            let record = self.content(root).unwrap();
            for copy in record.copies.iter().filter(|_| record.refs > 0) {
                let draining = places.get(&copy.backend).is_some_and(|place| place.draining);
                match (places.standing(copy).map(|(_, standing)| standing), copy.state) {
                    (Some(Standing::Stale | Standing::Uncounted), _) => found.stale += 1,
                    (Some(Standing::Good), _) if draining => found.draining += 1,
                    (Some(Standing::Good), CopyState::Verified) => found.verified += 1,
                    (Some(Standing::Good), _) => found.claimed += 1,
                    _ => {}
                }
            }
        }

        let counted = places.count(&self.namespace.stats());
        if counted != found {
            self.fail(&format!("{counted:?} is counted, {found:?} is there"));
        }
    }

    pub fn plan_of(&self, root: &Cid) -> Plan {
        let record = self.content(root).unwrap();
        let places = self.machine.locations();
        self.machine.plan(root, &record, &self.machine.moment(&places)).plan
    }

    /// Returns the number of failure domains that could currently hold a replica.
    fn possible(&self, record: &ContentRecord, policy: &Policy) -> usize {
        let places = self.machine.locations();
        if policy.tiers.is_empty() {
            return places.configured(&places.held(&record.copies, Domain::Device), policy);
        }

        let timely = |place: &&Location| {
            let rules = policy.tiers.iter().filter(|rule| place.tier == Some(rule.tier.as_str()));
            rules.clone().next().is_none() || rules.clone().any(|rule| self.is_wanted(rule, record))
        };

        let takes = |place: &&Location| {
            places.get(&place.id).is_some_and(|known| {
                known.holds_copies()
                    && (place.id.is_local()
                        || (!known.draining && known.state != BackendState::ReadOnly))
            })
        };
        let all = self.places.iter().filter(takes).filter(timely);
        all.map(|place| &place.domain).collect::<BTreeSet<_>>().len()
    }

    pub fn policy(&self, record: &ContentRecord) -> Arc<Policy> {
        self.machine.policy_of(record)
    }
}
