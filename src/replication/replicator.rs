//! The entry point of the layer: starts its threads, accepts contents and serves reads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::alerts::events::Events;
use super::backend::calls::BackendCalls;
use super::backend::probe;
use super::backend::registry::Registry;
use super::error::ReplicationError;
use super::fetch::contents;
use super::fetch::fetcher::{Fetcher, Wanted};
use super::fetch::replica_locations::Whereabouts;
use super::machine::{Machine, MachineOptions, Outcome};
use super::options::ReplicatorOptions;
use super::policy::book::PolicyBook;
use super::policy::{Policy, WriteResult};
use super::scrub::verifier;
use super::send::{acknowledge, scheduler, streaming};
use super::shared::Shared;
use crate::backends::Leaves;
use crate::metadata::{CopyRecord, CopyState, Namespace, PinState, VerifyMethod};
use crate::runtime::{Bridge, Cancel, Clock, Shutdown};
use crate::store::LocalStore;
use crate::types::{BackendId, Cid};

/// How far the queue is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Contents that still wait.
    pub pending: u64,
    /// Of these, those whose last round failed.
    pub failed: u64,
    /// Content bytes sent since the start.
    pub bytes_sent: u64,
}

/// Sends what the queue asks for; answers who waits; reads from any copy.
/// Dropped or shut down, it cuts off the calls in flight; the durable queue
/// goes on with them at the next start.
pub struct Replicator {
    pub(super) shared: Arc<Shared>,
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Replicator {
    /// Starts the executor, the verifier and the probes; takes up the durable
    /// queue.
    ///
    /// # Errors
    /// `Io` when the operating system refuses threads; of the metadata.
    pub fn start(
        namespace: Arc<Namespace>,
        store: Arc<LocalStore>,
        registry: Arc<Registry>,
        bridge: Bridge,
        clock: Arc<dyn Clock>,
        shutdown: Shutdown,
        options: ReplicatorOptions,
    ) -> Result<Arc<Self>, ReplicationError> {
        let calls = BackendCalls {
            bridge,
            stop: Cancel::default(),
            deadline: options.call_deadline,
            down: None,
        };
        let policies = Arc::new(PolicyBook::new(namespace.policy_expressions()?));
        let book = Arc::clone(&policies);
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
        // Made first: what is started ends when a later start fails.
        let replicator = Arc::new(Self { shared: Arc::clone(&shared) });
        scheduler::start(&shared)?;
        verifier::start(&shared)?;
        probe::start(&shared, shutdown)?;
        Ok(replicator)
    }

    #[cfg(test)]
    pub(super) fn shared_for_tests(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The volume's backends.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.shared.registry
    }

    /// Where a content with these copies stands (distinct failure domains count).
    pub fn judge(&self, policy: &Policy, copies: &[CopyRecord]) -> PinState {
        self.shared.judge(policy, copies)
    }

    /// What happens is told here.
    pub fn events(&self) -> &Events {
        &self.shared.options.events
    }

    /// Whether nothing is planned, sent or looked for.
    pub fn is_idle(&self) -> bool {
        self.shared.is_idle()
    }

    /// What decides.
    pub fn machine(&self) -> &Machine {
        &self.shared.machine
    }

    /// Times are others from now on: as [`Machine::set_options`].
    pub fn set_times(&self, grace: Duration, change: impl FnOnce(&mut MachineOptions)) {
        self.shared.machine.set_options(grace, change);
        self.shared.scheduler.notify();
    }

    /// Whether copies beyond the local one are wanted at all.
    pub fn wants_copies(&self, policy: &Policy) -> bool {
        let registry = &self.shared.registry;
        let beyond = policy.target > 1 || !policy.tiers.is_empty() || registry.is_local_cache();
        (beyond || !registry.places().complete.is_empty()) && !registry.is_empty()
    }

    /// These contents were just committed with queue rows. They are planned at the
    /// scheduler's next look, together: who waits for one wakes it.
    pub fn submit(&self, roots: &[Cid]) {
        self.shared.machine.ask_for(roots);
        self.shared.registry.activity().note();
    }

    /// Begins to send leaves of a file that has `file_bytes` so far to those places that
    /// take such runs, and will get the file whatever its CID is. True when these are all that
    /// will. Never waits, and promises nothing.
    ///
    /// `run` is held weakly, and only until it was tried everywhere: who drops it takes back
    /// what has not begun.
    pub fn send_early(&self, policy: &Policy, file_bytes: u64, run: &Arc<Leaves>) -> bool {
        !self.shared.registry.is_fenced() && streaming::send(&self.shared, policy, file_bytes, run)
    }

    /// Waits as [`Replicator::level`] does, on this thread.
    ///
    /// # Errors
    /// As there.
    pub fn wait(&self, root: &Cid, policy: &Policy) -> Result<WriteResult, ReplicationError> {
        self.block_on(self.level(root, policy))
    }

    /// Runs a wait of this layer on the caller's thread.
    pub fn block_on<T>(&self, wait: impl Future<Output = T>) -> T {
        self.shared.calls.bridge.block_on(wait)
    }

    /// Waits until `root` has the copies of `policy`'s level, in distinct failure
    /// domains. When it cannot (too few places are in reach, or the deadline
    /// passed): `Ok` with what was reached, when the policy queues; then it
    /// waits for the places that are in reach all the same. Holds no thread.
    ///
    /// # Errors
    /// `BelowLevel` when the policy says fail; `ShuttingDown` then, too.
    pub fn level(
        &self,
        root: &Cid,
        policy: &Policy,
    ) -> impl Future<Output = Result<WriteResult, ReplicationError>> + Send + use<> {
        acknowledge::wait(Arc::clone(&self.shared), *root, policy.clone())
    }

    /// The way to tasks.
    pub fn bridge(&self) -> &Bridge {
        &self.shared.calls.bridge
    }

    /// Ends all waits: the volume is being closed.
    pub fn stop(&self) {
        self.shared.stop();
    }

    /// Waits until the queue is empty; false when some remain: the deadline
    /// passed, or (without one) nothing moves any more, since what is left keeps
    /// failing or no backend in reach can take it.
    pub fn drain(&self, deadline: Option<Duration>, progress: &mut dyn FnMut(Progress)) -> bool {
        let shared = &self.shared;
        if shared.registry.write_refusal().is_some() {
            return self.progress().pending == 0;
        }
        let start = Instant::now();
        shared.request_scan(true);
        let (mut last, mut moved) = (self.progress(), Instant::now());
        // Two probes and two rounds have had their chance.
        let times = shared.machine.options();
        let patience = times.retry_interval * 2 + times.backoff.0 * 3;
        // Unless the user wants none.
        let paused = shared.registry.fleet().read().is_paused();
        let patience = if paused { Duration::ZERO } else { patience };
        loop {
            let now = self.progress();
            progress(now);
            // A copy that should go and cannot yet is nobody's loss.
            if now.pending == 0 || (shared.is_idle() && self.is_fully_replicated()) {
                return true;
            }
            if now != last || !shared.is_idle() {
                (last, moved) = (now, Instant::now());
            }
            let over = match deadline {
                Some(limit) => start.elapsed() >= limit,
                None => moved.elapsed() >= patience,
            };
            if over || !shared.calls.pause(Duration::from_millis(20)) {
                return self.progress().pending == 0 || self.is_fully_replicated();
            }
        }
    }

    /// Every content has its target's copies.
    fn is_fully_replicated(&self) -> bool {
        let [below_min, below_target, ..] = self.shared.namespace.stats().pins_by_state;
        below_min == 0 && below_target == 0
    }

    /// How far the queue is.
    pub fn progress(&self) -> Progress {
        let stats = self.shared.namespace.stats();
        Progress {
            pending: stats.queued,
            failed: stats.failed,
            bytes_sent: self.shared.bytes_sent.load(Ordering::Relaxed),
        }
    }

    /// A verified block: the local store first, else other backends, and then
    /// repaired locally.
    ///
    /// # Errors
    /// `NoGoodCopy` with each backend's answer.
    pub fn fetch(&self, id: &Cid) -> Result<Bytes, ReplicationError> {
        self.shared.fetcher.block(id)
    }

    /// The block when it is here and good; asks no backend.
    ///
    /// # Errors
    /// Of the store.
    pub fn here(&self, id: &Cid) -> Result<Option<Bytes>, ReplicationError> {
        self.shared.fetcher.here(id)
    }

    /// Whether a block is here, without reading it.
    ///
    /// # Errors
    /// Of the store.
    pub fn is_here(&self, id: &Cid) -> Result<bool, ReplicationError> {
        self.shared.fetcher.is_here(id)
    }

    /// A block that is not here, from the other backends; kept here, too. Holds
    /// no thread.
    ///
    /// # Errors
    /// `NoGoodCopy` with each backend's answer.
    pub fn bring(
        &self,
        wanted: Wanted,
    ) -> impl Future<Output = Result<Bytes, ReplicationError>> + Send + use<> {
        Arc::clone(&self.shared.fetcher).bring(wanted)
    }

    /// Sends for a block that somebody will wait for. Never waits.
    pub fn begin(&self, wanted: Wanted) {
        self.shared.fetcher.begin(wanted);
    }

    /// Sends for a block that somebody may ask for soon; `whole`: for a walk of a whole
    /// content. False when memory or the disk has no room for it now. Never waits.
    pub fn ahead(&self, wanted: &Wanted, whole: bool) -> bool {
        self.shared.fetcher.ahead(wanted, whole)
    }

    /// Whether any block is on its way here.
    #[cfg(test)]
    pub(crate) fn is_bringing(&self) -> bool {
        self.shared.fetcher.is_bringing()
    }

    /// Where a content's blocks are to be looked for.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn whereabouts(&self, root: &Cid) -> Result<Whereabouts, ReplicationError> {
        self.shared.whereabouts(root)
    }

    /// Brings every block of these contents into the local store; how many blocks.
    ///
    /// # Errors
    /// `NoGoodCopy`, of the first that cannot be brought; the others are brought.
    pub fn fetch_all(&self, roots: &[Cid]) -> Result<u64, ReplicationError> {
        let (mut count, mut first, mut brought) = (0, Ok(()), Vec::new());
        for (root, result) in roots.iter().zip(contents::fetch_each(&self.shared, roots)) {
            match result {
                Ok(blocks) => {
                    let here = Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack);
                    brought.push((*root, here));
                    count += blocks;
                }
                Err(error) => first = first.and(Err(error)),
            }
        }
        self.shared.record(&BackendId::local(), &brought)?;
        first.map(|()| count)
    }

    /// Policy or backends changed: judges all contents again and queues what
    /// is missing. Returns the number of contents.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn replan(&self) -> Result<u64, ReplicationError> {
        let places = self.shared.registry.places();
        let moment = self.shared.machine.moment(&places);
        let count = self.shared.namespace.update_all_contents(&mut |root, record, row| {
            self.shared.machine.settle(root, record, row, &moment, None);
        })?;
        self.shared.request_scan(true);
        self.shared.machine.request_sweep();
        self.shared.waiters.notify_all();
        Ok(count)
    }

    /// As [`Replicator::replan`], of a tree that was just recovered, after [`Replicator::stop`]:
    /// the next opening does what is queued.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn plan_recovered(&self) -> Result<u64, ReplicationError> {
        let places = self.shared.registry.places();
        let moment = self.shared.machine.moment(&places);
        Ok(self.shared.namespace.update_loaded_contents(&mut |root, record, row| {
            self.shared.machine.settle(root, record, row, &moment, None);
        })?)
    }
}
