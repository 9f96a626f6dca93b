//! Reads verified blocks from the local store or from any backend with a good replica.
//!
//! Concurrent requests for a block share one download, called a *flight*. A *demand fetch* is a
//! flight that a reader waits for, and a *prefetch* is one that no reader waits for yet. Semaphore
//! permits bound the memory that prefetches use.
//!
//! A flight ends when its block is stored. Readers get a large leaf before that, as soon as it is
//! verified.

mod reported_damage;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_backends::wrap::discard_damaged;
use cairnfs_backends::{Backend, ErrorKind};
use cairnfs_base::content::{ContentError, inline_block, walk_post_order};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::telemetry;
use cairnfs_base::types::{BackendId, Backoff, Block, Cid, cid};
use cairnfs_metadata::EventKind;
use cairnfs_store::{LocalStore, StoreError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::demand_budget::DemandBudget;
use super::hedge_budget::HedgeBudget;
use super::hedged_read::{HedgedRead, ReadOutcome};
use super::local_writer::LocalWriter;
use super::own_store::prefer_own_store;
use super::pack_locks::PackLocks;
use super::replica_locations::ReplicaLocations;
use super::verifier::Verifier;
use crate::alerts::events::Events;
use crate::backend::calls::BackendCalls;
use crate::backend::read_source::ReadSource;
use crate::backend::registry::Registry;
use crate::checkpoint::transfer::Source;
use crate::dag_walk::{self, VisitedBlocks};
use crate::error::{ReplicationError, Result};
use crate::ownership::Ownership;
use crate::policy::Strategy;
use crate::policy::book::PolicyBook;
use crate::scrub::suspects::SuspectReplicas;

/// Assumed size of a leaf of unknown length.
const LEAF_BYTES: u64 = 1 << 20;
/// Assumed size of an inner DAG node of unknown length.
const NODE_BYTES: u64 = 48 << 10;
/// Bytes of memory represented by one prefetch permit.
const PERMIT_BYTES: u64 = 4 << 10;
/// The size from which readers get a block before it is stored. A smaller block is stored too
/// quickly for that to help.
const MIN_UNSTORED_READ_BYTES: usize = 256 << 10;

/// The longest time for which a follower's read waits for the writer's upload.
const UPLOAD_WAIT: Duration = Duration::from_mins(1);
/// The pause between the attempts of such a read.
const UPLOAD_POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The detail text of a repair event caused by a read.
const FOUND_BY_READER: &str = "found by a reader";

/// A request for a block that is not stored locally.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// The block's CID.
    pub cid: Cid,
    /// The block's length, or an estimate. Used to rank the backends.
    pub bytes: u64,
    /// The replica locations of the file that the block belongs to.
    pub whereabouts: ReplicaLocations,
}

impl Wanted {
    /// Creates a request for a block of unknown size and location.
    #[must_use]
    pub fn new(cid: Cid) -> Self {
        let bytes = if cid.codec() == cid::RAW { LEAF_BYTES } else { NODE_BYTES };
        Self { cid, bytes, whereabouts: ReplicaLocations::default() }
    }
}

/// Reads blocks from the local store, or else from the backends as ranked by `machine::order`. The
/// `flights` lock is never held during a read.
pub(crate) struct Fetcher {
    store: Arc<LocalStore>,
    pub registry: Arc<Registry>,
    /// Limits the second requests that are sent because a backend is slow.
    pub hedges: HedgeBudget,
    pub demand_budget: DemandBudget,
    pub local_writer: Arc<LocalWriter>,
    verifier: Arc<Verifier>,
    /// The replicas in which reads have found damage, and which await verification.
    pub suspects: SuspectReplicas,
    pub pack_locks: PackLocks,
    policies: Arc<PolicyBook>,
    events: Events,
    calls: BackendCalls,
    /// Downloads in flight. Later requests for the same block join them.
    flights: Mutex<HashMap<Cid, Flight>>,
    /// The memory budget for prefetches.
    prefetch_permits: Arc<Semaphore>,
    /// The share of that budget for whole-file downloads. The rest is reserved for readahead.
    whole_file_permits: Arc<Semaphore>,
}

/// The reason for a prefetch, which selects the memory budgets that it draws on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PrefetchKind {
    /// A sequential reader is about to reach the block.
    Readahead,
    /// The block's whole file is being downloaded.
    WholeFile,
}

/// The result of [`Fetcher::verify_local`].
pub(crate) enum LocalReplica {
    /// The local store lacks the root.
    Absent,
    /// Every block is intact, or has been downloaded again.
    Intact { bytes_read: u64 },
}

/// The urgency of a download.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    /// A reader waits for the block, so the download starts at once.
    Demand,
    /// The download waits until the connection to the backend has spare bandwidth.
    Background,
}

/// The block's data, or a description of each backend's failure.
type FetchResult = Result<Bytes, String>;

/// A handle to a download in progress, shared by all requests for its block.
#[derive(Clone)]
struct Flight {
    /// The result, once the flight has ended.
    finished: watch::Receiver<Option<FetchResult>>,
    /// The verified block, while it is being stored.
    verified: watch::Receiver<Option<Bytes>>,
    /// Set once a reader waits for the block.
    urgent: Arc<watch::Sender<bool>>,
}

/// Completes a flight on drop, even if its task is cancelled or panics.
struct FlightGuard {
    fetcher: Arc<Fetcher>,
    wanted: Wanted,
    finished: watch::Sender<Option<FetchResult>>,
    verified: watch::Sender<Option<Bytes>>,
    /// The result to announce on drop. It is an error until the download has ended.
    result: FetchResult,
    /// The memory that a prefetch has reserved. Empty if the flight did not begin as a prefetch.
    permits: Vec<OwnedSemaphorePermit>,
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        self.fetcher.flights.lock().remove(&self.wanted.cid);
        self.finished.send_replace(Some(self.result.clone()));
    }
}

/// Returns the number of prefetch permits that cover `bytes` of memory.
fn permits_for(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES).max(1)).unwrap_or(u32::MAX)
}

impl Fetcher {
    /// Creates a fetcher with a prefetch budget of `prefetch_bytes`.
    pub fn new(
        store: Arc<LocalStore>,
        registry: Arc<Registry>,
        calls: BackendCalls,
        policies: Arc<PolicyBook>,
        events: Events,
        prefetch_bytes: u64,
    ) -> Self {
        // The budget must fit at least one block of maximum size.
        let new_budget = |bytes: u64| {
            Arc::new(Semaphore::new(permits_for(bytes.max(Block::MAX_LEN as u64)) as usize))
        };
        Self {
            local_writer: LocalWriter::new(
                Arc::clone(&store),
                calls.bridge.clone(),
                prefetch_bytes,
            ),
            verifier: Verifier::new(calls.bridge.clone()),
            store,
            registry,
            hedges: HedgeBudget::default(),
            demand_budget: DemandBudget::new(prefetch_bytes),
            suspects: SuspectReplicas::default(),
            pack_locks: PackLocks::default(),
            policies,
            events,
            calls,
            flights: Mutex::default(),
            prefetch_permits: new_budget(prefetch_bytes),
            whole_file_permits: new_budget(prefetch_bytes / 2),
        }
    }

    /// Returns the verified block, and repairs a corrupt or missing local copy.
    pub fn block(self: &Arc<Self>, id: &Cid) -> Result<Bytes> {
        self.wanted(&Wanted::new(*id))
    }

    /// Like [`Fetcher::block`], with known replica locations.
    pub fn wanted(self: &Arc<Self>, wanted: &Wanted) -> Result<Bytes> {
        match self.here(&wanted.cid)? {
            Some(data) => Ok(data),
            None => self.calls.bridge.block_on(Arc::clone(self).fetch_block(wanted.clone())),
        }
    }

    /// Like [`Fetcher::wanted`], but the download waits for spare bandwidth, as a prefetch does.
    fn read_in_background(self: &Arc<Self>, wanted: &Wanted) -> Result<Bytes> {
        if let Some(data) = self.here(&wanted.cid)? {
            return Ok(data);
        }

        // Only a demand fetch waits for a file that the leader is still uploading.
        let priority =
            if wanted.whereabouts.is_uploading() { Priority::Demand } else { Priority::Background };
        self.calls.bridge.block_on(self.download(wanted.clone(), priority))
    }

    /// Like [`Fetcher::read_in_background`], for filling a local replica. Downloads nothing if the
    /// disk is full, and fails if the block could not be stored.
    ///
    /// A local store that is only a cache (it has a size budget) skips both checks.
    pub fn refill(self: &Arc<Self>, wanted: &Wanted) -> Result<Bytes> {
        if self.store.budget().is_some() || self.is_here(&wanted.cid)? {
            return self.read_in_background(wanted);
        }

        self.store.admit(wanted.bytes, 0)?;
        let data = self.read_in_background(wanted)?;
        if self.is_here(&wanted.cid)? { Ok(data) } else { Err(StoreError::NoSpace.into()) }
    }

    /// Returns whether the local store has space for `bytes` more.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        self.store.has_space_for(bytes)
    }

    /// Returns the block if its data is inline in the CID, or if it is intact in the local store.
    pub fn here(&self, id: &Cid) -> Result<Option<Bytes>> {
        match inline_block(id) {
            Some(inline) => Ok(Some(inline)),
            None => absent_if_damaged(self.store.get(id)),
        }
    }

    /// Returns whether a block is inline or in the local store, without reading it.
    pub fn is_here(&self, id: &Cid) -> Result<bool> {
        Ok(inline_block(id).is_some() || self.store.contains(id)?)
    }

    /// Starts a demand fetch of a block that a reader will wait for.
    pub fn begin(self: &Arc<Self>, wanted: Wanted) {
        self.join_or_start_flight(wanted, Vec::new(), Priority::Demand);
    }

    /// Downloads a block from the backends. The download continues if the future is dropped, and
    /// always ends because backend calls have timeouts.
    pub async fn fetch_block(self: Arc<Self>, wanted: Wanted) -> Result<Bytes> {
        self.download(wanted, Priority::Demand).await
    }

    /// Like [`Fetcher::fetch_block`], but also ends when [`Fetcher::downloaded`] has the block.
    pub async fn await_readable(self: Arc<Self>, wanted: Wanted) -> Result<()> {
        let id = wanted.cid;
        let Flight { finished, mut verified, .. } =
            self.join_or_start_flight(wanted, Vec::new(), Priority::Demand);
        let is_verified = async { verified.wait_for(Option::is_some).await.is_ok() };
        tokio::select! {
            biased;
            true = is_verified => Ok(()),
            result = self.await_result(id, finished) => result.map(drop),
        }
    }

    /// Returns a verified block that is still being stored, or that the store just had no space
    /// for.
    pub fn downloaded(&self, id: &Cid) -> Option<Bytes> {
        let verified =
            self.flights.lock().get(id).and_then(|flight| flight.verified.borrow().clone());
        verified.or_else(|| self.local_writer.unstored(id))
    }

    /// Returns whether downloaded bytes match their CID.
    pub async fn is_intact(&self, id: &Cid, data: &Bytes) -> bool {
        let in_flight = self.flights.lock().len();
        self.verifier.is_intact(Block { cid: *id, data: data.clone() }, in_flight).await
    }

    /// Returns whether all blocks match their CIDs. Waits briefly for other callers to fill the
    /// batch.
    pub async fn are_intact(&self, blocks: Vec<Block>) -> bool {
        // It is not known how many more blocks will arrive, so the verifier waits for a full batch.
        let in_flight = usize::MAX;
        let checks = blocks.into_iter().map(|block| self.verifier.is_intact(block, in_flight));
        !futures_util::future::join_all(checks).await.contains(&false)
    }

    async fn download(self: &Arc<Self>, wanted: Wanted, priority: Priority) -> Result<Bytes> {
        let id = wanted.cid;
        let finished = self.join_or_start_flight(wanted, Vec::new(), priority).finished;
        self.await_result(id, finished).await
    }

    /// Waits for the flight of the block `id` to end, unless the volume is unmounted first.
    async fn await_result(
        &self,
        id: Cid,
        mut finished: watch::Receiver<Option<FetchResult>>,
    ) -> Result<Bytes> {
        let result = tokio::select! {
            biased;
            finished = finished.wait_for(Option::is_some) => {
                finished.ok().and_then(|result| result.clone())
            }
            () = self.calls.stop.cancelled() => return Err(ReplicationError::ShuttingDown),
        };
        let result = result.unwrap_or_else(|| Err("the read was interrupted".to_owned()));
        result.map_err(|tried| ReplicationError::NoGoodCopy { cid: id, tried })
    }

    /// Returns whether any download is in flight.
    pub fn is_downloading(&self) -> bool {
        !self.flights.lock().is_empty()
    }

    /// Starts prefetching a block. Returns false and starts nothing if memory or disk space is
    /// insufficient. Never blocks.
    pub fn prefetch(self: &Arc<Self>, wanted: &Wanted, kind: PrefetchKind) -> bool {
        if self.flights.lock().contains_key(&wanted.cid) {
            return true;
        }

        // Every prefetch draws on the common budget, and a whole-file download also on its share.
        let mut permits = Vec::with_capacity(2);
        let count = permits_for(wanted.bytes).min(permits_for(Block::MAX_LEN as u64));
        let is_whole_file = kind == PrefetchKind::WholeFile;
        let budgets =
            [Some(&self.prefetch_permits), is_whole_file.then_some(&self.whole_file_permits)];
        for budget in budgets.into_iter().flatten() {
            let Ok(permit) = Arc::clone(budget).try_acquire_many_owned(count) else { return false };
            permits.push(permit);
        }

        // A block that cannot be stored would be downloaded twice.
        if self.calls.stop.is_cancelled() || !self.store.has_space_for(wanted.bytes) {
            return false;
        }

        self.join_or_start_flight(wanted.clone(), permits, Priority::Background);
        telemetry::metrics().replication_blocks_ahead.inc();
        true
    }

    /// Joins the block's download, or starts one.
    fn join_or_start_flight(
        self: &Arc<Self>,
        wanted: Wanted,
        permits: Vec<OwnedSemaphorePermit>,
        priority: Priority,
    ) -> Flight {
        let is_urgent = priority == Priority::Demand;
        let mut flights = self.flights.lock();
        match flights.entry(wanted.cid) {
            Entry::Occupied(flight) => {
                if is_urgent {
                    flight.get().urgent.send_replace(true);
                }
                flight.get().clone()
            }
            Entry::Vacant(vacant) => {
                let (finished_sender, finished) = watch::channel(None);
                let (verified_sender, verified) = watch::channel(None);
                let urgent = Arc::new(watch::Sender::new(is_urgent));
                let urgent_receiver = urgent.subscribe();
                let guard = FlightGuard {
                    fetcher: Arc::clone(self),
                    wanted,
                    finished: finished_sender,
                    verified: verified_sender,
                    result: Err("the read was interrupted".to_owned()),
                    permits,
                };

                let flight = vacant.insert(Flight { finished, verified, urgent }).clone();
                self.calls.bridge.spawn(run_flight(guard, urgent_receiver));
                flight
            }
        }
    }

    /// Rereads and hashes every block of the local replica, and downloads those that are corrupt or
    /// missing.
    pub fn verify_local(self: &Arc<Self>, root: &Cid) -> Result<LocalReplica> {
        if inline_block(root).is_none() && !self.store.contains(root)? {
            return Ok(LocalReplica::Absent);
        }

        let mut bytes_read = 0;
        let mut failure = None;
        let mut visited = VisitedBlocks::default();
        let walked = walk_post_order(
            root,
            &mut |id| Ok(!self.calls.stop.is_cancelled() && visited.insert(id)),
            &mut |id| match self.reread_or_replace(id) {
                Ok(data) => {
                    bytes_read += data.len() as u64;
                    Ok(data)
                }
                Err(error) => {
                    failure = Some(error);
                    Err(ContentError::Missing(*id))
                }
            },
            &mut |_, _| Ok(()),
        );

        if self.calls.stop.is_cancelled() {
            return Err(ReplicationError::ShuttingDown);
        }

        dag_walk::outcome(failure, walked)?;
        self.local_writer.flush()?;
        Ok(LocalReplica::Intact { bytes_read })
    }

    /// Rereads a local block, and downloads it if it is missing or corrupt.
    fn reread_or_replace(self: &Arc<Self>, id: &Cid) -> Result<Bytes> {
        if let Some(inline) = inline_block(id) {
            return Ok(inline);
        }
        if let Some(data) = absent_if_damaged(self.store.reread(id))? {
            return Ok(data);
        }
        if self.is_here(id)? {
            self.calls.bridge.block_on(Arc::clone(self).fetch_block(Wanted::new(*id)))
        } else {
            self.refill(&Wanted::new(*id))
        }
    }

    /// Downloads the block of a flight and stores it. Also starts the repair of the corrupt copies
    /// that this finds.
    async fn fetch_remote(
        &self,
        flight: &FlightGuard,
        urgent: watch::Receiver<bool>,
    ) -> FetchResult {
        let wanted = &flight.wanted;
        let is_prefetch = !flight.permits.is_empty();

        // An earlier download may have completed since the caller's local lookup.
        let is_locally_corrupt = match self.recheck_local(wanted.cid).await {
            LocalCopy::Intact(data) => return Ok(data),
            LocalCopy::Corrupt => true,
            LocalCopy::Unavailable => false,
        };

        let outcome = tokio::select! {
            biased;
            () = self.calls.stop.cancelled() => {
                return Err("the volume is being unmounted".to_owned());
            }
            outcome = self.read_anywhere(wanted, is_prefetch, urgent) => outcome,
        };
        let ReadOutcome { result, corrupt_sources, memory } = outcome;
        let data = result?;
        telemetry::metrics().replication_blocks_fetched.inc();

        // Readers get a large leaf before it is stored, with two exceptions. They wait if it
        // replaces a corrupt local copy, and if no budget accounts for its memory.
        if !is_locally_corrupt
            && (is_prefetch || memory.is_some())
            && data.len() >= MIN_UNSTORED_READ_BYTES
            && wanted.cid.codec() == cid::RAW
        {
            flight.verified.send_replace(Some(data.clone()));
        }

        let block = Block { cid: wanted.cid, data: data.clone() };
        self.local_writer.store_verified(block.clone()).await;
        drop(memory);

        if is_locally_corrupt {
            self.report_local_repair(wanted.cid);
        }

        for source in corrupt_sources {
            let repairing = self.repair(source, block.clone());
            self.calls.bridge.spawn(repairing);
        }
        Ok(data)
    }

    /// Reads a block from the local store, if the store's index lists it.
    ///
    /// The index is checked first, so that an absent block needs no switch to a blocking thread.
    /// The downloads of neighbouring leaves then start together, and can share a request.
    async fn recheck_local(&self, id: Cid) -> LocalCopy {
        if !matches!(self.store.contains(&id), Ok(true)) {
            return LocalCopy::Unavailable;
        }

        let store = Arc::clone(&self.store);
        match self.calls.bridge.spawn_blocking(move || store.get(&id)).await {
            Ok(Ok(Some(data))) => LocalCopy::Intact(data),
            Ok(Err(StoreError::Corrupt { .. } | StoreError::SegmentMissing { .. })) => {
                LocalCopy::Corrupt
            }
            // After any other failure, the download can still serve the reader.
            _ => LocalCopy::Unavailable,
        }
    }

    /// Emits a repair event in the background, if the block has actually been stored.
    fn report_local_repair(&self, id: Cid) {
        let store = Arc::clone(&self.store);
        let events = self.events.clone();
        self.calls.bridge.spawn_blocking(move || {
            if matches!(store.get(&id), Ok(Some(_))) {
                let local = BackendId::local();
                events.emit_many(EventKind::BlockRepaired, &local, [&id], FOUND_BY_READER);
            }
        });
    }

    /// Returns whether this node knows no leader and cannot reach a majority of the cluster's
    /// voting stores. A block that its backends lack cannot arrive then, so waiting for it is
    /// pointless.
    pub fn is_cut_off(&self) -> bool {
        let Some(set) = self.registry.voting.newest_set() else { return false };
        let reachable = set.voters.values().filter(|id| self.registry.get(id).is_some()).count();

        reachable < set.majority()
            && self.registry.peers().is_some_and(|peers| peers.leader_problem().is_some())
    }

    /// Reads a block from the backends, or else from a cluster's other nodes. A follower may learn
    /// of a file before its upload has ended, and then waits for it.
    async fn read_anywhere(
        &self,
        wanted: &Wanted,
        is_prefetch: bool,
        urgent: watch::Receiver<bool>,
    ) -> ReadOutcome {
        let replicas = &wanted.whereabouts;
        let strategy = replicas.strategy().unwrap_or_else(|| self.policies.base().strategy);
        let start = Instant::now();
        let mut pause = UPLOAD_POLL;
        loop {
            let mut sources =
                self.registry.sources(wanted.bytes, replicas, strategy == Strategy::Cost);
            prefer_own_store(&self.registry, &mut sources);

            let mut outcome =
                HedgedRead::new(self, wanted, is_prefetch, urgent.clone()).run(sources).await;
            // Peers are tried only for a file that has a replica on a backend. Other data would be
            // rolled back by a failover, so it must not be read from a peer.
            if let Some(peers) = self.registry.peers()
                && outcome.result.is_err()
                && replicas.is_replicated()
                && let Some(data) = peers.block(&wanted.cid).await
                && self.is_intact(&wanted.cid, &data).await
            {
                outcome.result = Ok(data);
            }

            let may_arrive = replicas.is_uploading() && *urgent.borrow();
            if outcome.result.is_ok() || !may_arrive {
                return outcome;
            }
            if start.elapsed() >= UPLOAD_WAIT || self.is_cut_off() {
                let cause = "the writer has not finished uploading its file; try again later";
                let result = outcome.result.map_err(|tried| format!("{cause} ({tried})"));
                return ReadOutcome { result, ..outcome };
            }
            tokio::time::sleep(pause.advance()).await;
        }
    }

    /// Returns a task that replaces a corrupt block on a backend for which no replica record is
    /// known.
    fn repair(&self, source: ReadSource, block: Block) -> impl Future<Output = ()> + use<> {
        let bridge = self.calls.bridge.clone();
        let ownership = self.registry.ownership();
        let events = self.events.clone();
        let ReadSource { id, backend, .. } = source;
        async move {
            let cid = block.cid;
            match replace_corrupt_block(&bridge, &id, &backend, ownership, &block).await {
                Ok(RepairOutcome::Replaced) => {
                    telemetry::metrics().replication_repairs.inc();
                    tracing::warn!(backend = %id, %cid, "replaced a corrupt block");
                    events.emit_many(EventKind::BlockRepaired, &id, [&cid], FOUND_BY_READER);
                }
                Ok(RepairOutcome::AlreadyIntact) => {
                    tracing::info!(
                        backend = %id,
                        %cid,
                        "a block was corrupted in transit; the stored copy is intact"
                    );
                }
                Ok(RepairOutcome::NotOwner) => {
                    tracing::warn!(
                        backend = %id,
                        %cid,
                        "cannot replace a corrupt block: this session does not own the backend"
                    );
                }
                Err(error) => {
                    tracing::error!(backend = %id, %cid, %error, "cannot replace a corrupt block");
                }
            }
        }
    }
}

/// The state of a block in the local store, just before its download.
enum LocalCopy {
    Intact(Bytes),
    Corrupt,
    /// The block is absent, or could not be read for another reason than damage.
    Unavailable,
}

/// The outcome of repairing a corrupt block on a backend.
enum RepairOutcome {
    Replaced,
    /// A second read returned the correct bytes.
    AlreadyIntact,
    /// Another session owns the backend, or this one has not claimed it yet.
    NotOwner,
}

/// Treats a corrupt or unreadable local block as absent.
fn absent_if_damaged(read: Result<Option<Bytes>, StoreError>) -> Result<Option<Bytes>> {
    match read {
        Ok(found) => Ok(found),
        Err(
            error @ (StoreError::Corrupt { .. }
            | StoreError::SegmentMissing { .. }
            | StoreError::Io { .. }),
        ) => {
            tracing::warn!(%error, "a local block is bad; reading another copy");
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

async fn run_flight(mut guard: FlightGuard, urgent: watch::Receiver<bool>) {
    guard.result = guard.fetcher.fetch_remote(&guard, urgent).await;
}

/// Replaces a corrupt block on a backend. Rereads it first, so that a transfer fault does not cause
/// a deletion.
async fn replace_corrupt_block(
    bridge: &Bridge,
    id: &BackendId,
    backend: &Arc<dyn Backend>,
    ownership: Option<Arc<Ownership>>,
    block: &Block,
) -> Result<RepairOutcome> {
    match backend.get(&block.cid, None).await {
        Ok(data) if data == block.data => return Ok(RepairOutcome::AlreadyIntact),
        Ok(_) => {}
        Err(error) if matches!(error.kind, ErrorKind::Corrupt | ErrorKind::NotFound) => {}
        Err(error) => return Err(error.into()),
    }

    let Some(ownership) = ownership else { return Ok(RepairOutcome::NotOwner) };
    let ownership_check = {
        let own_bridge = bridge.clone();
        let id = id.clone();
        let backend = Arc::clone(backend);
        bridge.spawn_blocking(move || {
            ownership.holds(&id, &Source { backend: &backend, bridge: &own_bridge })
        })
    };
    let is_owner = ownership_check.await.map_err(std::io::Error::other)??;
    if !is_owner {
        return Ok(RepairOutcome::NotOwner);
    }

    discard_damaged(&**backend, &block.cid).await?;
    backend.put(block).await?;
    Ok(RepairOutcome::Replaced)
}
