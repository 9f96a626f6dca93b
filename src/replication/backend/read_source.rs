//! The backends from which a block can be read, and the order in which to try them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairnfs_backends::{Backend, Price};
use cairnfs_base::runtime::TransferWindow;
use cairnfs_base::types::{BackendId, Timestamp};
use tokio::sync::Semaphore;

use super::entry::Entry;
use super::status::BackendState;
use crate::machine::{Holds, Member, Source, Trust, order};

/// A candidate backend for reading a block.
#[derive(Clone)]
pub struct ReadSource {
    pub id: BackendId,
    pub backend: Arc<dyn Backend>,
    /// Delay before the block is also requested from the next source. Such *hedged* requests are
    /// limited by a budget.
    pub hedge_after: Duration,
    /// Delay after which a request counts as hung, and the next source is tried regardless of the
    /// budget. The hung request is not cancelled.
    pub timeout: Duration,
    /// Whether the metadata records a good replica on this backend.
    pub should_have: bool,
    /// Limits concurrent prefetches from this backend.
    pub prefetch_permits: Arc<Semaphore>,
    /// Holds prefetches back while the link is busy.
    pub downloads: Arc<TransferWindow>,
    /// The number of reads in flight.
    reads_in_flight: Arc<AtomicU32>,
}

impl ReadSource {
    /// Counts a read as in flight until the returned guard is dropped.
    pub fn enter(&self) -> ReadGuard {
        self.reads_in_flight.fetch_add(1, Ordering::Relaxed);
        ReadGuard(Arc::clone(&self.reads_in_flight))
    }
}

/// Counts a read as in flight until dropped.
pub struct ReadGuard(Arc<AtomicU32>);

impl Drop for ReadGuard {
    fn drop(&mut self) {
        let in_flight = self.0.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(in_flight > 0, "more reads ended than began");
    }
}

/// A source, with a copy of the measurements that rank it. Ranking then needs no lock.
pub(super) struct ReadCandidate {
    source: ReadSource,
    trust: Trust,
    /// What the metadata records about the backend's replica.
    holds: Holds,
    /// The expected duration of the read, or `None` if the backend was never measured.
    expected: Option<Duration>,
    /// The same, discounted by the age of the measurement.
    expected_now: Option<Duration>,
    price: Price,
}

impl ReadCandidate {
    /// Describes a backend for a read of `bytes`. `holds` is what the metadata records about its
    /// replica, if that is known. Returns `None` if the backend is down or not open.
    pub fn new(
        id: &BackendId,
        entry: &Entry,
        member: &Member,
        holds: Option<Holds>,
        bytes: u64,
        now: Timestamp,
    ) -> Option<Self> {
        let health = &member.health;
        if health.state == BackendState::Down {
            return None;
        }

        let source = ReadSource {
            id: id.clone(),
            backend: entry.backend.clone()?,
            hedge_after: health.speed.hedge_after(bytes),
            timeout: health.speed.patience(bytes),
            should_have: holds.is_some_and(|holds| holds != Holds::No),
            prefetch_permits: Arc::clone(&entry.prefetch_permits),
            downloads: Arc::clone(&entry.downloads),
            reads_in_flight: Arc::clone(&entry.reads_in_flight),
        };
        Some(Self {
            source,
            trust: health.trust(now),
            holds: holds.unwrap_or(Holds::Claimed),
            expected: health.speed.expected(bytes),
            expected_now: health.speed.expected_now(bytes, now),
            price: member.settings.price,
        })
    }

    fn ranking_facts(&self) -> Source<'_> {
        Source {
            id: &self.source.id,
            trust: self.trust,
            holds: self.holds,
            expected: self.expected,
            expected_now: self.expected_now,
            busy: self.source.reads_in_flight.load(Ordering::Relaxed),
            price: self.price,
        }
    }
}

/// Sorts the candidates for a read of `bytes`, best first. `by_cost` is set if the policy's
/// strategy is `cost`. See `machine::order` for the ranking.
pub(super) fn in_read_order(
    mut candidates: Vec<ReadCandidate>,
    bytes: u64,
    by_cost: bool,
) -> Vec<ReadSource> {
    let mut ranked: Vec<_> = candidates.iter().map(ReadCandidate::ranking_facts).collect();
    order(&mut ranked, bytes, by_cost);
    let ranks: BTreeMap<BackendId, usize> =
        ranked.iter().enumerate().map(|(rank, source)| (source.id.clone(), rank)).collect();

    candidates.sort_by_key(|candidate| ranks.get(&candidate.source.id).copied());
    candidates.into_iter().map(|candidate| candidate.source).collect()
}
