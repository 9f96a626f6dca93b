//! The entry point of the replication layer, which accepts new pins and serves reads.
//!
//! A pin that needs work has a row in the durable replication queue.
//!
//! A [`Replicator`] owns the state that the layer's threads share, and starts them. The scheduler
//! plans the queued pins, the verifier reads replicas back, and the probes check the backends'
//! health. Its methods delegate to the modules that do the work: `send` for uploads and
//! acknowledgements, `fetch` for reads, and `machine` for planning.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_backends::Leaves;
use cairnfs_base::runtime::{Bridge, Cancel, Clock, Shutdown};
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{CopyRecord, CopyState, Namespace, PinState, VerifyMethod};
use cairnfs_store::LocalStore;

use super::alerts::events::Events;
use super::backend::calls::BackendCalls;
use super::backend::probe;
use super::backend::registry::Registry;
use super::error::Result;
use super::fetch::contents;
use super::fetch::fetcher::{Fetcher, PrefetchKind, Wanted};
use super::fetch::replica_locations::ReplicaLocations;
use super::machine::{Machine, MachineOptions, Outcome};
use super::options::ReplicatorOptions;
use super::policy::book::PolicyBook;
use super::policy::{Policy, WriteResult};
use super::scrub::verifier;
use super::send::acknowledge::{self, WaitReason};
use super::send::ahead::{self, UncommittedContent};
use super::send::space::VoterSpace;
use super::send::{scheduler, streaming};
use super::shared::Shared;

/// The interval at which [`Replicator::drain`] checks the queue.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Progress of the replication queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of queued pins.
    pub pending: u64,
    /// Number of queued pins whose last attempt failed.
    pub failed: u64,
    /// Bytes of file data uploaded since startup.
    pub bytes_sent: u64,
}

/// Works through the replication queue, acknowledges writes and reads from any replica.
///
/// Dropping or stopping it cancels the calls in flight. The durable queue resumes that work at the
/// next start.
pub struct Replicator {
    pub(super) shared: Arc<Shared>,
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Replicator {
    /// Starts the scheduler, the verifier and the probes, and resumes the durable queue.
    ///
    /// # Errors
    /// Returns `Io` if a thread cannot be spawned, or a metadata error.
    pub fn start(
        namespace: Arc<Namespace>,
        store: Arc<LocalStore>,
        registry: Arc<Registry>,
        bridge: Bridge,
        clock: Arc<dyn Clock>,
        shutdown: Shutdown,
        options: ReplicatorOptions,
    ) -> Result<Arc<Self>> {
        let replicator = Self::new(namespace, store, registry, bridge, clock, options)?;
        replicator.start_threads(shutdown)?;
        Ok(replicator)
    }

    /// Creates a replicator that does nothing until [`Replicator::start_threads`].
    pub fn new(
        namespace: Arc<Namespace>,
        store: Arc<LocalStore>,
        registry: Arc<Registry>,
        bridge: Bridge,
        clock: Arc<dyn Clock>,
        options: ReplicatorOptions,
    ) -> Result<Arc<Self>> {
        let calls = BackendCalls {
            bridge,
            stop: Cancel::default(),
            deadline: options.call_deadline,
            down: None,
        };

        let policies = Arc::new(PolicyBook::new(namespace.policy_expressions()?));
        policies.set_successions(namespace.facts.successions()?);
        let book = Arc::clone(&policies);
        // Let the metadata limit the number of policies that one content accumulates.
        namespace.keep_strictest_by(Box::new(move |numbers| {
            book.keep_strictest(numbers);
        }));

        let fetcher = Arc::new(Fetcher::new(
            store,
            Arc::clone(&registry),
            calls.clone(),
            Arc::clone(&policies),
            options.events.clone(),
            options.ahead_bytes,
        ));

        let shared =
            Arc::new(Shared::new(namespace, fetcher, registry, calls, clock, options, policies));
        shared.machine.load_moves()?;
        Ok(Arc::new(Self { shared }))
    }

    /// Starts the background work. Define the volume's policies first: until then, every pin is
    /// planned under the built-in default. Dropping the replicator stops the threads.
    pub fn start_threads(&self, shutdown: Shutdown) -> Result<()> {
        if !self.shared.registry.is_passive() {
            scheduler::start(&self.shared)?;
            verifier::start(&self.shared)?;
        }
        probe::start(&self.shared, shutdown)?;
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn shared_for_tests(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Returns the registry of the volume's backends.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.shared.registry
    }

    /// Returns what is known about the free space of a cluster's voting stores, which are the
    /// nodes' own disks.
    pub fn voter_space(&self) -> &VoterSpace {
        &self.shared.voter_space
    }

    /// Returns the state of a pin with these replicas, counting distinct failure domains.
    pub fn judge(&self, policy: &Policy, copies: &[CopyRecord]) -> PinState {
        self.shared.judge(policy, copies)
    }

    /// Returns the event emitter.
    pub fn events(&self) -> &Events {
        &self.shared.options.events
    }

    /// Returns whether no planning, upload or scan is in progress.
    pub fn is_idle(&self) -> bool {
        self.shared.is_idle()
    }

    /// Returns the replication state machine.
    pub fn machine(&self) -> &Machine {
        &self.shared.machine
    }

    /// Changes the timing options at runtime. See [`Machine::set_options`].
    pub fn set_times(&self, grace: Duration, change: impl FnOnce(&mut MachineOptions)) {
        self.shared.machine.set_options(grace, change);
        self.shared.scheduler.notify();
    }

    /// Returns whether `policy` needs any replica outside the local store.
    pub fn wants_copies(&self, policy: &Policy) -> bool {
        let registry = &self.shared.registry;
        let needs_backend =
            policy.target > 1 || !policy.tiers.is_empty() || registry.is_local_cache();
        // A complete backend gets a copy of every file whose policy does not exclude it.
        (needs_backend || !registry.locations().complete.is_empty()) && !registry.is_empty()
    }

    /// Submits pins that were just committed with queue rows. They are planned together at the
    /// scheduler's next tick, or earlier if a caller waits for one of them.
    pub fn submit(&self, roots: &[Cid]) {
        self.shared.machine.note_write();
        self.shared.machine.submit_and_audit(roots);
        self.shared.registry.activity().note();
    }

    /// Notes that a file's content `new` was made by changing `old`.
    pub fn note_edit(&self, old: Cid, new: Cid) {
        // Edits are tracked only for contents that can have several blocks; a raw one has one.
        if new.codec() != cairnfs_base::types::cid::RAW && old != new {
            self.shared.evidence.note_edit(old, new);
        }
    }

    /// Starts uploading `run`, a sequence of leaf blocks of a file that is still being written and
    /// has `file_bytes` so far. The targets are the backends that accept such runs and will receive
    /// the file whatever its CID. Returns true if no other backend will receive the file. Never
    /// blocks, and is best effort.
    ///
    /// `run` is held weakly, and only until every target has been tried. Dropping it cancels the
    /// uploads that have not started.
    pub fn send_early(&self, policy: &Policy, file_bytes: u64, run: &Arc<Leaves>) -> bool {
        !self.shared.registry.is_fenced() && streaming::send(&self.shared, policy, file_bytes, run)
    }

    /// Starts uploading a content during its commit, to the directory backends that will receive it
    /// whatever its CID. Never blocks, and is best effort.
    pub fn send_ahead(&self, policy: &Policy, content: &UncommittedContent) {
        if !self.shared.registry.is_fenced() && !self.shared.registry.voting.has_voters() {
            ahead::send(&self.shared, policy, content);
        }
    }

    /// Blocking version of [`Replicator::level`].
    ///
    /// # Errors
    /// The same as [`Replicator::level`].
    pub fn wait(&self, root: &Cid, policy: &Policy) -> Result<WriteResult> {
        self.block_on(self.level(root, policy))
    }

    /// Runs a future of this layer to completion on the caller's thread.
    pub fn block_on<T>(&self, wait: impl Future<Output = T>) -> T {
        self.shared.calls.bridge.block_on(wait)
    }

    /// Waits until `root` has the replicas that `policy`'s level requires, in distinct failure
    /// domains.
    ///
    /// The wait lasts as long as an upload that it needs advances. If too few backends are
    /// reachable or the uploads stall, a policy that queues degraded writes yields `Ok` with the
    /// replicas achieved. It still waits for the reachable backends. The future does not occupy a
    /// thread.
    ///
    /// # Errors
    /// Returns `BelowLevel` if the policy fails degraded writes, or `ShuttingDown` if such a write
    /// is interrupted by shutdown.
    pub fn level(
        &self,
        root: &Cid,
        policy: &Policy,
    ) -> impl Future<Output = Result<WriteResult>> + Send + use<> {
        acknowledge::wait(Arc::clone(&self.shared), *root, policy.clone(), WaitReason::Sync)
    }

    /// Like [`Replicator::level`], for a content that a program has just written or edited. It does
    /// not wait for the unchanged part of a recovered file to be downloaded.
    pub fn level_of_write(
        &self,
        root: &Cid,
        policy: &Policy,
    ) -> impl Future<Output = Result<WriteResult>> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        acknowledge::wait(shared, *root, policy.clone(), WaitReason::Write)
    }

    /// Starts the upload of a content without a batching delay, because a caller is about to wait.
    pub fn hurry_upload(&self, root: &Cid) {
        let mut queues = self.shared.machine.queues().lock();
        if queues.is_busy(root) {
            queues.hurry(root);
        }
        drop(queues);
        self.shared.wake_workers();
    }

    /// Returns the result that [`Self::level`] has for every pin at once, if the counters prove
    /// that all of them meet the level of `policy` and that of their own.
    pub fn level_of_all(&self, policy: &Policy) -> Option<WriteResult> {
        acknowledge::common_result(&self.shared, policy)
    }

    /// Returns whether a new upload may have to wait for long at some backend.
    pub fn is_backlogged(&self) -> bool {
        let paces = self.shared.machine.queues().lock().paces();
        paces.iter().any(|(id, pace)| !id.is_local() && pace.is_backlogged())
    }

    /// Returns the bridge to the async runtime.
    pub fn bridge(&self) -> &Bridge {
        &self.shared.calls.bridge
    }

    /// Stops the replicator and wakes all waiters. Called when the volume is closed.
    pub fn stop(&self) {
        self.shared.stop();
    }

    /// Waits until the queue is empty or every pin has its target number of replicas, and calls
    /// `progress` at each check. Returns false if it gives up before that.
    ///
    /// It gives up when `deadline` expires, or when only unplugged disks are missing their copies.
    /// Without a deadline, it also gives up when progress stalls, because the remaining work keeps
    /// failing or no reachable backend can accept it.
    pub fn drain(&self, deadline: Option<Duration>, progress: &mut dyn FnMut(Progress)) -> bool {
        let shared = &self.shared;
        if shared.registry.write_refusal().is_some() {
            return self.progress().pending == 0;
        }

        let start = Instant::now();
        // A sweep is a scan of all pins. It queues the copies that a newly plugged-in disk lacks.
        let needs_sweep = deadline != Some(Duration::ZERO) && self.probe_removable_disks();
        shared.request_hurried_scan();
        let mut previous = self.progress();
        let mut last_active_at = Instant::now();

        let stall_limit = self.stall_limit();

        loop {
            self.flush_batches();
            let is_all_queued = !needs_sweep || shared.machine.is_swept();
            let current = self.progress();
            progress(current);

            // A pending release of a surplus replica puts no data at risk.
            if (current.pending == 0 && is_all_queued)
                || (shared.is_idle() && self.is_fully_replicated())
            {
                return true;
            }

            if current != previous || !shared.is_idle() {
                previous = current;
                last_active_at = Instant::now();
            }

            let is_late = match deadline {
                Some(limit) => start.elapsed() >= limit,
                None => last_active_at.elapsed() >= stall_limit,
            };
            let gives_up = is_late || (shared.is_idle() && self.awaits_only_disks());
            // The sleep returns false if the replicator is stopped.
            if gives_up || !shared.calls.pause(DRAIN_POLL_INTERVAL) {
                return self.progress().pending == 0 || self.is_fully_replicated();
            }
        }
    }

    /// Returns the time without progress after which a drain ends.
    fn stall_limit(&self) -> Duration {
        // Long enough for two probes and two upload attempts.
        let options = self.shared.machine.options();
        let (first_backoff, _) = options.backoff;
        let limit = options.retry_interval * 2 + first_backoff * 3;

        // Do not wait if the user has paused replication.
        let is_paused = self.shared.registry.backend_table().read().is_paused();
        if is_paused { Duration::ZERO } else { limit }
    }

    /// Starts the uploads that a backend's `gather=` setting holds back for long to form a batch. A
    /// caller that waits for the whole queue calls this repeatedly.
    pub fn flush_batches(&self) {
        let now = self.shared.clock.now();
        let has_delayed_batches = self.shared.machine.queues().lock().flush(now);
        if has_delayed_batches {
            self.shared.wake_workers();
        }
    }

    /// Returns whether every pin has reached its target replica count.
    fn is_fully_replicated(&self) -> bool {
        let [below_min, below_target, ..] = self.shared.namespace.stats().pins_by_state;
        below_min == 0 && below_target == 0
    }

    /// Returns the progress of the replication queue.
    pub fn progress(&self) -> Progress {
        let stats = self.shared.namespace.stats();
        Progress {
            pending: stats.queued,
            failed: stats.failed,
            bytes_sent: self.shared.bytes_sent.load(Ordering::Relaxed),
        }
    }

    /// Like [`Replicator::fetch`], for a block of the content at `root`. As after a read of the
    /// file, a replica that fails is then verified.
    pub fn fetch_of(&self, root: &Cid, id: &Cid) -> Result<Bytes> {
        let whereabouts = self.shared.replica_locations(root)?;
        self.shared.fetcher.wanted(&Wanted { whereabouts, ..Wanted::new(*id) })
    }

    /// Returns a verified block from the local store, or else from a backend, in which case the
    /// local copy is repaired.
    ///
    /// # Errors
    /// Returns `NoGoodCopy` with each backend's failure.
    pub fn fetch(&self, id: &Cid) -> Result<Bytes> {
        let shared = &self.shared;
        match shared.fetcher.block(id) {
            // This node follows another one's changes, and that writer may still be uploading the
            // content. A fetch that is given the replica locations waits for the upload.
            Err(_) if shared.registry.is_following() && shared.namespace.content(id)?.is_some() => {
                shared.fetcher.wanted(&Wanted {
                    whereabouts: shared.replica_locations(id)?,
                    ..Wanted::new(*id)
                })
            }
            result => result,
        }
    }

    /// Returns the block if the local store has an intact copy. Contacts no backend.
    ///
    /// # Errors
    /// Fails if the local store cannot be read.
    pub fn here(&self, id: &Cid) -> Result<Option<Bytes>> {
        self.shared.fetcher.here(id)
    }

    /// Returns whether a block is stored locally, without reading it.
    ///
    /// # Errors
    /// Fails if the local store's index cannot be read.
    pub fn is_here(&self, id: &Cid) -> Result<bool> {
        self.shared.fetcher.is_here(id)
    }

    /// Downloads a block from the backends and stores it locally. The future does not occupy a
    /// thread.
    ///
    /// # Errors
    /// Returns `NoGoodCopy` with each backend's failure.
    pub fn fetch_block(
        &self,
        wanted: Wanted,
    ) -> impl Future<Output = Result<Bytes>> + Send + use<> {
        Arc::clone(&self.shared.fetcher).fetch_block(wanted)
    }

    /// Like [`Replicator::fetch_block`], but also ends when [`Replicator::downloaded`] has the
    /// block.
    pub fn await_readable(
        &self,
        wanted: Wanted,
    ) -> impl Future<Output = Result<()>> + Send + use<> {
        Arc::clone(&self.shared.fetcher).await_readable(wanted)
    }

    /// Returns a block that has been downloaded and verified, but is still being written to the
    /// local store. Call this before reading the store: in the other order, both lookups could miss
    /// a block that moves in between.
    pub fn downloaded(&self, id: &Cid) -> Option<Bytes> {
        self.shared.fetcher.downloaded(id)
    }

    /// Starts a demand fetch of a block that a reader will wait for. Never blocks.
    pub fn begin(&self, wanted: Wanted) {
        self.shared.fetcher.begin(wanted);
    }

    /// Starts prefetching a block. Set `whole` when walking an entire file. Returns false if memory
    /// or disk space is insufficient. Never blocks.
    pub fn ahead(&self, wanted: &Wanted, whole: bool) -> bool {
        let kind = if whole { PrefetchKind::WholeFile } else { PrefetchKind::Readahead };
        self.shared.fetcher.prefetch(wanted, kind)
    }

    /// Returns whether any download is in flight.
    pub fn is_downloading(&self) -> bool {
        self.shared.fetcher.is_downloading()
    }

    /// Returns whether this node knows no leader and cannot reach a majority of its cluster's
    /// voting stores. See [`Fetcher::is_cut_off`].
    pub fn is_cut_off(&self) -> bool {
        self.shared.fetcher.is_cut_off()
    }

    /// Returns the replica locations of the pin `root`.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read.
    pub fn replica_locations(&self, root: &Cid) -> Result<ReplicaLocations> {
        self.shared.replica_locations(root)
    }

    /// Downloads every block of the given pins into the local store. Returns the number of blocks.
    ///
    /// # Errors
    /// Returns `NoGoodCopy` for the first pin that cannot be downloaded. The other pins are still
    /// downloaded.
    pub fn fetch_all(&self, roots: &[Cid]) -> Result<u64> {
        self.fetch_until(roots, &Cancel::default())
    }

    /// Like [`Replicator::fetch_all`], but stops downloading when `cancel` fires.
    pub fn fetch_until(&self, roots: &[Cid], cancel: &Cancel) -> Result<u64> {
        let mut count = 0;
        let mut first_error = None;
        let mut downloaded = Vec::new();
        for (root, result) in roots.iter().zip(contents::fetch_each(&self.shared, roots, cancel)) {
            match result {
                Ok(blocks) => {
                    let stored = Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack);
                    downloaded.push((*root, stored));
                    count += blocks;
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }

        self.shared.record(&BackendId::local(), &downloaded)?;
        match first_error {
            Some(error) => Err(error),
            None => Ok(count),
        }
    }

    /// Re-evaluates all pins after a change of policy or backends, and queues the missing replicas.
    /// Returns the number of pins.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn replan(&self) -> Result<u64> {
        let locations = self.shared.registry.locations();
        let moment = self.shared.machine.moment(&locations);
        let count = self.shared.namespace.update_all_contents(&mut |root, record, row| {
            self.shared.machine.reconcile(root, record, row, &moment);
        })?;
        self.shared.request_hurried_scan();
        self.shared.machine.request_sweep();
        self.shared.waiters.notify_all();
        Ok(count)
    }

    /// Like [`Replicator::replan`], for a newly recovered tree. Call it after [`Replicator::stop`];
    /// the queued work runs when the volume is next opened.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn plan_recovered(&self) -> Result<u64> {
        let locations = self.shared.registry.locations();
        let moment = self.shared.machine.moment(&locations);
        Ok(self.shared.namespace.update_loaded_contents(&mut |root, record, row| {
            self.shared.machine.reconcile(root, record, row, &moment);
        })?)
    }
}
