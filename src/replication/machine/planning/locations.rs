//! A snapshot of a volume's locations (the backends and the local store) for the planner.
//!
//! Replicas count once per failure domain, so most questions about a content come down to a set of
//! domains. [`Locations`] numbers the locations and their domains, which makes such a set a
//! [`DomainSet`] of bits. Nothing here performs I/O.
//!
//! A location's *number* is its index in [`Locations::all`]. A backend is *drained* to move all
//! replicas off it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::PlaceSettings;
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::{ContentRecord, CopyRecord, CopyState, PlacementFacts, Stats};
use rustc_hash::FxBuildHasher;

use super::migration_set::Moves;
use crate::backend::status::BackendState;
use crate::policy::{Domain, Policy};

/// The planner's view of one location.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate fact")]
#[derive(Debug, Clone, PartialEq)]
pub struct Candidate {
    /// Backend ID, or `local` for the local store.
    pub id: BackendId,
    /// Failure domain names, indexed by [`Domain`].
    pub domains: [String; 4],
    /// Whether acknowledged writes survive a crash. If not, replicas here do not count.
    pub durable: bool,
    /// Whether this is a local store in cache mode, whose data does not count as a replica.
    pub cache: bool,
    /// Current health state.
    pub state: BackendState,
    /// Whether the location is open and not down.
    pub readable: bool,
    /// Whether the location currently accepts writes.
    pub available: bool,
    /// Total and free bytes, if known.
    pub space: Option<(u64, u64)>,
    /// Capacity available to this volume, if known: used plus free bytes at one point in time.
    pub room: Option<u64>,
    /// Whether usage has reached the backend's `stop=` threshold, so that it gets no new replicas.
    pub stopped: bool,
    /// Whether the backend is being drained.
    pub draining: bool,
    /// Whether the user has paused work on this location.
    pub paused: bool,
    /// Whether the backend is presumed lost, because it has been unreachable for longer than the
    /// grace period. Its replicas do not count.
    pub given_up: bool,
    /// Verifications before this time do not count.
    pub trusted_since: Timestamp,
    /// Read latency.
    pub latency: Duration,
    /// Transfer time per MiB, excluding latency; zero if unknown.
    pub mebibyte: Duration,
    /// Tier, prices and priority.
    pub settings: PlaceSettings,
}

/// The number of domains per word of a [`DomainSet`].
const WORD_BITS: usize = 64;

/// A bit set of failure domains of one kind. Planning creates several per content, so the first 64
/// domains need no allocation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DomainSet {
    /// The bits of the domains 0 to 63.
    first: u64,
    /// The bits of the further domains, 64 per word.
    others: Vec<u64>,
    len: usize,
}

/// A snapshot of all locations, including the local store.
#[derive(Debug, Clone, Default)]
pub struct Locations {
    /// The locations, in no particular order.
    pub all: Vec<Candidate>,
    /// Maps an ID to its index in `all`. It is queried for every planned replica, so it uses a fast
    /// hash. That is safe because only the volume's users choose the IDs.
    index: HashMap<BackendId, usize, FxBuildHasher>,
    /// The failure domain numbers of each location in `all`, indexed by [`Domain`].
    domain_numbers: Vec<[usize; 4]>,
    /// Replicas being migrated.
    pub moves: Arc<Moves>,
    /// Whether costs exceed the monthly ceiling, in which case cheaper backends are preferred.
    pub thrifty: bool,
    /// Indices of the backends with `complete=1`, which get a copy of everything.
    pub complete: Vec<usize>,
    /// Whether some backend has `complete=0` or a tier, by which the owner has asked for pooling.
    pub(crate) has_pooled_backend: bool,
    /// Indices of the backends on other hosts whose settings let them take any file.
    pub off_machine: Vec<usize>,
    /// The copies that the volume makes beyond a policy's target.
    pub(crate) placement: PlacementFacts,
    /// The voting stores of a cluster, which are its nodes' own disks. They get a copy of
    /// everything, and release no replica.
    pub voters: BTreeSet<BackendId>,
    /// Indices of the removable disks that are not plugged in.
    pub unplugged: Vec<usize>,
}

/// The standing of a replica, which decides whether it counts towards its policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The replica counts.
    Good,
    /// The replica must be verified again, because its backend was unreachable for too long.
    Stale,
    /// The location has been unreachable for too long, is not durable or is a cache.
    Uncounted,
    /// The replica is known to be corrupt or lost.
    Bad,
    /// The replica was released deliberately.
    Released,
}

/// Replica counts by state, derived from the metadata counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct CopyCounts {
    /// Replicas that were read back and hashed, locally or by their backend.
    pub verified: u64,
    /// Replicas that the backend acknowledged but that are not verified.
    pub claimed: u64,
    /// Replicas on backends that are or were unreachable, not verified since.
    pub stale: u64,
    /// Good replicas on draining backends.
    pub draining: u64,
}

impl Candidate {
    /// Returns whether a replica at this location can count.
    #[must_use]
    pub fn holds_copies(&self) -> bool {
        self.durable && !self.cache
    }

    /// Returns whether the location can accept `size` bytes now.
    #[must_use]
    pub fn takes(&self, size: u64) -> bool {
        let accepts_writes = self.available && !self.paused && !self.stopped;
        accepts_writes && self.free_bytes().is_none_or(|free| free >= size)
    }

    /// Returns the free space in bytes, if it is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.space.map(|(_, free)| free)
    }
}

impl DomainSet {
    /// Adds a domain. Returns false if it was already present.
    pub fn insert(&mut self, number: usize) -> bool {
        let word = number / WORD_BITS;
        let bit = 1u64 << (number % WORD_BITS);
        if self.others.len() < word {
            self.others.resize(word, 0);
        }

        let bits = match word {
            0 => &mut self.first,
            _ => &mut self.others[word - 1],
        };
        let is_new = *bits & bit == 0;
        *bits |= bit;
        self.len += usize::from(is_new);
        is_new
    }

    /// Returns whether the set contains the domain.
    #[must_use]
    pub fn contains(&self, number: usize) -> bool {
        let bits = match number / WORD_BITS {
            0 => self.first,
            word => self.others.get(word - 1).copied().unwrap_or(0),
        };
        bits & (1 << (number % WORD_BITS)) != 0
    }

    /// Returns the number of domains.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

impl Locations {
    /// Returns how many more bytes the backends can take under `policy`, or `None` if too few
    /// accept writes. A backend that reports no limit counts as 1 PiB.
    pub fn storable_bytes(&self, policy: &Policy) -> Option<u64> {
        const UNLIMITED: u64 = 1 << 50;
        let is_writable = |location: &&Candidate| {
            let is_in_use = location.available || location.state == BackendState::Full;
            !location.id.is_local() && location.holds_copies() && is_in_use && !location.draining
        };
        let free_at = |location: &Candidate| {
            if location.stopped || !location.available {
                return 0;
            }
            location.free_bytes().map_or(UNLIMITED, |free| free.min(UNLIMITED))
        };
        let mut free: Vec<u64> = self.all.iter().filter(is_writable).map(free_at).collect();
        free.sort_unstable();

        // A backend stores a byte only once. The `min` backends with the most free space can
        // therefore all take as much as the smallest of them has.
        let min = usize::from(policy.min).max(1);
        let with_min_copies = free[free.len().checked_sub(min)?];

        // Now find how much fits with the target number of copies. Set aside the `largest` backends
        // with the most free space. Each of them can hold only one copy, so the rest must share the
        // other `copies - largest`. Every value of `largest` thus gives an upper bound, and so does
        // the free space of each backend that gets every file.
        let copies = usize::from(policy.target).clamp(min, free.len());
        let shared_by_rest = |largest: usize| {
            free[..free.len() - largest].iter().sum::<u64>() / (copies - largest) as u64
        };
        let complete = (0..self.all.len()).filter(|number| self.must_hold(*number, policy));
        let complete = complete.map(|number| &self.all[number]).filter(is_writable);
        let upper_bounds = (0..copies).map(shared_by_rest).chain(complete.map(free_at));
        let with_all_copies = upper_bounds.min()?;

        Some(with_all_copies.max(with_min_copies))
    }

    /// Builds a snapshot of `all` and numbers its failure domains.
    #[must_use]
    pub fn new(all: Vec<Candidate>) -> Self {
        // Each of the four kinds of domain numbers its names in order of their first appearance.
        let mut names: [HashMap<&str, usize>; 4] = Default::default();
        let mut numbers = Vec::with_capacity(all.len());
        for location in &all {
            let mut domain_numbers = [0; 4];
            for ((number, names), name) in
                domain_numbers.iter_mut().zip(&mut names).zip(&location.domains)
            {
                let next = names.len();
                *number = *names.entry(name).or_insert(next);
            }
            numbers.push(domain_numbers);
        }

        let index = all
            .iter()
            .enumerate()
            .map(|(number, location)| (location.id.clone(), number))
            .collect();
        Self { all, index, domain_numbers: numbers, ..Self::default() }
    }

    /// Returns whether the local store is a cache.
    #[must_use]
    pub fn is_local_cache(&self) -> bool {
        self.get(&BackendId::local()).is_some_and(|location| location.cache)
    }

    /// Returns the index of the local store, unless it is a cache.
    #[must_use]
    pub fn local_replica(&self) -> Option<usize> {
        self.number(&BackendId::local()).filter(|number| !self.all[*number].cache)
    }

    /// Returns the location with this ID.
    #[must_use]
    pub fn get(&self, id: &BackendId) -> Option<&Candidate> {
        self.number(id).and_then(|number| self.all.get(number))
    }

    /// Returns the index of the location with this ID.
    #[must_use]
    pub fn number(&self, id: &BackendId) -> Option<usize> {
        self.index.get(id).copied()
    }

    /// Returns the number of the location's failure domain of the given kind.
    #[must_use]
    pub fn domain(&self, number: usize, kind: Domain) -> usize {
        self.domain_numbers.get(number).map_or(0, |numbers| numbers[kind as usize])
    }

    /// Returns the location's device domain, or `None` if replicas there cannot count.
    #[must_use]
    pub fn domain_of(&self, id: &BackendId) -> Option<&str> {
        let location = self.get(id).filter(|location| location.holds_copies())?;
        Some(&location.domains[Domain::Device as usize])
    }

    /// Returns a replica's location index and standing, or `None` if the location does not belong
    /// to the volume.
    #[must_use]
    pub fn standing(&self, copy: &CopyRecord) -> Option<(usize, Standing)> {
        let number = self.number(&copy.backend)?;
        let location = self.all.get(number)?;
        let standing = match copy.state {
            CopyState::Corrupt | CopyState::Lost => Standing::Bad,
            CopyState::Released => Standing::Released,
            CopyState::Claimed | CopyState::Verified => {
                if !location.holds_copies() || location.given_up {
                    Standing::Uncounted
                } else if copy.at < location.trusted_since {
                    Standing::Stale
                } else {
                    Standing::Good
                }
            }
        };
        Some((number, standing))
    }

    /// Returns the failure domains that hold a good replica.
    #[must_use]
    pub fn held(&self, copies: &[CopyRecord], kind: Domain) -> DomainSet {
        let mut held = DomainSet::default();
        for copy in copies {
            if let Some((number, Standing::Good)) = self.standing(copy) {
                held.insert(self.domain(number, kind));
            }
        }
        held
    }

    /// Counts the domains that hold the content or can accept `size` more bytes now.
    #[must_use]
    pub fn reachable(&self, held: &DomainSet, size: u64, policy: &Policy) -> usize {
        self.count_domains(held, policy, |location| location.id.is_local() || location.takes(size))
    }

    /// Counts the domains that hold the content or could eventually. Unreachable backends count;
    /// read-only and draining ones do not.
    #[must_use]
    pub fn configured(&self, held: &DomainSet, policy: &Policy) -> usize {
        self.count_domains(held, policy, |location| {
            location.id.is_local()
                || (location.state != BackendState::ReadOnly && !location.draining)
        })
    }

    /// Counts the failure domains in `held`, plus those of the locations that may hold a replica
    /// under `policy` and for which `include` returns true.
    pub fn count_domains(
        &self,
        held: &DomainSet,
        policy: &Policy,
        include: impl Fn(&Candidate) -> bool,
    ) -> usize {
        let mut domains = held.clone();
        for (number, location) in self.all.iter().enumerate() {
            if location.holds_copies()
                && !policy.exclude.contains(&location.id)
                && include(location)
            {
                domains.insert(self.domain(number, policy.distinct));
            }
        }
        domains.len()
    }

    /// Counts replicas by state from `stats`, without reading any content record.
    #[must_use]
    pub fn count(&self, stats: &Stats) -> CopyCounts {
        let mut counts = CopyCounts::default();
        for location in &self.all {
            let (copies, _) = stats.backends.get(&location.id).copied().unwrap_or_default();
            let (verified, claimed) = stats.trusted.get(&location.id).copied().unwrap_or_default();
            if !location.holds_copies() || location.given_up {
                counts.stale += copies;
                continue;
            }

            // `stats.trusted` omits the replicas last checked before `trusted_since`.
            counts.stale += copies.saturating_sub(verified + claimed);
            if location.draining {
                counts.draining += verified + claimed;
            } else {
                counts.verified += verified;
                counts.claimed += claimed;
            }
        }

        counts
    }

    /// Counts the failure domains with a good, verified replica of the content.
    #[must_use]
    pub fn verified(&self, record: &ContentRecord, policy: &Policy) -> usize {
        let mut domains = DomainSet::default();
        for copy in record.copies.iter().filter(|copy| copy.state == CopyState::Verified) {
            if let Some((number, Standing::Good)) = self.standing(copy) {
                domains.insert(self.domain(number, policy.distinct));
            }
        }
        domains.len()
    }

    /// Counts the failure domains, as `policy` defines them, with a good replica of the content.
    #[must_use]
    pub fn copies(&self, record: &ContentRecord, policy: &Policy) -> usize {
        self.held(&record.copies, policy.distinct).len()
    }
}
