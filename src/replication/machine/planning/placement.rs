//! Placement: ranks backends to decide where new replicas are stored and which replica is released
//! first. Performs no I/O.

use std::cmp::Ordering;

use super::locations::{Candidate, DomainSet, Locations};
use crate::metadata::PinState;
use crate::replication::backend::status::BackendState;
use crate::replication::policy::{Policy, Strategy};
use crate::types::{BackendId, Cid, cid};

/// Size from which `strategy=size` favors free space. Below it, the strategy favors speed.
const LARGE_CONTENT_BYTES: u64 = 8 << 20;

/// Reasons for skipping a backend that could accept a replica.
const DOMAIN_TAKEN: &str = "its failure domain has a copy";
const NOT_NEEDED: &str = "not needed";

/// The backends that placement selected, and why it skipped the others.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Indices of the selected locations.
    pub selected: Vec<usize>,
    /// Indices of the skipped locations, each with the reason.
    pub passed_over: Vec<(usize, &'static str)>,
}

/// A placement request.
pub struct Wanted<'w> {
    /// CID of the content.
    pub root: &'w Cid,
    /// Stored size of the content, in bytes.
    pub bytes: u64,
    /// The policy to satisfy.
    pub policy: &'w Policy,
    /// Total number of distinct domains wanted, including those already covered.
    pub copies: usize,
    /// If set, only backends of this tier are eligible.
    pub tier: Option<&'w str>,
    /// A backend that replaces one that has or had a replica.
    pub successor: Option<usize>,
    /// Backends whose tier accepts no content of this age.
    pub untimely: &'w [usize],
}

/// Classifies a number of distinct replicas against the policy's limits.
#[must_use]
pub fn judge(min: u8, target: u8, max: u8, copies: usize) -> PinState {
    match copies {
        n if n < usize::from(min) => PinState::BelowMin,
        n if n < usize::from(target) => PinState::BelowTarget,
        n if n <= usize::from(max) => PinState::AtTarget,
        _ => PinState::OverMax,
    }
}

/// A well-mixed 64-bit hash: FNV-1a followed by the splitmix64 finalizer. Unlike the standard
/// library's hasher it is fixed, so placement is stable across releases.
#[derive(Debug, Clone, Copy)]
struct Hash(u64);

impl Hash {
    const EMPTY: Self = Self(0xcbf2_9ce4_8422_2325);

    fn and(self, bytes: &[u8]) -> Self {
        Self(bytes.iter().fold(self.0, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        }))
    }

    fn finish(self) -> u64 {
        let hash = self.0;
        let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }
}

/// Ranks locations for one content, hashing its CID only once.
pub struct Ranking<'r> {
    hash: Hash,
    bytes: u64,
    policy: &'r Policy,
}

/// Weighted rendezvous hashing: contents spread in proportion to the weights, and adding or
/// removing a backend moves only its own share.
#[expect(clippy::cast_precision_loss, reason = "weights need no more than 52 bits")]
fn rendezvous(root: Hash, id: &BackendId, weight: u64) -> f64 {
    let hash = root.and(id.as_str().as_bytes()).finish();
    let uniform = ((hash >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    weight as f64 / -uniform.ln()
}

/// Returns the free space in tenths of the capacity. The coarse scale keeps placement from changing
/// with every block written.
fn free_tenths(location: &Candidate) -> u64 {
    location.space.map_or(10, |(capacity, free)| {
        free.saturating_mul(10).checked_div(capacity).unwrap_or(0).clamp(1, 10)
    })
}

/// Returns the transfer time for `bytes` on a log2 scale in units of 250 µs, so that small
/// differences are ignored.
fn slowness(location: &Candidate, bytes: u64) -> u64 {
    let transfer = location.mebibyte.as_micros().saturating_mul(bytes.into()) >> 20;
    let took = location.latency.as_micros().saturating_add(transfer);
    let quarters = u64::try_from(took / 250).unwrap_or(u64::MAX);
    u64::from(u64::BITS - quarters.leading_zeros())
}

/// Estimates the monthly cost per GB, assuming that a tenth of the data is read back. The request
/// count is that for contents of `bytes` bytes.
fn cost(location: &Candidate, bytes: u64) -> u64 {
    let price = &location.settings.price;
    let requests = price.request.0.saturating_mul(1_000_000_000 / bytes.max(1 << 10));
    price.gb_month.0.saturating_add(price.gb_out.0 / 10).saturating_add(requests / 12)
}

/// Suitability of a location: the lowest first field wins, then the highest second field.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rank(u64, f64);

impl Rank {
    /// Compares two ranks; the better one sorts first.
    #[must_use]
    pub fn order(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0).then(other.1.total_cmp(&self.1))
    }
}

impl<'r> Ranking<'r> {
    /// Creates a ranking for a content of `bytes` bytes.
    #[must_use]
    pub fn new(root: &Cid, bytes: u64, policy: &'r Policy) -> Self {
        let mut id = Vec::with_capacity(40);
        cid::append(root, &mut id);
        Self { hash: Hash::EMPTY.and(&id), bytes, policy }
    }

    /// Returns the rank of a location under the policy's strategy.
    #[must_use]
    pub fn of(&self, location: &Candidate) -> Rank {
        let bytes = self.bytes;
        let policy = self.policy;
        let spread = |weight| rendezvous(self.hash, &location.id, weight);
        match policy.strategy {
            Strategy::Balanced => Rank(0, spread(free_tenths(location))),
            Strategy::Cost => Rank(cost(location, bytes), spread(10)),
            Strategy::Priority => Rank(location.settings.priority.into(), spread(10)),
            Strategy::Size if bytes >= LARGE_CONTENT_BYTES => {
                let free = location.space.map_or(0, |(_, free)| free);
                // Rank by log2 of the free space; hashing spreads the ties.
                Rank(u64::from(free.leading_zeros()), spread(10))
            }
            Strategy::Performance | Strategy::Size => Rank(slowness(location, bytes), spread(10)),
            Strategy::Custom => {
                let weight = policy.weights.get(&location.id).copied().unwrap_or(1);
                Rank(0, spread(weight.into()))
            }
        }
    }
}

/// The sort criteria that take precedence over the rank, the most important first. Lower is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    has_no_damaged_copy: bool,
    is_no_successor: bool,
    /// Zero unless costs exceed the ceiling. Above it, price outweighs the drawbacks.
    price: u64,
    /// Whether the backend is a migration source, is not preferred, is in none of the policy's
    /// tiers, and has recent errors, in that order.
    drawbacks: [bool; 4],
}

fn is_in_tier(location: &Candidate, tier: &str) -> bool {
    location.settings.tier.as_deref() == Some(tier)
}

/// Returns the indices of the backends, in the order of precedence that [`choose`] describes.
fn best_first(wanted: &Wanted<'_>, damaged: &[usize], locations: &Locations) -> Vec<usize> {
    let policy = wanted.policy;
    let ranking = Ranking::new(wanted.root, wanted.bytes, policy);
    let mut ranked = Vec::new();
    for (number, backend) in locations.all.iter().enumerate() {
        if backend.id.is_local() {
            continue;
        }

        let is_listed = policy.tiers.iter().any(|rule| is_in_tier(backend, &rule.tier));
        let preference = Preference {
            has_no_damaged_copy: !damaged.contains(&number),
            is_no_successor: wanted.successor != Some(number),
            price: if locations.thrifty { cost(backend, wanted.bytes) } else { 0 },
            drawbacks: [
                locations.moves.is_retiring(&backend.id),
                !policy.prefer.contains(&backend.id),
                !policy.tiers.is_empty() && !is_listed,
                backend.state != BackendState::Up,
            ],
        };
        ranked.push((number, preference, ranking.of(backend), &backend.id));
    }

    ranked.sort_by(|(_, a_preference, a_rank, a_id), (_, b_preference, b_rank, b_id)| {
        a_preference.cmp(b_preference).then(a_rank.order(b_rank)).then(a_id.cmp(b_id))
    });
    ranked.into_iter().map(|(number, ..)| number).collect()
}

/// Selects the backends that should get a replica now. `covered` holds the domains that have one or
/// are about to. In order of precedence, it prefers:
///
/// 1. a backend in `damaged`, whose replica is bad;
/// 2. the successor of a backend that is being replaced;
/// 3. the cheaper backend, while costs exceed the ceiling;
/// 4. a backend that is not a migration source;
/// 5. a backend that the policy prefers;
/// 6. a backend in one of the policy's tiers;
/// 7. a backend without recent errors;
/// 8. the better rank.
#[must_use]
pub fn choose(
    wanted: &Wanted<'_>,
    covered: &DomainSet,
    damaged: &[usize],
    locations: &Locations,
) -> Choice {
    let policy = wanted.policy;
    let mut covered = covered.clone();
    let mut choice = Choice::default();
    for number in best_first(wanted, damaged, locations) {
        let location = &locations.all[number];
        let weightless = policy.strategy == Strategy::Custom
            && policy.weights.get(&location.id).is_some_and(|weight| *weight == 0);
        let obstacle = match location.state {
            _ if policy.exclude.contains(&location.id) => Some("excluded by the policy"),
            _ if weightless => Some("its weight is 0"),
            _ if location.draining => Some("it is being drained"),
            _ if location.paused => Some("paused"),
            BackendState::Down => Some("down"),
            BackendState::ReadOnly => Some("read-only"),
            BackendState::Full => Some("full"),
            _ if !location.durable => Some("not durable"),
            _ if !location.available => Some("not open"),
            _ if location.stopped => Some("above its stop threshold (stop=)"),
            _ if location.space.is_some_and(|(_, free)| free < wanted.bytes) => {
                Some("too little space")
            }
            _ if wanted.tier.is_some_and(|tier| !is_in_tier(location, tier)) => {
                Some("in another tier")
            }
            _ if wanted.untimely.contains(&number) => {
                Some("its tier does not hold files of this age")
            }
            _ if covered.contains(locations.domain(number, policy.distinct)) => Some(DOMAIN_TAKEN),
            _ if covered.len() >= wanted.copies => Some(NOT_NEEDED),
            _ => None,
        };

        if let Some(reason) = obstacle {
            choice.passed_over.push((number, reason));
        } else {
            covered.insert(locations.domain(number, policy.distinct));
            choice.selected.push(number);
        }
    }

    choice
}

/// Returns the backends that get a new content of `bytes` bytes regardless of its CID, or `None` if
/// placement depends on the CID or on the content's age.
#[must_use]
pub fn certain<'p>(
    policy: &Policy,
    bytes: u64,
    locations: &'p Locations,
) -> Option<Vec<&'p Candidate>> {
    let mut covered = DomainSet::default();
    if let Some(local) = locations.local_replica() {
        covered.insert(locations.domain(local, policy.distinct));
    }

    let root = &Cid::default();
    let copies = usize::from(policy.target);
    let wanted =
        Wanted { root, bytes: 0, policy, copies, tier: None, successor: None, untimely: &[] };
    let Choice { selected, passed_over } = choose(&wanted, &covered, &[], locations);

    // A rival is a backend that might have been chosen for another CID.
    let is_rival = |(number, reason): &(usize, &str)| {
        let beside_local = covered.contains(locations.domain(*number, policy.distinct));
        *reason == NOT_NEEDED || (*reason == DOMAIN_TAKEN && !beside_local)
    };
    if !policy.tiers.is_empty() || passed_over.iter().any(is_rival) {
        return None;
    }

    let chosen = selected.into_iter().map(|number| &locations.all[number]);
    Some(chosen.filter(|location| location.takes(bytes)).collect())
}
