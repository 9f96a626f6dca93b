//! State shared by the replicator's threads.
//!
//! The [`Machine`] is the state machine that decides which replicas to create, verify and release.
//! It cannot wake any thread. The methods of [`Shared`] therefore pair each change to it with a
//! notification of the threads that must react: the scheduler, the workers, or the callers that
//! wait for an acknowledgement.
//!
//! Each pin that needs work has a queue row in the metadata.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::MetadataError;
use cairnfs_metadata::{CopyRecord, CopyState, Namespace, PinState};
use parking_lot::Mutex;

use super::backend::calls::BackendCalls;
use super::backend::registry::Registry;
use super::error::ReplicationError;
use super::fetch::fetcher::Fetcher;
use super::fetch::replica_locations::{RecordedReplica, ReplicaLocations};
use super::machine::{Holds, Machine, Outcome, judge};
use super::notifier::{Notifier, WorkerNotifiers};
use super::options::ReplicatorOptions;
use super::policy::Policy;
use super::policy::book::PolicyBook;
use super::scrub::read_log::ScrubState;
use super::send::complete_nodes::CompleteNodes;
use super::send::evidence::Evidence;
use super::send::memory_budget::{MemoryBudget, Share};
use super::send::space::VoterSpace;
use super::send::streaming::StreamingUploads;
use super::send::uploads_ahead::UploadsAhead;
use super::send::waiters::Waiters;

/// State shared by the scheduler, workers, verifier and probes. The machine makes all decisions.
///
/// The locks of the machine, `waiters` and the registry are never nested, and none is held across a
/// backend call.
pub(super) struct Shared {
    /// The volume's metadata, including the replica records and the queue rows.
    pub namespace: Arc<Namespace>,
    /// The volume's backends and their health.
    pub registry: Arc<Registry>,
    /// Reads blocks from the local store or from a backend.
    pub fetcher: Arc<Fetcher>,
    /// Runs asynchronous backend calls for synchronous threads, until the replicator stops.
    pub calls: BackendCalls,
    pub clock: Arc<dyn Clock>,
    pub options: ReplicatorOptions,
    pub machine: Machine,
    /// Signals that there may be work to plan.
    pub scheduler: Notifier,
    /// Signals that there is work to upload.
    pub workers: WorkerNotifiers,
    /// Signals that the replicas of a pin have changed.
    pub waiters: Waiters,
    /// Counts the waits for journal records, to which the verifier gives way.
    pub record_waits: AtomicU64,
    /// Resolves the policy numbers in pin records.
    pub policies: Arc<PolicyBook>,
    /// The total size of the upload tasks that have succeeded, including the blocks that they
    /// skipped.
    pub bytes_sent: AtomicU64,
    /// Nodes whose entire subtree a backend is known to hold.
    pub complete_nodes: CompleteNodes,
    /// The recent uploads and edits, which can spare a replica its verification.
    pub evidence: Arc<Evidence>,
    pub scrub: ScrubState,
    /// Limits the upload bytes in flight.
    pub memory_budget: MemoryBudget,
    /// Limits the uploads of files that are still being written.
    pub streaming_uploads: StreamingUploads,
    pub uploads_ahead: UploadsAhead,
    /// Keeps file data from filling a cluster's voting stores.
    pub voter_space: Arc<VoterSpace>,
    /// The unreferenced contents that are being uploaded, which no queue shows.
    pub unqueued_uploads: Mutex<Vec<Cid>>,
}

impl Shared {
    pub fn new(
        namespace: Arc<Namespace>,
        fetcher: Arc<Fetcher>,
        registry: Arc<Registry>,
        calls: BackendCalls,
        clock: Arc<dyn Clock>,
        options: ReplicatorOptions,
        policies: Arc<PolicyBook>,
    ) -> Self {
        let machine = Machine::new(
            Arc::clone(&namespace),
            Arc::clone(registry.backend_table()),
            Arc::clone(&clock),
            options.machine.clone(),
            Arc::clone(&policies),
        );

        let memory_budget = MemoryBudget::new(options.sending_bytes);
        let scheduler = Notifier::with_activity(registry.activity().clone());
        Self {
            voter_space: VoterSpace::new(&registry),
            namespace,
            registry,
            fetcher,
            calls,
            clock,
            options,
            machine,
            scheduler,
            workers: WorkerNotifiers::default(),
            waiters: Waiters::new(),
            record_waits: AtomicU64::new(0),
            policies,
            bytes_sent: AtomicU64::new(0),
            complete_nodes: CompleteNodes::default(),
            evidence: Arc::default(),
            scrub: ScrubState::default(),
            memory_budget,
            streaming_uploads: StreamingUploads::default(),
            uploads_ahead: UploadsAhead::default(),
            unqueued_uploads: Mutex::default(),
        }
    }

    /// Records in the metadata that a write is about to be acknowledged without all its required
    /// replicas, so that a recovery knows that it may be missing.
    pub fn note_unreplicated_acknowledgement(&self) -> std::result::Result<(), MetadataError> {
        if self.registry.write_refusal().is_some() {
            return Ok(());
        }
        self.namespace.facts.note_unreplicated_acknowledgement(self.clock.now())
    }

    /// Returns one worker's share of the memory budget.
    pub fn worker_memory(&self, is_large_upload: bool) -> Share<'_> {
        let backends = self.registry.specs().len().max(1);
        self.memory_budget.share(backends, self.options.parallel_rounds.max(2), is_large_upload)
    }

    /// Stops all threads and tasks, and wakes all waiters.
    pub fn stop(&self) {
        self.calls.stop.cancel();
        self.machine.stop();
        self.registry.activity().end();
        self.scheduler.notify();
        self.workers.notify_all();
        self.waiters.notify_all();
    }

    pub fn is_stopped(&self) -> bool {
        self.calls.stop.is_cancelled()
    }

    /// Submits pins for planning.
    pub fn submit(&self, roots: &[Cid]) {
        self.machine.submit(roots);
        self.scheduler.notify();
    }

    /// Like [`Self::submit`], for pins that were just written or that a caller is waiting for.
    /// Their existing replicas are also checked, unless that was done recently.
    pub fn submit_and_audit(&self, roots: &[Cid]) {
        self.machine.submit_and_audit(roots);
        self.scheduler.notify();
    }

    /// Wakes the workers of each backend queue that has work ready.
    pub fn wake_workers(&self) {
        let ready = self.machine.queues().lock().ready(self.clock.now());
        self.workers.notify(&ready);
    }

    /// Requests a scan of the queue rows that are due.
    pub fn request_regular_scan(&self) {
        self.machine.queues().lock().request_regular_scan();
        self.scheduler.notify();
    }

    /// Requests a scan of the queue rows that ignores their retry delays.
    pub fn request_hurried_scan(&self) {
        self.machine.queues().lock().request_hurried_scan();
        self.scheduler.notify();
    }

    /// Returns whether no planning, upload or scan is in progress.
    pub fn is_idle(&self) -> bool {
        self.machine.queues().lock().is_idle() && self.machine.is_swept()
    }

    /// Returns the state of a pin with these `copies`. It compares the number of failure domains
    /// that hold a good copy with the policy's minimum, target and maximum.
    pub fn judge(&self, policy: &Policy, copies: &[CopyRecord]) -> PinState {
        let held = self.registry.locations().held(copies, policy.distinct).len();
        judge(policy.min, policy.target, policy.max, held)
    }

    /// Returns the replica locations of the pin `root`, using one metadata lookup.
    pub fn replica_locations(&self, root: &Cid) -> Result<ReplicaLocations, ReplicationError> {
        let Some(record) = self.namespace.content(root)? else {
            return Ok(ReplicaLocations::default());
        };
        let remote_copies = record.good_copies().filter(|copy| !copy.backend.is_local());
        let copies = remote_copies.map(|copy| {
            let verified = copy.state == CopyState::Verified;
            let holds = if verified { Holds::Verified } else { Holds::Claimed };
            RecordedReplica { backend: copy.backend.clone(), holds }
        });

        let strategy = self.policies.of(&record.policies).strategy;
        // Another machine has written this content, and may still be uploading it.
        if self.registry.is_following() && !record.is_elsewhere() {
            return Ok(ReplicaLocations::uploading(*root, strategy));
        }
        Ok(ReplicaLocations::new(*root, copies.collect(), strategy))
    }

    /// Records the outcomes of pins at one location and wakes their waiters.
    pub fn record(
        &self,
        id: &BackendId,
        outcomes: &[(Cid, Outcome)],
    ) -> Result<(), ReplicationError> {
        let mut events = self.options.events.outcome_collector(id);
        self.machine.record(id, outcomes, &mut |root, before, record| {
            events.observe_row(root, before, record);
        })?;
        events.emit_outcomes(outcomes);
        let roots: Vec<Cid> = outcomes.iter().map(|(root, _)| *root).collect();
        self.waiters.notify(&roots);
        self.scheduler.notify();
        Ok(())
    }
}
