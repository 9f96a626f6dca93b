//! Placement decides where new replicas are stored, and which replica is released first.
//!
//! Locations are referred to by their index in [`Locations::all`].
//!
//! The policy's strategy gives each backend a [`Rank`], and rendezvous hashing of the content's CID
//! spreads contents over the backends that tie. [`choose`] then takes the best backends that can
//! accept a replica, at most one per failure domain. Nothing here performs I/O.

use std::cmp::Ordering;

use cairnfs_backends::{Micros, Price};
use cairnfs_base::types::{BackendId, Cid, cid};
use cairnfs_metadata::PinState;

use super::locations::{Candidate, DomainSet, Locations};
use crate::backend::status::BackendState;
use crate::policy::{Policy, Strategy};

/// Size from which `strategy=size` favors free space. Below it, the strategy favors speed.
const LARGE_CONTENT_BYTES: u64 = 8 << 20;

/// The rendezvous weight of every backend under a strategy that does not weigh them.
const EQUAL_WEIGHT: u64 = 10;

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
    /// The index of the backend that replaces one that has or had a replica.
    pub successor: Option<usize>,
    /// Indices of the backends whose tier accepts no content of this age.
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
struct StableHash {
    state: u64,
}

impl StableHash {
    const EMPTY: Self = Self { state: 0xcbf2_9ce4_8422_2325 };
    const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

    fn update(mut self, bytes: &[u8]) -> Self {
        for byte in bytes {
            self.state = (self.state ^ u64::from(*byte)).wrapping_mul(Self::FNV_PRIME);
        }
        self
    }

    fn finish(self) -> u64 {
        let hash = self.state;
        let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }
}

/// Ranks locations for one content, hashing its CID only once.
pub struct Ranking<'r> {
    /// The hash of the content's CID.
    hash: StableHash,
    /// The content's stored size.
    bytes: u64,
    policy: &'r Policy,
}

/// Weighted rendezvous hashing: contents spread in proportion to the weights, and adding or
/// removing a backend moves only its own share.
#[expect(clippy::cast_precision_loss, reason = "weights need no more than 52 bits")]
fn rendezvous(root_hash: StableHash, id: &BackendId, weight: u64) -> f64 {
    let hash = root_hash.update(id.as_str().as_bytes()).finish();
    // The top 52 bits give a uniform number strictly between 0 and 1. The score below makes a
    // backend's chance of being highest proportional to its weight.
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
fn transfer_time_class(location: &Candidate, bytes: u64) -> u64 {
    // `mebibyte` is the time per MiB, and the shift divides by one MiB.
    let transfer = location.mebibyte.as_micros().saturating_mul(bytes.into()) >> 20;
    let took = location.latency.as_micros().saturating_add(transfer);
    let quarter_millis = u64::try_from(took / 250).unwrap_or(u64::MAX);
    u64::from(u64::BITS - quarter_millis.leading_zeros())
}

/// Estimates the monthly cost per GB, assuming that a tenth of the data is read back. Uploading
/// costs one request per content of `bytes` bytes (at least 1 KiB), which is spread over twelve
/// months.
fn monthly_cost(location: &Candidate, bytes: u64) -> u64 {
    let Price { gb_month: Micros(storage), gb_out: Micros(egress), request: Micros(per_request) } =
        location.settings.price;
    let requests = per_request.saturating_mul(1_000_000_000 / bytes.max(1 << 10));
    storage.saturating_add(egress / 10).saturating_add(requests / 12)
}

/// The suitability of a location for one content.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rank {
    /// The strategy's measure, such as a price. The lowest wins.
    penalty: u64,
    /// The rendezvous score, which breaks ties. The highest wins.
    score: f64,
}

impl Rank {
    /// Compares two ranks; the better one sorts first.
    #[must_use]
    pub fn order(&self, other: &Self) -> Ordering {
        self.penalty.cmp(&other.penalty).then(other.score.total_cmp(&self.score))
    }
}

impl<'r> Ranking<'r> {
    /// Creates a ranking for a content of `bytes` bytes.
    #[must_use]
    pub fn new(root: &Cid, bytes: u64, policy: &'r Policy) -> Self {
        let mut cid_bytes = Vec::with_capacity(40);
        cid::append(root, &mut cid_bytes);
        Self { hash: StableHash::EMPTY.update(&cid_bytes), bytes, policy }
    }

    /// Returns the rank of a location under the policy's strategy.
    #[must_use]
    pub fn of(&self, location: &Candidate) -> Rank {
        let score = |weight| rendezvous(self.hash, &location.id, weight);
        let by_weight = |weight| Rank { penalty: 0, score: score(weight) };
        let by_penalty = |penalty| Rank { penalty, score: score(EQUAL_WEIGHT) };

        match self.policy.strategy {
            Strategy::Balanced => by_weight(free_tenths(location)),
            Strategy::Cost => by_penalty(monthly_cost(location, self.bytes)),
            Strategy::Priority => by_penalty(u64::from(location.settings.priority)),
            Strategy::Size if self.bytes >= LARGE_CONTENT_BYTES => {
                // Rank by log2 of the free space; hashing spreads the ties.
                let free = location.free_bytes().unwrap_or(0);
                by_penalty(u64::from(free.leading_zeros()))
            }
            Strategy::Performance | Strategy::Size => {
                by_penalty(transfer_time_class(location, self.bytes))
            }
            Strategy::Custom => {
                let weight = self.policy.weights.get(&location.id).copied().unwrap_or(1);
                by_weight(u64::from(weight))
            }
        }
    }
}

/// The sort criteria that take precedence over the rank, the most important first.
///
/// The lowest value wins and `false` sorts first, so each field names a drawback.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate criterion")]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    /// Repairing a damaged replica is preferred to uploading a new one.
    has_no_damaged_copy: bool,
    is_not_successor: bool,
    /// Zero unless costs exceed the ceiling. Above it, price outweighs the fields below.
    price: u64,
    is_migration_source: bool,
    is_not_preferred: bool,
    is_outside_policy_tiers: bool,
    has_recent_errors: bool,
}

/// A backend with the criteria by which it is sorted.
struct RankedBackend<'l> {
    index: usize,
    preference: Preference,
    rank: Rank,
    id: &'l BackendId,
}

fn is_in_tier(location: &Candidate, tier: &str) -> bool {
    location.settings.tier.as_deref() == Some(tier)
}

/// Returns the indices of the backends, in the order of precedence that [`choose`] describes.
pub(super) fn best_first(
    wanted: &Wanted<'_>,
    damaged: &[usize],
    locations: &Locations,
) -> Vec<usize> {
    let policy = wanted.policy;
    let ranking = Ranking::new(wanted.root, wanted.bytes, policy);
    let mut ranked = Vec::new();
    for (index, backend) in locations.all.iter().enumerate() {
        if backend.id.is_local() {
            continue;
        }

        let is_listed = policy.tiers.iter().any(|rule| is_in_tier(backend, &rule.tier));
        let preference = Preference {
            has_no_damaged_copy: !damaged.contains(&index),
            is_not_successor: wanted.successor != Some(index),
            price: if locations.thrifty { monthly_cost(backend, wanted.bytes) } else { 0 },
            is_migration_source: locations.moves.is_retiring(&backend.id),
            is_not_preferred: !policy.prefer.contains(&backend.id),
            is_outside_policy_tiers: !policy.tiers.is_empty() && !is_listed,
            has_recent_errors: backend.state != BackendState::Up,
        };
        ranked.push(RankedBackend {
            index,
            preference,
            rank: ranking.of(backend),
            id: &backend.id,
        });
    }

    ranked.sort_by(|a, b| {
        a.preference.cmp(&b.preference).then(a.rank.order(&b.rank)).then(a.id.cmp(b.id))
    });
    ranked.into_iter().map(|backend| backend.index).collect()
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
    for index in best_first(wanted, damaged, locations) {
        let domain = locations.domain(index, policy.distinct);
        if let Some(reason) = why_ineligible(wanted, index, &locations.all[index]) {
            choice.passed_over.push((index, reason));
        } else if covered.contains(domain) {
            choice.passed_over.push((index, DOMAIN_TAKEN));
        } else if covered.len() >= wanted.copies {
            choice.passed_over.push((index, NOT_NEEDED));
        } else {
            covered.insert(domain);
            choice.selected.push(index);
        }
    }

    choice
}

/// Returns the first reason why the location with this `index` cannot take the replica, if any.
fn why_ineligible(wanted: &Wanted<'_>, index: usize, location: &Candidate) -> Option<&'static str> {
    let policy = wanted.policy;
    let lacks_space = location.free_bytes().is_some_and(|free| free < wanted.bytes);
    let is_in_other_tier = wanted.tier.is_some_and(|tier| !is_in_tier(location, tier));

    let reason = match location.state {
        _ if policy.exclude.contains(&location.id) => "excluded by the policy",
        _ if policy.has_zero_weight(&location.id) => "its weight is 0",
        _ if location.draining => "it is being drained",
        _ if location.paused => "paused",
        BackendState::Down => "down",
        BackendState::ReadOnly => "read-only",
        BackendState::Full => "full",
        _ if !location.durable => "not durable",
        _ if !location.available => "not open",
        _ if location.stopped => "above its stop threshold (stop=)",
        _ if lacks_space => "too little space",
        _ if is_in_other_tier => "in another tier",
        _ if wanted.untimely.contains(&index) => "its tier does not hold files of this age",
        _ => return None,
    };
    Some(reason)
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

    // Run placement for an arbitrary CID, and check below that the CID made no difference.
    let root = &Cid::default();
    let copies = usize::from(if locations.mirrors(policy) { policy.max } else { policy.target });
    let wanted =
        Wanted { root, bytes: 0, policy, copies, tier: None, successor: None, untimely: &[] };
    let Choice { selected, passed_over } = choose(&wanted, &covered, &[], locations);

    // A rival is a backend that might have been chosen for another CID.
    let is_rival = |(index, reason): &(usize, &str)| {
        let beside_local = covered.contains(locations.domain(*index, policy.distinct));
        *reason == NOT_NEEDED || (*reason == DOMAIN_TAKEN && !beside_local)
    };
    if !policy.tiers.is_empty() || passed_over.iter().any(is_rival) {
        return None;
    }

    let chosen = selected.into_iter().map(|index| &locations.all[index]);
    Some(chosen.filter(|location| location.takes(bytes)).collect())
}
