//! The thread that watches a cluster's storage nodes and, on the leader, maintains the in-sync set.
//!
//! At each tick, the leader finds out which stores are *usable*: they respond and accept writes. It
//! runs a fill for each usable store that is not in sync. Its [`Roster`], the leader's working copy
//! of the set, then proposes the next set, which the keeper commits to etcd and to the members.
//!
//! A store is identified by a UUID, which changes when it is wiped. Its backend id stays the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use cairnfs_backends::BackendSpec;
use cairnfs_backends::journal::vote::{InSyncSet, Stores};
use cairnfs_base::runtime::{Shutdown, Worker};
use cairnfs_base::types::BackendId;
use futures_util::future::try_join_all;
use uuid::Uuid;

use super::ballot::{with_deadline, writable_voter};
use super::fill::Fill;
use super::heartbeat::Heartbeat;
use super::liveness::silence;
use super::rules::{MIN_VOTERS, Roster, StoreObservations};
use crate::backend::registry::Registry;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::error::{ReplicationError, Result};
use crate::policy::Policy;
use crate::replicator::Replicator;

/// The tick of a leader whose volume has storage nodes.
const TICK: Duration = Duration::from_millis(50);
/// The tick of a follower, and of a volume without storage nodes.
const SLOW_TICK: Duration = Duration::from_millis(250);
/// The time for which a store stays out of the set after it has held up a write, or its fill has
/// failed.
const COOLDOWN: Duration = Duration::from_secs(10);

/// The thread that brings one store up to date. Dropping this cancels it.
struct RunningFill {
    id: BackendId,
    cancel: Shutdown,
    /// The thread, or `None` once it has been joined.
    thread: Option<JoinHandle<Result<()>>>,
}

impl RunningFill {
    /// Joins the thread if it has finished, and returns why the fill has failed, if it has.
    fn take_failure(&mut self) -> Option<String> {
        match self.thread.take_if(|thread| thread.is_finished())?.join() {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("the fill has panicked".to_owned()),
        }
    }
}

impl Drop for RunningFill {
    fn drop(&mut self) {
        self.cancel.trigger();
    }
}

/// Owns the heartbeat and fill threads of a session, and changes the in-sync set.
pub struct Keeper {
    replicator: Arc<Replicator>,
    checkpointer: Arc<Checkpointer>,
    registry: Arc<Registry>,
    shutdown: Shutdown,
    /// The heartbeat thread of each storage node.
    heartbeats: BTreeMap<BackendId, JoinHandle<()>>,
    /// The fills that are running or have succeeded, by store.
    fills: BTreeMap<Uuid, RunningFill>,
    /// The last store that has replaced a wiped one at each backend.
    replacements: BTreeMap<BackendId, Uuid>,
}

impl Keeper {
    /// Starts the thread, which ends on `shutdown`. The registry's `peers`, through which the
    /// keeper reaches etcd, must have been set.
    pub fn start(
        replicator: &Arc<Replicator>,
        checkpointer: &Arc<Checkpointer>,
        shutdown: Shutdown,
    ) -> std::io::Result<()> {
        let keeper = Self {
            replicator: Arc::clone(replicator),
            checkpointer: Arc::clone(checkpointer),
            registry: Arc::clone(replicator.registry()),
            shutdown,
            heartbeats: BTreeMap::new(),
            fills: BTreeMap::new(),
            replacements: BTreeMap::new(),
        };
        Worker::new("cairn-voters").run(move || keeper.run())
    }

    fn run(mut self) {
        let mut was_failing = false;
        loop {
            let result = self.tick();
            // Log only the first of consecutive failures.
            if let Err(error) = &result
                && !was_failing
            {
                tracing::warn!(%error, "cannot change the in-sync set; retrying");
            }
            was_failing = result.is_err();

            let needs_fast_tick = !self.heartbeats.is_empty() && !self.registry.is_passive();
            if self.shutdown.wait(if needs_fast_tick { TICK } else { SLOW_TICK }) {
                return;
            }
        }
    }

    /// Watches the storage nodes. On the leader, also runs the fills and commits the next in-sync
    /// set.
    fn tick(&mut self) -> Result<()> {
        let registry = Arc::clone(&self.registry);
        let voting = &registry.voting;
        let mut nodes = registry.specs();
        nodes.retain(BackendSpec::is_storage_node);
        self.start_heartbeats(&nodes)?;

        // Learn the set that etcd has, and tell the metadata which backends vote.
        voting.note_reported_set(registry.peers().and_then(|peers| peers.in_sync_set()).as_ref());
        let voters = voting.newest_set().unwrap_or_default().voters;
        self.replicator.shared.namespace.db.set_voters(voters.into_values().collect());

        // Only a leader has a roster, and it is fenced once another leader has replaced it.
        let Some(roster) = voting.roster() else { return Ok(()) };
        if registry.is_fenced() {
            return Ok(());
        }

        // Consider the stores that should vote, and those that do so now.
        nodes.retain(|spec| self.is_in_service(spec));
        let is_leaving = |id: &BackendId| nodes.iter().all(|spec| spec.id != *id);
        let mut wanted = self.candidates(&nodes, &roster);
        wanted.extend(roster.set.voters.clone());
        wanted.extend(roster.in_sync.clone());
        registry.backend_table().write().set_voters(wanted.values().cloned().collect());

        let mut observed = self.observe(&wanted, &roster);
        observed.leaving =
            wanted.iter().filter(|(_, id)| is_leaving(id)).map(|(store, _)| *store).collect();

        // Fill the usable stores that are not in sync yet.
        let mut to_fill = wanted;
        to_fill.retain(|store, _| !roster.in_sync.contains_key(store));
        voting.filling.lock().retain(|id, _| to_fill.values().any(|other| other == id));
        to_fill.retain(|store, _| observed.usable.contains(store));
        observed.filled = self.run_fills(&to_fill, &roster)?;

        // Stop waiting for joining stores whose fill was dropped, and commit the next set, if any.
        let proposal = voting.update_roster(|roster| {
            roster.joining.retain(|store, _| self.fills.contains_key(store));
            roster.propose(&observed)
        });
        let Some(set) = proposal.flatten() else { return Ok(()) };
        self.fills.retain(|store, _| !set.members.contains(store));
        self.commit(&set, &roster)
    }

    /// Starts a heartbeat thread for each storage node that has no running one.
    fn start_heartbeats(&mut self, nodes: &[BackendSpec]) -> Result<()> {
        self.heartbeats.retain(|_, thread| !thread.is_finished());
        for BackendSpec { id, .. } in nodes {
            if !self.heartbeats.contains_key(id) {
                let heartbeat = Heartbeat {
                    replicator: Arc::downgrade(&self.replicator),
                    clock: Arc::clone(&self.replicator.shared.clock),
                    volume: self.checkpointer.segment_id(0).volume,
                    id: id.clone(),
                };
                let shutdown = self.shutdown.clone();
                let thread =
                    Worker::new("cairn-heartbeat").spawn(move || heartbeat.run(&shutdown))?;
                self.heartbeats.insert(id.clone(), thread);
            }
        }

        Ok(())
    }

    /// Returns false if the user has made this backend read-only, is emptying or replacing it, or
    /// has declared that it holds only some of the files.
    fn is_in_service(&self, spec: &BackendSpec) -> bool {
        let table = self.registry.backend_table().read();
        let options = spec.options();
        table
            .get(&spec.id)
            .is_some_and(|member| !member.record.draining && !member.record.read_only)
            && !table.moves.is_retiring(&spec.id)
            && !options.read_only
            && options.complete != Some(false)
    }

    /// Returns the reachable stores that should vote: those that are meant to hold every file.
    fn candidates(&self, nodes: &[BackendSpec], roster: &Roster) -> Stores {
        let voters = &roster.set.voters;
        let is_first_set = voters.is_empty();
        if is_first_set && nodes.len() < MIN_VOTERS {
            return Stores::new();
        }

        // Before voting begins, every policy must send all of its files to a store. Afterwards,
        // only the checkpointer's policy is checked, and only storage nodes compete for the
        // replicas.
        let mut policies = if is_first_set { self.replicator.policies().all() } else { Vec::new() };
        policies.push(Arc::new(self.checkpointer.policy()));
        let competing_backends =
            if is_first_set { self.registry.specs().len() } else { nodes.len() };

        let mut candidates = Stores::new();
        for spec in nodes {
            let is_complete =
                spec.options().complete == Some(true) || voters.values().any(|id| *id == spec.id);
            let sends_every_file = |policy: &Arc<Policy>| {
                let uses_every_backend =
                    usize::from(policy.target) >= competing_backends && policy.tiers.is_empty();
                !policy.exclude.contains(&spec.id) && (is_complete || uses_every_backend)
            };

            if policies.iter().all(sends_every_file)
                && let Some(backend) = self.registry.get(&spec.id)
                && writable_voter(backend.as_ref()).is_some()
                && let Some(store) = backend.id()
            {
                candidates.insert(store, spec.id.clone());
            }
        }
        if is_first_set && candidates.len() < MIN_VOTERS { Stores::new() } else { candidates }
    }

    /// Finds the usable stores among `stores`. Also records in `voting.obstacle` whether too few
    /// members accept writes.
    fn observe(&self, stores: &Stores, roster: &Roster) -> StoreObservations {
        let voting = &self.registry.voting;
        let locations = self.registry.locations();
        // A backend's marker holds the id of the store that is there now. After a wipe, it differs.
        let markers = self.registry.markers();
        let accepts_writes = |(store, id): &(&Uuid, &BackendId)| {
            markers.get(id) == Some(store)
                && locations.get(id).is_some_and(|location| location.takes(0))
        };
        let writable_members = roster.in_sync.iter().filter(accepts_writes).count();
        *voting.obstacle.lock() = (writable_members < roster.set.majority()).then(|| {
            format!(
                "only {writable_members} of the {} voting stores can take writes and have all \
                 earlier ones, which is no majority",
                roster.set.voters.len()
            )
        });

        // A straggler is a store that has recently held up a write or failed a fill.
        let mut stragglers = voting.stragglers.lock();
        let now = voting.now();
        stragglers.retain(|_, since| now.duration_since(*since) < COOLDOWN);
        let is_responsive = |(store, id): &(&Uuid, &BackendId)| {
            !voting.liveness.is_silent(id) && !stragglers.contains_key(store)
        };

        // A fill can saturate a slow link, so that the store seems unresponsive. It stays usable
        // during the fill's first pass, in which no write waits for it.
        let is_in_first_fill_pass = |(store, _): &(&Uuid, &BackendId)| {
            self.fills.contains_key(store) && roster.awaited().all(|(other, _)| other != *store)
        };
        let usable = stores
            .iter()
            .filter(accepts_writes)
            .filter(|store| is_responsive(store) || is_in_first_fill_pass(store));
        StoreObservations {
            usable: usable.map(|(store, _)| *store).collect(),
            ..StoreObservations::default()
        }
    }

    /// Keeps a fill running for each of `wanted`. Returns those that have succeeded.
    fn run_fills(&mut self, wanted: &Stores, roster: &Roster) -> Result<Stores> {
        self.fills.retain(|store, _| wanted.contains_key(store));
        for (store, id) in wanted {
            // If the in-sync set still lists a wiped store at this backend, wait until it is
            // dropped. The fill would delete its replica records, which must stay until a majority
            // is in sync without it.
            if !self.fills.contains_key(store) && roster.in_sync.values().all(|other| other != id) {
                self.start_fill(*store, id, roster)?;
            }
        }

        let voting = &self.registry.voting;
        let mut failed = Vec::new();
        for (store, fill) in &mut self.fills {
            if let Some(error) = fill.take_failure() {
                tracing::warn!(
                    error,
                    backend = %fill.id,
                    "cannot bring a store up to date; retrying"
                );
                voting.filling.lock().insert(fill.id.clone(), Some(error));
                voting.stragglers.lock().insert(*store, voting.now());
                failed.push(*store);
            }
        }
        self.fills.retain(|store, _| !failed.contains(store));

        let filled = self.fills.iter().filter(|(_, fill)| fill.thread.is_none());
        Ok(filled.map(|(store, fill)| (*store, fill.id.clone())).collect())
    }

    /// Starts the thread that brings `store`, at the backend `id`, up to date.
    fn start_fill(&mut self, store: Uuid, id: &BackendId, roster: &Roster) -> Result<()> {
        let is_voter = roster.set.voters.contains_key(&store);
        let replaces_wiped_store = !is_voter && roster.set.voters.values().any(|other| other == id);

        // The records of a wiped store are dropped only by the first fill of its replacement.
        let mut has_stale_records = false;
        if replaces_wiped_store {
            has_stale_records = self.replacements.insert(id.clone(), store) != Some(store);
        }

        let cancel = Shutdown::default();
        let fill = Fill {
            replicator: Arc::clone(&self.replicator),
            checkpointer: Arc::clone(&self.checkpointer),
            store,
            id: id.clone(),
            is_voter,
            has_stale_records,
            cancel: cancel.clone(),
        };

        self.registry.voting.filling.lock().entry(id.clone()).or_default();
        let thread = Some(Worker::new("cairn-fill").spawn(move || fill.run())?);
        self.fills.insert(store, RunningFill { id: id.clone(), cancel, thread });
        Ok(())
    }

    /// Writes a proposed set to etcd and then to all of its members.
    fn commit(&self, set: &InSyncSet, before: &Roster) -> Result<()> {
        let registry = &self.registry;
        registry.peers().ok_or(ReplicationError::ShuttingDown)?.commit_in_sync_set(set)?;
        let members = || set.voters.iter().filter(|(store, _)| set.members.contains(store));
        let write_set = async |(store, id): (&Uuid, &BackendId)| {
            let backend = registry.get(id).filter(|backend| backend.id() == Some(*store));
            let voter = backend.as_deref().and_then(writable_voter).ok_or_else(silence)?;
            with_deadline(voter.advance(Some(set))).await
        };

        self.replicator.shared.calls.wait(try_join_all(members().map(write_set)))?;
        registry.voting.note_reported_set(Some(set));
        registry.voting.update_roster(Roster::commit);

        for (_, id) in before.in_sync.iter().filter(|(store, _)| !set.members.contains(store)) {
            // Report a dropped store that has stopped responding as failed. This ends the calls to
            // it, and the waits of writes whose policy counts on it.
            if registry.voting.liveness.is_silent(id) {
                registry.failed(id, &silence());
            }
        }

        self.replicator.shared.waiters.notify_all();
        let names: BTreeSet<_> = members().map(|(_, id)| id.as_str()).collect();
        tracing::info!(members = ?names, voters = set.voters.len(), "the in-sync set has changed");
        Ok(())
    }
}
