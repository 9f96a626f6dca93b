//! Keeps file data from filling a majority of a cluster's voting stores.
//!
//! Each voter holds every file.
//!
//! A full store cannot take metadata either. If a majority were full, not even a deletion could be
//! recorded. Each store therefore keeps a *reserve* of free space, which is enforced in two steps:
//!
//! 1. [`VoterSpace::admits`] refuses new writes unless a majority has space beyond the reserve.
//! 2. Data that was accepted earlier is still uploaded, and may use half of the reserve. After
//!    that, a [`SpaceGate`] refuses the uploads too.
//!
//! A minority of the stores may still fill up. They then leave the in-sync set.
//!
//! The leader regularly asks each store for a *report* of its free space. It estimates the current
//! free space as the last report, less the uploads that the report may not include.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt};
use cairnfs_backends::{BackendError, ErrorKind, Operation};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::BackendId;
use parking_lot::Mutex;

use crate::backend::registry::Registry;
use crate::backend::status::BackendState;
use crate::error::ReplicationError;
use crate::machine::{Candidate, DomainSet};
use crate::policy::Policy;

/// The interval at which the leader queries each voter's free space.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A store's reserve is 5% of its capacity within these bounds, but never more than a quarter of
/// it.
const MIN_RESERVE_BYTES: u64 = 16 << 20;
const MAX_RESERVE_BYTES: u64 = 1 << 30;

/// Returns the bytes of a store that are kept for metadata and for uploads that are under way.
fn reserve_of(capacity: u64) -> u64 {
    (capacity / 20).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES).min(capacity / 4)
}

/// The uploads to one store since its last report, in bytes.
#[derive(Default)]
struct Uploads {
    /// The uploads that are under way.
    running: u64,
    /// The uploads that have ended, and that no report is known to include.
    ended: u64,
    /// When the last report was requested.
    queried_at: Option<Instant>,
    /// Whether that request is still unanswered.
    is_querying: bool,
}

/// The space of one reachable voter.
struct Voter {
    id: BackendId,
    /// The estimated free bytes, including the reserve.
    free: u64,
    reserve: u64,
}

impl Voter {
    /// Estimates a store's free space from its last report and the `uploads` since.
    fn new(location: &Candidate, uploads: Option<&Uploads>) -> Self {
        // A store whose space is unknown counts as unlimited.
        let (capacity, reported) = location.space.unwrap_or((0, u64::MAX));
        let unreported = uploads.map_or(0, |uploads| uploads.running + uploads.ended);
        // `stopped` means that the store's usage has reached the threshold that the user has set.
        let is_full = location.state == BackendState::Full || location.stopped;
        let free = if is_full { 0 } else { reported.saturating_sub(unreported) };
        Self { id: location.id.clone(), free, reserve: reserve_of(capacity) }
    }

    fn space_for_writes(&self) -> u64 {
        self.free.saturating_sub(self.reserve)
    }

    fn has_space_for_uploads(&self) -> bool {
        self.free > self.reserve / 2
    }
}

/// The reachable voters, which are at least a majority.
struct Voters {
    reachable: Vec<Voter>,
    /// The number of voters that form a majority, counting the unreachable ones too.
    majority: usize,
}

impl Voters {
    fn is_majority(&self, predicate: impl Fn(&Voter) -> bool) -> bool {
        self.reachable.iter().filter(|voter| predicate(voter)).count() >= self.majority
    }

    /// Returns the most bytes that a majority of the voters can still take. Every voter gets every
    /// byte, so with a majority of N, this is the space of the voter with the Nth most space.
    fn space_for_writes(&self) -> u64 {
        debug_assert!(
            (1..=self.reachable.len()).contains(&self.majority),
            "the reachable voters are no majority"
        );
        let mut spaces: Vec<u64> = self.reachable.iter().map(Voter::space_for_writes).collect();
        spaces.sort_unstable();
        spaces[spaces.len() - self.majority]
    }
}

/// The space that a leader's voting stores have for file data. Without voters it sets no limit.
pub struct VoterSpace {
    registry: Arc<Registry>,
    uploads: Mutex<BTreeMap<BackendId, Uploads>>,
    /// The last result of [`Self::free_space`], or `u64::MAX` if there is no limit. It spares most
    /// writes that computation.
    last_free_bytes: AtomicU64,
}

impl VoterSpace {
    pub fn new(registry: &Arc<Registry>) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            uploads: Mutex::default(),
            last_free_bytes: AtomicU64::new(u64::MAX),
        })
    }

    /// Returns `None` unless this session leads voters and reaches a majority of them.
    fn voters(&self) -> Option<Voters> {
        let voting = &self.registry.voting;
        if !voting.is_enforced() {
            return None;
        }
        let set = voting.newest_set()?;
        let locations = self.registry.locations();

        let uploads = self.uploads.lock();
        let voter = |location: &Candidate| Voter::new(location, uploads.get(&location.id));
        let locations_of_voters = set.voters.values().filter_map(|id| locations.get(id));
        let reachable: Vec<Voter> =
            locations_of_voters.filter(|location| location.readable).map(voter).collect();

        let majority = set.majority();
        (majority > 0 && reachable.len() >= majority).then_some(Voters { reachable, majority })
    }

    /// Returns how many more bytes can be written, if there are voters.
    pub fn free_space(&self) -> Option<u64> {
        let room = self.voters().map(|voters| voters.space_for_writes());
        self.last_free_bytes.store(room.unwrap_or(u64::MAX), Ordering::Relaxed);
        room
    }

    /// Returns whether a write of `bytes` leaves the reserve alone.
    pub fn admits(&self, bytes: u64) -> bool {
        self.last_free_bytes.load(Ordering::Relaxed) >= bytes
            || self.free_space().is_none_or(|room| room >= bytes)
    }

    /// Returns whether too few voters hold a content of `bytes` or have space for it.
    pub(crate) fn is_too_small_for(&self, bytes: u64, holds: impl Fn(&BackendId) -> bool) -> bool {
        let fits = |voter: &Voter| voter.space_for_writes() >= bytes || holds(&voter.id);
        !self.admits(bytes) && self.voters().is_some_and(|voters| !voters.is_majority(fits))
    }

    /// Replaces a `BelowLevel` error, which means that a write got too few replicas, with a `Full`
    /// error if the cause is that the backends lack the space for `bytes`. Returns any other error
    /// unchanged. This also applies to a volume without voters.
    pub fn explain(
        &self,
        error: ReplicationError,
        policy: &Policy,
        bytes: u64,
    ) -> ReplicationError {
        let ReplicationError::BelowLevel { want, .. } = &error else { return error };

        let is_out_of_space = if self.registry.voting.is_enforced() {
            !self.admits(bytes.max(1))
        } else {
            // Space is the cause if too few failure domains can take the data, but enough could if
            // the full backends counted too.
            let locations = self.registry.locations();
            let no_domains = DomainSet::default();
            let domains_including_full = locations.count_domains(&no_domains, policy, |location| {
                !location.paused && (location.available || location.state == BackendState::Full)
            });
            locations.reachable(&no_domains, bytes, policy) < *want
                && domains_including_full >= *want
        };
        if !is_out_of_space {
            return error;
        }
        BackendError::new(ErrorKind::Full, format!("the backends are full: {error}")).into()
    }

    /// Queries the free space of the voters whose report is due. Never blocks.
    pub(crate) fn request_reports(self: &Arc<Self>, bridge: &Bridge) {
        let Some(voters) = self.voters() else {
            self.last_free_bytes.store(u64::MAX, Ordering::Relaxed);
            return;
        };

        for Voter { id, .. } in voters.reachable {
            let Some(backend) = self.registry.get(&id) else { continue };
            let Some(reported_bytes) = self.begin_report(&id) else { continue };
            let this = Arc::clone(self);
            bridge.spawn(async move {
                let reported_bytes = match backend.usage().await {
                    Ok(usage) => {
                        this.registry.set_usage(&id, usage);
                        reported_bytes
                    }
                    Err(error) => {
                        tracing::debug!(%error, backend = %id, "cannot query a store's free space");
                        0
                    }
                };

                this.update_uploads(&id, |uploads| {
                    debug_assert!(
                        uploads.ended >= reported_bytes,
                        "two reports included the same uploads"
                    );
                    uploads.ended -= reported_bytes;
                    uploads.is_querying = false;
                });
            });
        }
    }

    /// Marks a report as requested, or returns `None` if none is due. Returns the bytes of the
    /// uploads that have ended so far, which the report will include.
    fn begin_report(&self, id: &BackendId) -> Option<u64> {
        let mut by_backend = self.uploads.lock();
        let uploads = by_backend.entry(id.clone()).or_default();
        if uploads.is_querying
            || uploads.queried_at.is_some_and(|time| time.elapsed() < REPORT_INTERVAL)
        {
            return None;
        }

        uploads.is_querying = true;
        uploads.queried_at = Some(Instant::now());
        Some(uploads.ended)
    }

    fn update_uploads(&self, id: &BackendId, change: impl FnOnce(&mut Uploads)) {
        change(self.uploads.lock().entry(id.clone()).or_default());
        // Refreshes the cached value.
        self.free_space();
    }

    /// Returns the middleware for uploads of file data to `id`, if that is in the in-sync set. A
    /// store that is catching up gets only what the others have had space for.
    pub(super) fn gate(self: &Arc<Self>, id: &BackendId) -> Option<SpaceGate> {
        let is_member = self.registry.voting.in_sync().values().any(|member| member == id);
        is_member.then(|| SpaceGate {
            space: Arc::clone(self),
            id: id.clone(),
            has_refused: Arc::default(),
        })
    }
}

/// Counts the uploads to one store, and refuses those that would use up its reserve.
#[derive(Clone)]
pub(super) struct SpaceGate {
    space: Arc<VoterSpace>,
    id: BackendId,
    /// Whether this gate or one of its clones has refused an upload.
    has_refused: Arc<AtomicBool>,
}

impl SpaceGate {
    /// Returns whether an error may be this gate's, which says nothing about the store's health.
    pub fn is_source_of(&self, error: &BackendError) -> bool {
        error.kind == ErrorKind::Full && self.has_refused.load(Ordering::Acquire)
    }

    /// Returns whether this store has used up half of its reserve, and no majority has more space.
    fn must_refuse_uploads(&self) -> bool {
        self.space.voters().is_some_and(|voters| {
            let is_this_store_low =
                |voter: &Voter| voter.id == self.id && !voter.has_space_for_uploads();
            voters.reachable.iter().any(is_this_store_low)
                && !voters.is_majority(Voter::has_space_for_uploads)
        })
    }
}

/// Counts an upload as running until it is dropped.
struct RunningUpload<'g> {
    gate: &'g SpaceGate,
    bytes: u64,
    /// Whether the upload has passed the gate. It may then use space even if it fails.
    is_sent: bool,
}

impl Drop for RunningUpload<'_> {
    fn drop(&mut self) {
        self.gate.space.update_uploads(&self.gate.id, |uploads| {
            debug_assert!(uploads.running >= self.bytes, "a running upload was not counted");
            uploads.running -= self.bytes;
            uploads.ended += if self.is_sent { self.bytes } else { 0 };
        });
    }
}

#[async_trait]
impl Around for SpaceGate {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if !matches!(operation, Operation::Put | Operation::PutMany) {
            return attempt().await;
        }

        // Count it first, so that concurrent uploads cannot all take the last free bytes.
        self.space.update_uploads(&self.id, |uploads| uploads.running += bytes);
        let mut upload = RunningUpload { gate: self, bytes, is_sent: false };
        if self.must_refuse_uploads() {
            self.has_refused.store(true, Ordering::Release);
            let text = "the voting stores have only their reserve for metadata left; delete files \
                        and run `cairn gc --run --no-grace`, or enlarge their disks";
            return Err(BackendError::new(ErrorKind::Full, text));
        }

        upload.is_sent = true;
        let result = attempt().await;
        drop(upload);
        result
    }
}
