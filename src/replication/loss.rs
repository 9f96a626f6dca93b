//! Simulates the loss of one or more locations, one pin record at a time and without I/O.
//!
//! A pin's policy sets a minimum and a target number of replicas.
//!
//! Create a [`Loss`], pass every pin to [`Loss::add`], and read the totals from its fields.
//!
//! Surviving locations keep their current state, and a lost local store is replaced by an empty
//! disk. Re-replication is forecast by the planner, and consumes free space as it proceeds.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_backends::{Micros, Price};
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState};

use super::backend::status::BackendState;
use super::machine::{Candidate, Content, Job, Locations, Moment, Standing, forecast};
use super::policy::Policy;

/// Limit on the affected CIDs listed. The most severe cases take precedence.
const MAX_LISTED_CIDS: usize = 4096;
/// Bytes per gigabyte, the unit in which prices are quoted.
const GB: u128 = 1_000_000_000;

/// A count of pins and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Number of pins.
    pub contents: u64,
    /// Total logical size, in bytes.
    pub bytes: u64,
}

impl Tally {
    fn add(&mut self, record: &ContentRecord) {
        self.contents += 1;
        self.bytes = self.bytes.saturating_add(record.size);
    }
}

/// The new replicas that one location would receive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Healed {
    /// Number of replicas.
    pub copies: u64,
    /// Stored size of the replicas, in bytes.
    pub bytes: u64,
    /// Number of blocks, which is an upper bound on the number of requests.
    pub blocks: u64,
}

/// The upload rate of a location.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Pace {
    /// Measured rate in bytes per second, or `None` before the first upload.
    pub measured: Option<f64>,
    /// Configured rate limit in bytes per second.
    pub limit: Option<u64>,
}

/// The effect of the loss on one pin, from most to least severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// No replica remains.
    Lost,
    /// Every remaining replica is unverified or unreachable.
    Uncertain,
    /// Fewer replicas remain than the policy's minimum.
    BelowMin,
    /// The remaining replicas meet the minimum but not the target.
    BelowTarget,
}

/// The simulated effect of losing a set of locations at the same time.
#[derive(Debug)]
pub struct Loss {
    /// The lost locations.
    lost_locations: Vec<BackendId>,
    /// The locations as they are now.
    before: Locations,
    /// The surviving locations, whose free space shrinks as the simulation places replicas.
    after: Locations,
    now: Timestamp,
    /// Maximum age of a verification that allows the planner to release another replica.
    proof_age: Duration,
    /// Number of pins examined.
    pub contents: u64,
    /// Pins with no replica left.
    pub lost: Tally,
    /// Pins whose remaining replicas are all unverified or unreachable.
    pub uncertain: Tally,
    /// Pins that had no good replica even before the loss.
    pub lost_before: Tally,
    /// Pins that fall below their minimum, including lost ones.
    pub below_min: Tally,
    /// Pins that fall below their target, including those that also fall below the minimum.
    pub below_target: Tally,
    /// The new replicas that each location would receive.
    pub healed: BTreeMap<BackendId, Healed>,
    /// Replicas that no location could accept.
    pub unplaced: Healed,
    /// The number of times that each location was rejected, by reason.
    pub passed_over: BTreeMap<(BackendId, &'static str), u64>,
    /// Bytes that re-replication would read from each location.
    pub read_from: BTreeMap<BackendId, u64>,
    /// The affected roots, by severity.
    affected: BTreeMap<Harm, Vec<Cid>>,
}

/// Returns `locations` without the lost backends. The local store stays, as an empty disk.
fn surviving_locations(locations: &Locations, gone: &[BackendId]) -> Locations {
    let surviving = locations
        .all
        .iter()
        .filter(|location| location.id.is_local() || !gone.contains(&location.id));
    let mut survivors = Locations::new(surviving.cloned().collect());
    survivors.moves.clone_from(&locations.moves);
    survivors.thrifty = locations.thrifty;
    survivors
}

impl Loss {
    /// Starts a simulation in which the locations in `gone` are lost.
    #[must_use]
    pub fn new(gone: &[BackendId], moment: &Moment<'_>) -> Self {
        let locations = moment.places;
        Self {
            lost_locations: gone.to_vec(),
            now: moment.now,
            proof_age: moment.proof_age,
            before: locations.clone(),
            after: surviving_locations(locations, gone),
            contents: 0,
            lost: Tally::default(),
            uncertain: Tally::default(),
            lost_before: Tally::default(),
            below_min: Tally::default(),
            below_target: Tally::default(),
            healed: BTreeMap::new(),
            unplaced: Healed::default(),
            passed_over: BTreeMap::new(),
            read_from: BTreeMap::new(),
            affected: BTreeMap::new(),
        }
    }

    /// Adds a referenced pin to the simulation.
    pub fn add(&mut self, root: &Cid, record: &ContentRecord, policy: &Policy) {
        self.contents += 1;
        let min = usize::from(policy.min);
        let target = usize::from(policy.target);
        // Replicas in the same failure domain count as one.
        let replicas_before = self.before.held(&record.copies, policy.distinct).len();
        if replicas_before == 0 {
            // Data held only by the local cache is lost with the cache.
            if self.lost_locations.iter().any(BackendId::is_local) && self.before.is_local_cache() {
                self.lost.add(record);
                self.list_affected(Harm::Lost, root);
            } else {
                self.lost_before.add(record);
            }
            return;
        }

        let mut surviving = record.clone();
        surviving.copies.retain(|copy| !self.lost_locations.contains(&copy.backend));
        if surviving.copies.len() == record.copies.len() {
            // None of the lost locations has a replica.
            return;
        }

        let replicas_after = self.after.held(&surviving.copies, policy.distinct).len();
        let falls_below_min = replicas_after < min && replicas_before >= min;
        let falls_below_target = replicas_after < target && replicas_before >= target;
        if falls_below_min {
            self.below_min.add(record);
        }
        if falls_below_target {
            self.below_target.add(record);
        }

        let harm = if surviving.good_copies().next().is_none() {
            self.lost.add(record);
            Some(Harm::Lost)
        } else if !surviving.copies.iter().any(|copy| self.is_dependable(copy)) {
            self.uncertain.add(record);
            Some(Harm::Uncertain)
        } else if falls_below_min {
            Some(Harm::BelowMin)
        } else if falls_below_target {
            Some(Harm::BelowTarget)
        } else {
            None
        };
        if let Some(harm) = harm {
            self.list_affected(harm, root);
        }

        if replicas_after > 0 {
            self.forecast_repair(root, &surviving, policy);
        }
    }

    /// Returns whether a surviving replica is verified, trusted and reachable.
    fn is_dependable(&self, copy: &CopyRecord) -> bool {
        match self.after.standing(copy) {
            Some((number, Standing::Good)) => {
                copy.state == CopyState::Verified && self.after.all[number].readable
            }
            _ => false,
        }
    }

    /// Lists an affected root, unless enough roots of at least that severity are listed.
    fn list_affected(&mut self, harm: Harm, root: &Cid) {
        let listed: usize = self.affected.range(..=harm).map(|(_, roots)| roots.len()).sum();
        if listed < MAX_LISTED_CIDS {
            self.affected.entry(harm).or_default().push(*root);
        }
    }

    /// Forecasts the re-replication of one pin and adds it to the totals.
    fn forecast_repair(&mut self, root: &Cid, surviving: &ContentRecord, policy: &Policy) {
        let bytes = surviving.stored_bytes();
        let target = usize::from(policy.target);
        let content = Content { root, record: surviving, policy };
        let moment = Moment { places: &self.after, now: self.now, proof_age: self.proof_age };
        let predicted = forecast(&content, &moment);
        let uploads =
            predicted.steps.iter().filter(|step| matches!(step.job, Job::Send | Job::Repair));
        let mut destinations: Vec<usize> =
            uploads.filter_map(|step| self.after.number(&step.place)).collect();
        destinations.sort_unstable();
        destinations.dedup();

        let missing = target.saturating_sub(predicted.end.copies) as u64;
        if missing > 0 {
            self.unplaced.copies += missing;
            self.unplaced.bytes = self.unplaced.bytes.saturating_add(bytes * missing);
            for (number, reason) in predicted.passed_over {
                let id = self.after.all[number].id.clone();
                *self.passed_over.entry((id, reason)).or_default() += 1;
            }
        }

        if destinations.is_empty() {
            return;
        }

        if let Some(source) = self.cheapest_source(surviving) {
            // The data is downloaded to the local store once and uploaded from there.
            *self.read_from.entry(source).or_default() += bytes;
        }

        for number in destinations {
            let location = &mut self.after.all[number];
            if let Some((_, free)) = &mut location.space {
                *free = free.saturating_sub(bytes);
            }
            let healed = self.healed.entry(location.id.clone()).or_default();
            healed.copies += 1;
            healed.bytes = healed.bytes.saturating_add(bytes);
            healed.blocks = healed.blocks.saturating_add(surviving.blocks.max(1));
        }
    }

    /// Returns the location to read from: the local store, or else the cheapest backend.
    fn cheapest_source(&self, surviving: &ContentRecord) -> Option<BackendId> {
        let location = |copy: &CopyRecord| match self.after.standing(copy) {
            Some((number, Standing::Good)) => Some(&self.after.all[number]),
            _ => None,
        };
        let good = surviving.copies.iter().filter_map(location);
        let best =
            good.min_by_key(|location| (!location.id.is_local(), location.settings.price.gb_out));
        best.map(|location| location.id.clone())
    }

    /// Returns a bounded list of the affected roots, most severe first.
    pub fn affected(&self) -> impl Iterator<Item = (Harm, &Cid)> {
        self.affected.iter().flat_map(|(harm, roots)| roots.iter().map(|root| (*harm, root)))
    }

    /// Returns the time that a location needs to receive its share, or `None` if its rate is
    /// unknown. Locations upload in parallel, so the slowest one determines the total time.
    #[must_use]
    pub fn takes(healed: &Healed, pace: Pace) -> Option<Duration> {
        #[expect(clippy::cast_precision_loss, reason = "rounded for people")]
        let bytes = healed.bytes as f64;
        #[expect(clippy::cast_precision_loss, reason = "rounded for people")]
        let limit = pace.limit.map(|limit| limit as f64);
        let rate = match (pace.measured.filter(|rate| *rate > 0.0), limit) {
            (Some(measured), Some(limit)) => measured.min(limit),
            (Some(rate), None) | (None, Some(rate)) => rate,
            (None, None) => return None,
        };
        Duration::try_from_secs_f64((bytes / rate).ceil()).ok()
    }

    /// Returns the one-time cost (requests and egress) and the added monthly storage cost, in
    /// millionths of the currency unit.
    #[must_use]
    pub fn cost(&self) -> (u64, u64) {
        let price = |id: &BackendId| {
            self.after.get(id).map_or_else(Price::default, |location| location.settings.price)
        };
        let charge = |Micros(unit_price), count: u64| u128::from(unit_price) * u128::from(count);

        let mut one_time = 0u128;
        let mut monthly = 0u128;
        for (id, healed) in &self.healed {
            let price = price(id);
            one_time += charge(price.request, healed.blocks);
            monthly += charge(price.gb_month, healed.bytes) / GB;
        }
        for (id, bytes) in &self.read_from {
            one_time += charge(price(id).gb_out, *bytes) / GB;
        }

        let saturated = |money: u128| u64::try_from(money).unwrap_or(u64::MAX);
        (saturated(one_time), saturated(monthly))
    }

    /// Returns the state of a location after the loss.
    #[must_use]
    pub fn location(&self, id: &BackendId) -> Option<&Candidate> {
        self.after.get(id)
    }

    /// Returns the number of surviving locations that are reachable.
    #[must_use]
    pub fn left(&self) -> usize {
        let survives = |location: &&Candidate| {
            location.state != BackendState::Down && !self.lost_locations.contains(&location.id)
        };
        self.after.all.iter().filter(survives).count()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use cairnfs_backends::{Micros, PlaceSettings};
    use cairnfs_base::types::{Timestamp, cid};
    use cairnfs_metadata::{PinState, VerifyMethod};
    use proptest::prelude::*;

    use super::*;

    fn place(n: usize, domain: usize, down: bool) -> Candidate {
        let id = if n == 0 { BackendId::local() } else { format!("b{n}").parse().unwrap() };
        Candidate {
            id,
            domains: [format!("d{domain}"), "h".into(), "s".into(), "p".into()],
            durable: true,
            cache: false,
            state: if down { BackendState::Down } else { BackendState::Up },
            readable: !down,
            available: !down,
            space: None,
            room: None,
            stopped: false,
            draining: false,
            paused: false,
            given_up: false,
            trusted_since: Timestamp::default(),
            latency: Duration::ZERO,
            mebibyte: Duration::ZERO,
            settings: PlaceSettings::default(),
        }
    }

    fn record(copies: &[(usize, CopyState)], size: u64) -> ContentRecord {
        let copy = |(n, state): &(usize, CopyState)| CopyRecord {
            backend: if *n == 0 { BackendId::local() } else { format!("b{n}").parse().unwrap() },
            state: *state,
            at: Timestamp { seconds: 1, nanoseconds: 0 },
            method: VerifyMethod::ReadBack,
        };

        ContentRecord {
            size,
            tsize: size,
            blocks: 1,
            refs: 1,
            profile: String::new(),
            min: 2,
            target: 3,
            max: 5,
            pin: PinState::AtTarget,
            copies: copies.iter().map(copy).collect(),
            holes: 0,
            policies: Vec::new(),
            created_s: 0,
            accessed_s: 0,
            ignored_refs: 0,
        }
    }

    const STATES: [CopyState; 4] =
        [CopyState::Claimed, CopyState::Verified, CopyState::Corrupt, CopyState::Released];

    fn moment(places: &Locations) -> Moment<'_> {
        Moment { places, now: Timestamp::default(), proof_age: Duration::from_hours(24) }
    }

    type Rows = Vec<std::collections::BTreeMap<usize, usize>>;

    proptest! {
        /// Compares the counts with a simple set-based model.
        #[test]
        fn loss_counts_match_reference_model(
            domains in prop::collection::vec((0usize..5, any::<bool>()), 1..7),
            rows in prop::collection::vec(prop::collection::btree_map(0usize..7, 0usize..4, 0..6), 0..30),
            gone in prop::collection::btree_set(0usize..7, 0..4),
            limits in prop::array::uniform2(1u8..5),
        ) {
            let rows: Rows = rows;
            let all: Vec<Candidate> =
                domains.iter().enumerate().map(|(n, (d, down))| place(n, *d, *down && n > 0)).collect();
            let policy = Policy { min: limits[0].min(limits[1]), target: limits[0].max(limits[1]), ..Policy::default() };
            let ids: Vec<BackendId> = gone.iter().filter_map(|n| all.get(*n)).map(|p| p.id.clone()).collect();
            let places = Locations::new(all.clone());
            let mut loss = Loss::new(&ids, &moment(&places));
            let mut lost = 0;
            let mut uncertain = 0;
            let mut min = 0;
            let mut target = 0;
            let mut lacking = 0;
            for (n, row) in rows.iter().enumerate() {
                let copies: Vec<(usize, CopyState)> =
                    row.iter().map(|(place, state)| (*place, STATES[*state])).collect();
                loss.add(&cid::of_raw(&n.to_le_bytes()), &record(&copies, 10), &policy);
                let listed = |n: &usize| *n < domains.len();
                let good: BTreeSet<usize> =
                    row.iter().filter(|(n, s)| listed(n) && **s < 2).map(|(n, _)| *n).collect();
                let apart = |places: &BTreeSet<usize>| places.iter().map(|n| domains[*n].0).collect::<BTreeSet<_>>().len();
                let left: BTreeSet<usize> = good.iter().filter(|n| !gone.contains(n)).copied().collect();
                let touched = row.keys().any(|n| listed(n) && gone.contains(n));
                if good.is_empty() || !touched {
                    continue;
                }
                // A record can still claim a replica on a backend that the volume does not have.
                let claimed_anywhere = row.iter().any(|(n, s)| *s < 2 && !(listed(n) && gone.contains(n)));
                let proven = left.iter().any(|n| row[n] == 1 && !(domains[*n].1 && *n > 0));
                lost += u64::from(!claimed_anywhere);
                uncertain += u64::from(claimed_anywhere && !proven);
                let before = apart(&good);
                let after = apart(&left);
                min += u64::from(before >= usize::from(policy.min) && after < usize::from(policy.min));
                target += u64::from(before >= usize::from(policy.target) && after < usize::from(policy.target));
                lacking += u64::from(after > 0 && after < usize::from(policy.target));
            }
            prop_assert_eq!(loss.contents, rows.len() as u64);
            prop_assert_eq!(loss.lost.contents, lost);
            prop_assert_eq!(loss.uncertain.contents, uncertain);
            prop_assert_eq!(loss.below_min.contents, min);
            prop_assert_eq!(loss.below_target.contents, target);
            let copied: u64 = loss.healed.values().map(|healed| healed.copies).sum();
            prop_assert!(lacking == 0 || copied + loss.unplaced.copies > 0);
            for id in loss.healed.keys() {
                prop_assert!(id.is_local() || !ids.contains(id), "replica on a lost backend");
            }
            let bytes: u64 = loss.healed.values().map(|healed| healed.bytes).sum();
            prop_assert_eq!(bytes, copied * 10);
        }
    }

    #[test]
    fn loss_healing_matches_planner_per_tier() {
        let mut all: Vec<Candidate> = (0..6).map(|n| place(n, n, false)).collect();
        for (n, tier) in [(1, "ssd"), (2, "ssd"), (3, "disk")] {
            all[n].settings.tier = Some(tier.to_owned());
        }

        let policy: Policy = "min=1,target=3,level=PROGRESSIVE,tiers=disk:1/ssd:1".parse().unwrap();
        let places = Locations::new(all);
        let mut loss = Loss::new(&["b1".parse().unwrap()], &moment(&places));
        let held = [(0, CopyState::Verified), (1, CopyState::Verified), (3, CopyState::Verified)];
        for n in 0..40u8 {
            loss.add(&cid::of_raw(&[n]), &record(&held, 10), &policy);
        }

        // b4 and b5 have no tier, so the surviving backend of the tier receives everything.
        let to: Vec<(&str, u64)> =
            loss.healed.iter().map(|(id, healed)| (id.as_str(), healed.copies)).collect();
        assert_eq!((to, loss.unplaced.copies), (vec![("b2", 40)], 0));
    }

    #[test]
    fn loss_reports_destinations_duration_and_cost() {
        let mut all: Vec<Candidate> = (0..4).map(|n| place(n, n, false)).collect();
        all[2].settings.price.gb_month = Micros(20_000);
        all[2].settings.price.request = Micros(5);
        all[3].space = Some((1 << 40, 15));
        let policy = Policy {
            min: 2,
            target: 3,
            prefer: ["b3".parse().unwrap()].into(),
            ..Policy::default()
        };

        let places = Locations::new(all);
        let mut loss = Loss::new(&["b1".parse().unwrap()], &moment(&places));
        let held = record(&[(0, CopyState::Verified), (1, CopyState::Verified)], 10);
        for n in 0..2u8 {
            loss.add(&cid::of_raw(&[n]), &held, &policy);
        }

        // The preferred backend has space for one replica.
        assert_eq!(loss.healed[&"b3".parse().unwrap()].copies, 1);
        assert_eq!(loss.healed[&"b2".parse().unwrap()].copies, 2);
        assert_eq!((loss.unplaced.copies, loss.below_min.contents, loss.lost.contents), (1, 2, 0));
        assert_eq!(loss.cost().0, 2 * 5);

        let healed = Healed { copies: 1, bytes: 1000, blocks: 1 };
        let pace = |measured, limit| Loss::takes(&healed, Pace { measured, limit });
        assert_eq!(pace(None, None), None, "nothing was measured");
        assert_eq!(pace(Some(500.0), None), Some(Duration::from_secs(2)));
        assert_eq!(pace(Some(500.0), Some(100)), Some(Duration::from_secs(10)));
        assert_eq!(pace(None, Some(1000)), Some(Duration::from_secs(1)));
    }
}
