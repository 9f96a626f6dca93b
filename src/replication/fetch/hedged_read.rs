//! Reads one block from several backends with failover and hedging.
//!
//! The best backend is tried first. The next is tried when a response fails, is corrupt or is late,
//! and the first valid response wins.
//!
//! A response is *late* once it exceeds the backend's usual latency by four times its usual
//! deviation. If the budget allows, a *hedged* request then goes to the next backend, while the
//! first stays in flight. A response *hangs* after twice that time, and at least one second; the
//! next backend is then tried regardless of the budget.
//!
//! A prefetch is not hedged, and uses only a share of a backend's concurrent calls and the spare
//! capacity of the link.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::runtime::WindowSlot;
use cairnfs_base::telemetry;
use cairnfs_base::types::Cid;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};

use super::demand_budget::DemandBudget;
use super::fetcher::{Fetcher, Wanted};
use crate::backend::read_source::ReadSource;
use crate::machine::ReadFault;
use crate::scrub::suspects::Damage;

/// The outcome of a [`HedgedRead`].
pub(crate) struct ReadOutcome {
    /// The verified block, or a description of each backend's failure.
    pub result: Result<Bytes, String>,
    /// The backends whose copy of the block is corrupt, and which the caller must repair.
    pub corrupt_sources: Vec<ReadSource>,
    /// The block's reservation in the [`DemandBudget`]. A prefetch has none.
    pub memory: Option<OwnedSemaphorePermit>,
}

/// The result of one request to one backend.
struct Response {
    source: ReadSource,
    result: Result<Bytes, BackendError>,
    latency: Duration,
    memory: Option<OwnedSemaphorePermit>,
}

/// A request in flight to one backend.
struct PendingRead {
    source: ReadSource,
    started_at: Instant,
}

/// The capacity that a prefetch holds on a backend.
struct PrefetchAdmission {
    /// One of the backend's concurrent prefetch calls.
    prefetch_permit: OwnedSemaphorePermit,
    /// A share of the backend's download window, which limits the bytes in flight.
    slot: WindowSlot,
}

/// One read of a block, which may have requests to several backends in flight.
pub(crate) struct HedgedRead<'r> {
    fetcher: &'r Fetcher,
    wanted: &'r Wanted,
    /// Whether the prefetch budget covers the block's memory.
    is_prefetch: bool,
    /// Set once a reader waits for the block.
    urgent: watch::Receiver<bool>,
    /// Requests in flight, oldest first.
    pending: Vec<PendingRead>,
    /// The failures so far, formatted for the error message.
    failures: String,
    corrupt_sources: Vec<ReadSource>,
}

/// Reads the block from one backend. Waits for memory from `budget`, if one is given. Without a
/// `slot`, the request enters the download window at once.
async fn request(
    source: ReadSource,
    wanted: &Wanted,
    slot: Option<WindowSlot>,
    budget: Option<&DemandBudget>,
) -> Response {
    let memory = match budget {
        Some(budget) => budget.admit(&source.id, wanted.bytes).await,
        None => None,
    };
    let slot = slot.unwrap_or_else(|| source.downloads.admit_now(wanted.bytes));
    let start = Instant::now();
    let read_guard = source.enter();
    let result = match source.backend.pack_layout() {
        Some(layout) => layout.get_with_neighbours(&wanted.cid).await,
        None => source.backend.get(&wanted.cid, None).await,
    };
    let latency = start.elapsed();
    drop(read_guard);

    if result.is_ok() {
        slot.complete();
    }
    Response { source, result, latency, memory }
}

/// Completes when a reader waits for the block. Never completes if the sender is dropped first.
async fn wait_until_urgent(urgent: &mut watch::Receiver<bool>) {
    if urgent.wait_for(|urgent| *urgent).await.is_err() {
        std::future::pending::<()>().await;
    }
}

impl<'r> HedgedRead<'r> {
    pub fn new(
        fetcher: &'r Fetcher,
        wanted: &'r Wanted,
        is_prefetch: bool,
        urgent: watch::Receiver<bool>,
    ) -> Self {
        Self {
            fetcher,
            wanted,
            is_prefetch,
            urgent,
            pending: Vec::new(),
            failures: String::new(),
            corrupt_sources: Vec::new(),
        }
    }

    /// Tries `sources` in order. Each call has its own timeout.
    pub async fn run(mut self, sources: Vec<ReadSource>) -> ReadOutcome {
        let metrics = telemetry::metrics();
        let mut untried = sources.into_iter();
        let mut outstanding = FuturesUnordered::new();
        let mut may_hedge = true;
        let mut hedges_sent = 0u32;
        let mut prefetch_permit = None;
        let mut urgent = self.urgent.clone();
        let budget = (!self.is_prefetch).then_some(&self.fetcher.demand_budget);
        self.fetcher.hedges.earn();

        loop {
            // With no request in flight, this is the first attempt, or all earlier ones failed.
            if outstanding.is_empty() {
                let Some(source) = untried.next() else { break };
                let mut slot = None;
                if self.failures.is_empty() {
                    if let Some(admission) = self.admit_prefetch(&source).await {
                        prefetch_permit = Some(admission.prefetch_permit);
                        slot = Some(admission.slot);
                    }
                } else {
                    metrics.replication_read_failovers.inc();
                }
                self.add_pending(&source);
                outstanding.push(request(source, self.wanted, slot, budget));
            }

            // Wait for a response. Try one more backend if the newest request is late or hangs.
            let Some(newest_request) = self.pending.last() else { break };
            let late_at = newest_request.started_at + newest_request.source.hedge_after;
            let hangs_at = newest_request.started_at + newest_request.source.timeout;
            let has_more_sources = untried.len() > 0;
            let is_urgent = *urgent.borrow();
            let response = tokio::select! {
                biased;
                Some(response) = outstanding.next() => response,
                () = wait_until_urgent(&mut urgent), if !is_urgent => {
                    // The prefetch has become a demand fetch, so free its permit.
                    drop(prefetch_permit.take());
                    continue;
                }
                () = sleep_until(late_at), if has_more_sources && is_urgent && may_hedge => {
                    may_hedge = self.fetcher.hedges.spend();
                    if may_hedge && let Some(source) = untried.next() {
                        metrics.replication_hedges_sent.inc();
                        hedges_sent += 1;
                        self.add_pending(&source);
                        outstanding.push(request(source, self.wanted, None, budget));
                    }
                    continue;
                }
                () = sleep_until(hangs_at), if has_more_sources => {
                    if let Some(source) = untried.next() {
                        metrics.replication_read_failovers.inc();
                        self.add_pending(&source);
                        outstanding.push(request(source, self.wanted, None, budget));
                    }
                    continue;
                }
            };

            let Response { source, result, latency, memory } = response;
            // The backend can serve the next prefetch while this one is verified.
            drop(prefetch_permit.take());

            let has_overtaken = self.remove_pending(&source);
            if let Some(data) = self.check_response(source, result, latency).await {
                if hedges_sent > 0 && has_overtaken {
                    metrics.replication_hedges_won.inc();
                }
                return self.succeed(data, memory);
            }
        }

        self.fail()
    }

    /// Ends the read with verified data. The backends that have not responded yet count as slow.
    fn succeed(self, data: Bytes, memory: Option<OwnedSemaphorePermit>) -> ReadOutcome {
        for slower in &self.pending {
            let waited = slower.started_at.elapsed();
            self.fetcher.registry.note_slow_read(&slower.source.id, self.wanted.bytes, waited);
        }
        ReadOutcome { result: Ok(data), corrupt_sources: self.corrupt_sources, memory }
    }

    /// Ends the read after every backend has failed.
    fn fail(mut self) -> ReadOutcome {
        if self.failures.is_empty() {
            self.failures.push_str("no other backend is reachable");
        }

        let failures = self.failures.trim_end_matches("; ").to_owned();
        ReadOutcome { result: Err(failures), corrupt_sources: self.corrupt_sources, memory: None }
    }

    /// Waits until a prefetch may start. Returns `None` as soon as the read becomes a demand fetch.
    async fn admit_prefetch(&self, source: &ReadSource) -> Option<PrefetchAdmission> {
        let mut urgent = self.urgent.clone();
        let admitted = async {
            let prefetch_permit =
                Arc::clone(&source.prefetch_permits).acquire_owned().await.ok()?;
            let slot = source.downloads.admit(self.wanted.bytes).await;
            Some(PrefetchAdmission { prefetch_permit, slot })
        };
        tokio::select! {
            biased;
            () = wait_until_urgent(&mut urgent) => None,
            admitted = admitted => admitted,
        }
    }

    fn add_pending(&mut self, source: &ReadSource) {
        self.pending.push(PendingRead { source: source.clone(), started_at: Instant::now() });
    }

    /// Removes a completed request. Returns true if an earlier request is still pending.
    fn remove_pending(&mut self, source: &ReadSource) -> bool {
        let Some(position) = self.pending.iter().position(|pending| pending.source.id == source.id)
        else {
            return false;
        };
        self.pending.remove(position);
        position > 0
    }

    /// Verifies a response. Returns valid data, or else records the failure.
    async fn check_response(
        &mut self,
        source: ReadSource,
        result: Result<Bytes, BackendError>,
        latency: Duration,
    ) -> Option<Bytes> {
        let registry = &self.fetcher.registry;
        let id = &self.wanted.cid;
        let replica_root = self.wanted.whereabouts.root_at(&source.id);
        let (reason, is_corrupt) = match result {
            Ok(data) if self.fetcher.is_intact(id, &data).await => {
                registry.note_read(&source.id, data.len() as u64, latency);
                telemetry::metrics().backend_read(source.id.as_str(), data.len() as u64);
                return Some(data);
            }
            Ok(_) => ("hash mismatch".to_owned(), true),
            Err(error) => {
                registry.failed(&source.id, &error);
                if error.kind == ErrorKind::NotFound && source.should_have {
                    registry.note_read_fault(&source.id, ReadFault::Missing);
                    if replica_root.is_some() {
                        self.schedule_repair(source.clone(), replica_root);
                    }
                }
                (error.message, error.kind == ErrorKind::Corrupt)
            }
        };

        // Writing to a String cannot fail.
        write!(self.failures, "{}: {reason}; ", source.id).unwrap_or_default();
        if is_corrupt {
            telemetry::metrics().replication_copies_corrupt.inc();
            tracing::error!(backend = %source.id, cid = %id, "a replica returned a corrupt block");
            registry.note_read_fault(&source.id, ReadFault::WrongBytes);
            self.schedule_repair(source, replica_root);
        }
        None
    }

    /// Arranges the repair of a damaged block on `source`. If the block belongs to the recorded
    /// replica `root`, that replica is verified in full and repaired through the queue. Otherwise
    /// the block is repaired immediately. In a cluster, the leader does either.
    fn schedule_repair(&mut self, source: ReadSource, root: Option<Cid>) {
        let suspects = &self.fetcher.suspects;
        // A passive node does not write to the backends.
        if self.fetcher.registry.is_passive() {
            let cid = root.unwrap_or(self.wanted.cid).to_string();
            suspects.add_for_leader(Damage { backend: source.id, cid, is_replica: root.is_some() });
        } else if let Some(root) = root {
            suspects.add(root, &source.id);
        } else {
            self.corrupt_sources.push(source);
        }
    }
}
