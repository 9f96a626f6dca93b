//! The volume's open backends, with the wrappers around each one.
//!
//! The [`Registry`] connects real backends to the [`BackendTable`], which performs no I/O. Callers
//! take a handle from it, and report the result of each call back. A backend that the table marks
//! as down has its calls in flight cancelled, and [`Registry::get`] withholds it until it returns.
//!
//! The registry also knows whether this session may write to backends. A *passive* session only
//! reads, and a follower's session is passive.
//!
//! Two URLs that lead to one marker are *aliases*.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairnfs_backends::journal::vote::Term;
use cairnfs_backends::{
    Backend, BackendError, BackendSpec, Condition, ErrorKind, Micros, Notice, PlaceSettings, Usage,
    open_in,
};
use cairnfs_base::runtime::{Activity, Cancel, Clock};
use cairnfs_base::types::BackendId;
use cairnfs_metadata::BackendRecord;
use parking_lot::{Mutex, MutexGuard, RwLock};
use uuid::Uuid;

use super::ejection::Ejection;
use super::entry::{Entry, classify_open_error};
use super::maintenance_failures::MaintenanceFailures;
use super::read_source::{ReadCandidate, ReadSource, in_read_order};
use super::status::{BackendState, BackendStatus};
use super::write_gate::GateState;
use crate::fetch::replica_locations::ReplicaLocations;
use crate::follow::peers::Peers;
use crate::gc::tracker::Tracker;
use crate::machine::{
    BackendAccess, BackendTable, DomainSet, Locations, Member, MonthlyUsage, ReadFault, Waiter,
};
use crate::ownership::Ownership;
use crate::policy::Policy;
use crate::voting::state::Voting;

/// The state of a change whose acknowledgement is waiting for replicas.
#[derive(Clone, Copy)]
pub struct WaitProgress {
    /// Whether at least one backend has the change.
    pub is_on_backend: bool,
    /// Whether the wait has reached its deadline or has been cut short.
    pub is_late: bool,
}

/// The volume's open backends, and the [`BackendTable`] that tracks their health. The local store
/// is not included.
///
/// Reads are cheap. `backend add|remove` changes the registry while the volume is mounted. Lock
/// order: `entries`, then `backend_table`.
pub struct Registry {
    backend_table: Arc<RwLock<BackendTable>>,
    entries: RwLock<BTreeMap<BackendId, Entry>>,
    clock: Arc<dyn Clock>,
    ownership: RwLock<Option<Arc<Ownership>>>,
    /// Whether this session may write to backends.
    gate: Arc<GateState>,
    /// See [`Registry::arrange`].
    membership_lock: Mutex<()>,
    activity: Activity,
    is_following: AtomicBool,
    is_passive: AtomicBool,
    peers: OnceLock<Arc<dyn Peers>>,
    /// The state of a cluster's *voting stores*, which are the nodes' own disks.
    pub voting: Voting,
    pub(crate) maintenance_failures: MaintenanceFailures,
}

/// A backend that is due for a probe.
pub(crate) struct ProbeTarget {
    pub spec: BackendSpec,
    /// The backend's handle, or `None` if the probe has to open it.
    pub backend: Option<Arc<dyn Backend>>,
}

/// The kind of call that has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FailedCall {
    /// A read that was to verify a replica, and was not merely throttled.
    Verification,
    Other,
}

/// Rejects a backend whose marker has changed to that of another backend of the volume.
fn refuse_alias(
    entries: &BTreeMap<BackendId, Entry>,
    id: &BackendId,
    backend: &dyn Backend,
) -> Result<(), BackendError> {
    let Some(marker) = backend.id() else { return Ok(()) };
    let is_new_marker = entries.get(id).is_some_and(|entry| entry.marker != Some(marker));
    if !is_new_marker {
        return Ok(());
    }

    match entries.iter().find(|(_, other)| other.marker == Some(marker)) {
        Some((other, _)) => Err(alias_error(other)),
        None => Ok(()),
    }
}

/// Returns the error for a backend that is an alias of `other`.
pub fn alias_error(other: &BackendId) -> BackendError {
    let text = format!(
        "its URL points to backend \"{other}\" (same marker id); check the path and what is mounted there"
    );
    BackendError::new(ErrorKind::Unavailable, text)
}

impl Registry {
    /// Creates an empty registry. `local_domain` is the failure domain of the local store. Replicas
    /// on a backend stop counting once it has been unreachable for `grace`.
    #[must_use]
    pub fn new(local_domain: String, grace: Duration, clock: Arc<dyn Clock>) -> Self {
        let backend_table = Arc::new(RwLock::new(BackendTable::new(local_domain, grace)));
        Self {
            backend_table,
            entries: RwLock::default(),
            maintenance_failures: MaintenanceFailures::default(),
            voting: Voting::new(Arc::clone(&clock)),
            clock,
            ownership: RwLock::default(),
            gate: Arc::default(),
            membership_lock: Mutex::default(),
            activity: Activity::default(),
            is_following: AtomicBool::new(false),
            is_passive: AtomicBool::new(false),
            peers: OnceLock::new(),
        }
    }

    /// Makes this the session of a follower, which originates no change to backends or metadata.
    pub fn set_following(&self) {
        self.set_passive();
        self.is_following.store(true, Ordering::Release);
    }

    /// Makes this a session that does not compare its history with the backends'. Another node is
    /// expected to write to them, which is no reason to distrust their replicas.
    pub fn set_passive(&self) {
        self.forbid_writes();
        self.is_passive.store(true, Ordering::Release);
    }

    pub fn is_passive(&self) -> bool {
        self.is_passive.load(Ordering::Acquire)
    }

    pub fn is_following(&self) -> bool {
        self.is_following.load(Ordering::Acquire)
    }

    /// Returns the cell for this leader's election term. Set it before adding backends.
    pub fn term(&self) -> &OnceLock<Term> {
        &self.gate.term
    }

    pub fn set_peers(&self, peers: Arc<dyn Peers>) {
        self.peers.get_or_init(|| peers);
    }

    /// Returns the other nodes, if the volume is mounted in a cluster.
    pub fn peers(&self) -> Option<&Arc<dyn Peers>> {
        self.peers.get()
    }

    /// Returns the [`Waiter`] that decides whether an acknowledgement keeps waiting for replicas.
    /// In a cluster, a change that no backend has is *stranded*, and is never acknowledged.
    pub fn waiter(&self, policy: &Policy, progress: WaitProgress) -> Waiter {
        let WaitProgress { is_on_backend, is_late } = progress;
        let would_be_stranded = !is_on_backend && self.peers().is_some();
        Waiter { on_degraded: policy.on_degraded, is_late, would_be_stranded }
    }

    /// Returns the backends that are open and not down.
    pub fn reachable(&self) -> Vec<(BackendId, Arc<dyn Backend>)> {
        let open = |spec: BackendSpec| self.get(&spec.id).map(|backend| (spec.id, backend));
        self.specs().into_iter().filter_map(open).collect()
    }

    /// Returns the volume's activity tracker. Backend reads and state changes count as activity.
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    pub(crate) fn set_ownership(&self, ownership: Arc<Ownership>) {
        *self.ownership.write() = Some(ownership);
    }

    /// Returns the session's ownership state, or `None` until the checkpointer has started.
    pub(crate) fn ownership(&self) -> Option<Arc<Ownership>> {
        self.ownership.read().clone()
    }

    /// Returns whether this session writes to backends, only reads them, or is fenced.
    pub fn access(&self) -> BackendAccess {
        self.backend_table.read().access()
    }

    /// Makes this a session that never writes to a backend. Call it before adding backends.
    pub fn forbid_writes(&self) {
        self.gate.read_only.get_or_init(|| ());
        self.backend_table.write().set_access(BackendAccess::Read);
    }

    /// Ends the session's writes, and stops counting copies on backends. Returns false if it was
    /// already fenced.
    pub fn fence(&self, reason: String) -> bool {
        let is_first = self.gate.fenced.set(reason).is_ok();
        if is_first {
            // A cluster's next leader continues this history, and keeps its replicas.
            let access =
                if self.peers().is_some() { BackendAccess::Read } else { BackendAccess::Fenced };
            self.backend_table.write().set_access(access);
            self.activity.note();
        }
        is_first
    }

    pub fn is_fenced(&self) -> bool {
        self.gate.fenced.get().is_some()
    }

    pub fn fence_reason(&self) -> Option<String> {
        self.gate.fenced.get().cloned()
    }

    /// Returns the reason why this session may not write to its backends, if any.
    pub fn write_refusal(&self) -> Option<String> {
        self.gate.refusal()
    }

    /// Fails in a fenced session, which must acknowledge nothing.
    pub fn refuse_if_fenced(&self) -> Result<(), BackendError> {
        match self.gate.refusal() {
            Some(refusal) if self.is_fenced() => {
                Err(BackendError::new(ErrorKind::ReadOnly, refusal))
            }
            _ => Ok(()),
        }
    }

    /// Marks a backend's replicas as suspect. Returns its record for the caller to persist.
    pub fn distrust(&self, id: &BackendId) -> Option<BackendRecord> {
        let mut entries = self.entries.write();
        entries.get_mut(id)?.renew_paced(&self.backend_table);
        let mut backend_table = self.backend_table.write();
        backend_table.distrust(id, self.clock.now());
        backend_table.get(id).map(|member| member.record.clone())
    }

    /// Remembers the marker id of a backend that is not open, so that no alias can replace it.
    pub(crate) fn expect_marker(&self, id: &BackendId, marker: Option<Uuid>) {
        if let Some(entry) = self.entries.write().get_mut(id) {
            entry.marker = entry.marker.or(marker);
        }
    }

    /// Returns the marker id of each backend that has one.
    pub fn markers(&self) -> BTreeMap<BackendId, Uuid> {
        let entries = self.entries.read();
        entries.iter().filter_map(|(id, entry)| Some((id.clone(), entry.marker?))).collect()
    }

    /// Checks that a reopened backend is not an alias, and classifies a failure to open it.
    pub fn admit(
        &self,
        id: &BackendId,
        opened: Result<Arc<dyn Backend>, BackendError>,
    ) -> Result<Arc<dyn Backend>, BackendError> {
        if self.ejection(id).is_some() {
            return Err(Ejection::error());
        }
        let backend = opened.map_err(|error| classify_open_error(&error))?;
        refuse_alias(&self.entries.read(), id, backend.as_ref())?;
        Ok(backend)
    }

    /// Returns the backend table, which tracks health.
    pub fn backend_table(&self) -> &Arc<RwLock<BackendTable>> {
        &self.backend_table
    }

    /// Returns whether the local store is a cache, whose data does not count as a replica.
    #[must_use]
    pub fn is_local_cache(&self) -> bool {
        self.backend_table.read().is_local_cache()
    }

    /// Adds a backend. If `backend` is an error, the backend starts as unavailable and probes
    /// reopen it. `record` is its state from an earlier session.
    pub fn add(
        &self,
        spec: BackendSpec,
        record: BackendRecord,
        backend: Result<Arc<dyn Backend>, BackendError>,
    ) {
        let id = spec.id.clone();
        let now = self.clock.now();
        let mut entry = Entry::new(spec.clone(), record.read_only, Arc::clone(&self.gate));
        let mut entries = self.entries.write();
        let mut backend_table = self.backend_table.write();
        backend_table.add(id.clone(), spec.url.clone(), spec.settings(), record, now);
        entry.install(backend, &self.backend_table, &mut backend_table, now);
        entries.insert(id, entry);
        self.activity.note();
    }

    /// Serializes changes to the backend configuration, both here and in the volume's settings.
    /// Concurrent changes would otherwise overwrite each other.
    pub fn arrange(&self) -> MutexGuard<'_, ()> {
        self.membership_lock.lock()
    }

    /// Replaces a backend's URL. `backend` is the result of opening the new URL. The backend's
    /// health and replica records are kept.
    pub fn change(&self, spec: BackendSpec, backend: Result<Arc<dyn Backend>, BackendError>) {
        let now = self.clock.now();
        let backend = self.admit(&spec.id, backend);
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(&spec.id) else { return };
        let mut backend_table = self.backend_table.write();
        backend_table.set_settings(&spec.id, spec.url.clone(), spec.settings());
        entry.set_spec(spec, &backend_table);
        self.activity.note();
        entry.install(backend, &self.backend_table, &mut backend_table, now);
    }

    /// Replaces a backend's handle, and keeps its URL. Without a new handle, a probe opens one.
    pub fn replace_handle(&self, id: &BackendId, backend: Result<Arc<dyn Backend>, BackendError>) {
        let backend = self.admit(id, backend);
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return };
        entry.backend = None;
        entry.paced = None;

        self.activity.note();
        let mut backend_table = self.backend_table.write();
        entry.install(backend, &self.backend_table, &mut backend_table, self.clock.now());
    }

    /// Applies each backend's upload limit for this time of day. Returns whether one has changed.
    pub(crate) fn follow_timetables(&self) -> bool {
        let mut has_changed = false;
        for spec in self.specs() {
            let limit = spec.timetable().now().upload;
            has_changed |= self.backend_table.write().set_bandwidth(&spec.id, limit);
        }
        has_changed
    }

    /// Returns whether the volume has a backend named `id`.
    pub fn contains(&self, id: &BackendId) -> bool {
        self.entries.read().contains_key(id)
    }

    /// Returns a snapshot of all *locations*: the backends and the local store.
    pub fn locations(&self) -> Arc<Locations> {
        self.backend_table.read().locations()
    }

    /// Returns the backends that are open and not down, in read order for a block of `bytes` bytes.
    /// See `machine::order`.
    pub fn sources(
        &self,
        bytes: u64,
        replicas: &ReplicaLocations,
        by_cost: bool,
    ) -> Vec<ReadSource> {
        let now = self.clock.now();
        let entries = self.entries.read();
        let backend_table = self.backend_table.read();
        let mut candidates = Vec::new();
        for (id, entry) in entries.iter() {
            let Some(member) = backend_table.get(id) else { continue };
            let holds = replicas.state_at(id);
            candidates.extend(ReadCandidate::new(id, entry, member, holds, bytes, now));
        }
        drop(entries);
        drop(backend_table);

        in_read_order(candidates, bytes, by_cost)
    }

    /// Records the size and latency of a successful, verified read.
    pub fn note_read(&self, id: &BackendId, bytes: u64, latency: Duration) {
        self.activity.note();
        let now = self.clock.now();
        if let Some(health) = self.backend_table.write().health_mut(id) {
            health.record_read(bytes, latency, now);
            health.read_bytes = health.read_bytes.saturating_add(bytes);
        }
    }

    /// Records the verified bytes of a bulk download, without affecting the latency estimate.
    pub(crate) fn count_read(&self, id: &BackendId, bytes: u64) {
        if let Some(health) = self.backend_table.write().health_mut(id) {
            health.read_bytes = health.read_bytes.saturating_add(bytes);
        }
    }

    /// Records the latency of a successful probe.
    pub(crate) fn note_probe(&self, id: &BackendId, latency: Duration) {
        if let Some(health) = self.backend_table.write().health_mut(id) {
            health.probed(latency);
        }
    }

    /// Records a read that was still pending after `waited`, when another backend had served it.
    pub(crate) fn note_slow_read(&self, id: &BackendId, bytes: u64, waited: Duration) {
        let now = self.clock.now();
        if let Some(health) = self.backend_table.write().health_mut(id) {
            health.speed.late(bytes, waited, now);
        }
    }

    /// Records that a backend returned corrupt data or lacked an expected block.
    pub(crate) fn note_read_fault(&self, id: &BackendId, fault: ReadFault) {
        self.activity.note();
        let now = self.clock.now();
        if let Some(health) = self.backend_table.write().health_mut(id) {
            health.doubt.add(fault, now);
        }
    }

    /// Removes a backend and cancels its calls. Returns false if it is unknown.
    pub fn remove(&self, id: &BackendId) -> bool {
        self.maintenance_failures.forget(id);
        let removed = self.entries.write().remove(id);
        self.backend_table.write().remove(id);
        self.activity.note();

        let Some(entry) = removed else { return false };
        entry.down.cancel();
        true
    }

    pub fn state(&self, id: &BackendId) -> Option<BackendState> {
        self.backend_table.read().get(id).map(|member| member.health.state)
    }

    /// Returns the backend if it is open and not down.
    pub fn get(&self, id: &BackendId) -> Option<Arc<dyn Backend>> {
        self.get_with_cancel(id).map(|(backend, _)| backend)
    }

    /// Returns the notices of the backends that have been opened.
    pub fn notices(&self) -> Vec<(BackendId, Notice)> {
        let mut collected = self.maintenance_failures.notices();
        for (id, entry) in self.entries.read().iter() {
            let notices = entry.backend.as_ref().map(|backend| backend.notices());
            let notices = entry.spec.unaccepted(notices.unwrap_or_default());
            collected.extend(notices.into_iter().map(|notice| (id.clone(), notice)));
        }
        collected
    }

    /// Like [`Registry::get`], with a token that is cancelled when the backend goes down.
    pub(crate) fn get_with_cancel(&self, id: &BackendId) -> Option<(Arc<dyn Backend>, Cancel)> {
        let entries = self.entries.read();
        let entry = entries.get(id)?;
        if self.state(id)? == BackendState::Down {
            return None;
        }
        Some((entry.backend.clone()?, entry.down.clone()))
    }

    /// Like [`Registry::get`], with the rate limit for uploads of file data applied.
    pub(crate) fn paced(&self, id: &BackendId) -> Option<Arc<dyn Backend>> {
        self.get(id)?;
        self.entries.read().get(id)?.paced.clone()
    }

    /// Like [`Self::paced`], for a backend that has an upload limit at any time.
    pub(crate) fn paced_if_limited(&self, id: &BackendId) -> Option<Arc<dyn Backend>> {
        self.entries.read().get(id).filter(|entry| entry.upload_limit.is_set())?.paced.clone()
    }

    /// Returns the file data uploaded since the start, including parts of unfinished files.
    pub fn uploaded_bytes(&self) -> u64 {
        let uploaded = |entry: &Entry| entry.upload_limit.uploaded.load(Ordering::Relaxed);
        self.entries.read().values().map(uploaded).sum()
    }

    /// Like [`Self::uploaded_bytes`], for one backend.
    pub(crate) fn bytes_uploaded_to(&self, id: &BackendId) -> u64 {
        let entries = self.entries.read();
        entries.get(id).map_or(0, |entry| entry.upload_limit.uploaded.load(Ordering::Relaxed))
    }

    /// Returns the bytes that a backend with packs stores, garbage included, or else `estimate`. It
    /// also works for a backend that is down.
    pub fn stored_bytes(&self, id: &BackendId, estimate: u64) -> u64 {
        let backend = self.entries.read().get(id).and_then(|entry| entry.backend.clone());
        let layout = backend.as_deref().and_then(Backend::pack_layout);
        layout.map_or(estimate, |layout| layout.stored_bytes(estimate))
    }

    /// Returns the tracker that coordinates the backend's uploads with garbage collection.
    pub(crate) fn tracker(&self, id: &BackendId) -> Option<Arc<Tracker>> {
        Some(Arc::clone(&self.entries.read().get(id)?.tracker))
    }

    /// Adds the requests and egress since the last call to the current month's usage.
    pub fn settle_spending(&self) {
        let now = self.clock.now();
        let entries = self.entries.read();
        let metered: Vec<_> =
            entries.iter().map(|(id, entry)| (id.clone(), entry.meter.take())).collect();
        self.backend_table.write().spend(&metered, now);
    }

    /// Returns the projected cost of the current month at the present rate of use.
    #[must_use]
    pub fn cost_forecast(&self) -> Micros {
        self.backend_table.read().forecast(self.clock.now())
    }

    /// Restores the monthly usage that an earlier session saved.
    pub fn resume_spending(&self, spent: &BTreeMap<BackendId, MonthlyUsage>) {
        self.backend_table.write().resume_spent(spent, self.clock.now());
    }

    /// Returns the spec of every backend.
    pub fn specs(&self) -> Vec<BackendSpec> {
        self.entries.read().values().map(|entry| entry.spec.clone()).collect()
    }

    /// Returns true if there is no backend besides the local store.
    pub fn is_empty(&self) -> bool {
        self.entries.read().is_empty()
    }

    /// Returns the cached status of every backend, without contacting any.
    pub fn statuses(&self) -> Vec<BackendStatus> {
        self.backend_table.read().statuses()
    }

    /// Returns the settings of every backend.
    pub fn settings(&self) -> Vec<(BackendId, PlaceSettings)> {
        let backend_table = self.backend_table.read();
        backend_table.members().map(|(id, member)| (id.clone(), member.settings.clone())).collect()
    }

    /// Returns the failure domain of a location.
    pub fn domain_of(&self, id: &BackendId) -> Option<String> {
        self.backend_table.read().domain_of(id).map(str::to_owned)
    }

    /// Returns the number of distinct failure domains that accept writes, including the local store
    /// if it counts as a replica.
    pub fn writable_domain_count(&self) -> usize {
        self.locations().reachable(&DomainSet::default(), 0, &Policy::default())
    }

    /// Like [`Self::writable_domain_count`], without the slow backends whose writes wait for a
    /// blockchain.
    pub(crate) fn prompt_domain_count(&self) -> usize {
        let entries = self.entries.read();
        let slow = entries.iter().filter(|(_, entry)| entry.confirms_slowly);
        let policy =
            Policy { exclude: slow.map(|(id, _)| id.clone()).collect(), ..Policy::default() };
        drop(entries);
        self.locations().reachable(&DomainSet::default(), 0, &policy)
    }

    /// Returns the backends to open or probe: every one if `all`, or else those that are not up.
    pub(crate) fn backends_to_probe(&self, all: bool) -> Vec<ProbeTarget> {
        let entries = self.entries.read();
        let backend_table = self.backend_table.read();
        let is_up = |member: &Member| member.health.state == BackendState::Up;
        entries
            .iter()
            .filter(|(id, _)| all || backend_table.get(id).is_some_and(|member| !is_up(member)))
            .map(|(_, entry)| ProbeTarget {
                spec: entry.effective_spec(),
                backend: entry.backend.clone(),
            })
            .collect()
    }

    /// Records a successful probe or write. `opened` is the new handle, if the backend was
    /// reopened. Returns true if this put the backend back in service.
    pub(crate) fn succeeded(&self, id: &BackendId, opened: Option<Arc<dyn Backend>>) -> bool {
        let now = self.clock.now();
        let mut entries = self.entries.write();
        let entry = entries.get_mut(id).filter(|entry| entry.ejection.is_none());
        let Some(entry) = entry else { return false };
        let mut backend_table = self.backend_table.write();
        let previous_state = backend_table.get(id).map(|member| member.health.state);
        let has_returned = if let Some(backend) = opened {
            let facts = entry.facts(backend.as_ref());
            entry.opened(backend, &self.backend_table);
            backend_table.opened(id, facts, now)
        } else {
            // The backend's writability may have changed.
            if let Some(backend) = &entry.backend {
                backend_table.set_facts(id, entry.facts(backend.as_ref()));
            }
            backend_table.reached(id, now)
        };

        let new_state = backend_table.get(id).map(|member| member.health.state);
        if new_state != previous_state {
            self.activity.note();
        }

        if new_state != Some(BackendState::Down) && entry.down.is_cancelled() {
            entry.down = Cancel::default();
        }

        if has_returned {
            tracing::info!(backend = %id, "backend is back");
        }
        has_returned
    }

    /// Installs a backend reopened at the user's request and clears its failure history. Its
    /// replicas count again once they have been verified.
    pub(crate) fn recovered(&self, id: &BackendId, opened: Arc<dyn Backend>) -> bool {
        let now = self.clock.now();
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return false };
        let facts = entry.facts(opened.as_ref());
        entry.opened(opened, &self.backend_table);
        entry.down = Cancel::default();
        self.backend_table.write().recovered(id, facts, now)
    }

    /// Sets or clears the user's read-only flag. Returns false if the backend is unknown.
    pub fn set_read_only(&self, id: &BackendId, read_only: bool) -> bool {
        let entries = self.entries.write();
        let Some(entry) = entries.get(id) else { return false };
        entry.set_read_only(read_only);
        let mut backend_table = self.backend_table.write();
        if let Some(backend) = &entry.backend {
            backend_table.set_facts(id, entry.facts(backend.as_ref()));
        }
        backend_table.set_read_only(id, read_only, self.clock.now())
    }

    /// Returns the spec to open a backend with, made read-only if writes are forbidden.
    pub fn spec_of(&self, id: &BackendId) -> Option<BackendSpec> {
        let entries = self.entries.read();
        entries.get(id).map(Entry::effective_spec)
    }

    /// Reports a failed call to the circuit breaker. Errors that say nothing about the backend's
    /// health, such as a missing block or an invalid request, are ignored.
    pub fn failed(&self, id: &BackendId, error: &BackendError) {
        self.record_failure(id, error, FailedCall::Other);
    }

    /// Like [`Registry::failed`], for an attempt to open the backend.
    pub(crate) fn failed_to_open(&self, id: &BackendId, error: &BackendError) {
        if !Condition::Unplugged.is_cause_of(error) {
            let is_absent = false;
            self.backend_table.write().set_absent(id, is_absent, self.clock.now());
        }
        self.failed(id, error);
    }

    /// Takes a backend out of service until [`Self::end_ejection`]. If it was open, `last_use` gets
    /// its handle before that stops working.
    pub fn eject(
        &self,
        id: &BackendId,
        ejection: Ejection,
        last_use: impl FnOnce(&Arc<dyn Backend>),
    ) {
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return };
        let backend = entry.backend.clone();
        let revoked = entry.revoked.clone();
        entry.ejection = Some(Arc::new(ejection));
        let table = &self.backend_table;
        entry.install(Err(Ejection::error()), table, &mut table.write(), self.clock.now());
        drop(entries);

        self.activity.note();
        if let Some(backend) = backend {
            last_use(&backend);
        }
        revoked.cancel();
    }

    pub fn ejection(&self, id: &BackendId) -> Option<Arc<Ejection>> {
        self.entries.read().get(id)?.ejection.clone()
    }

    /// Opens a backend again, unless its disk is ejected and still plugged in. Blocks.
    pub fn open(
        &self,
        spec: &BackendSpec,
        cache_dir: Option<&Path>,
    ) -> Result<Arc<dyn Backend>, BackendError> {
        match self.ejection(&spec.id) {
            Some(ejection) if ejection.has_left() => self.end_ejection(&spec.id),
            Some(_) => return Err(Ejection::error()),
            None => {}
        }
        let create = false;
        open_in(spec, create, cache_dir)
    }

    pub fn end_ejection(&self, id: &BackendId) {
        if let Some(entry) = self.entries.write().get_mut(id) {
            entry.ejection = None;
        }
    }

    /// Returns how long a removable disk has been unplugged or ejected. Returns `None` once it is
    /// *overdue*: absent for longer than it is allowed to be.
    pub fn unplugged_for(&self, id: &BackendId) -> Option<Duration> {
        self.backend_table.read().get(id)?.unplugged_for(self.clock.now())
    }

    /// Returns whether a backend is an unplugged removable disk that is not overdue.
    pub fn is_unplugged(&self, id: &BackendId) -> bool {
        self.unplugged_for(id).is_some()
    }

    /// Returns whether a removable disk is unplugged, and no other backend delays replication.
    pub fn awaits_only_disks(&self) -> bool {
        let locations = self.locations();
        let (unplugged, others): (Vec<_>, Vec<_>) =
            locations.all.iter().partition(|location| self.is_unplugged(&location.id));
        let is_meant_read_only = |id| self.spec_of(id).is_some_and(|spec| spec.is_read_only());
        !unplugged.is_empty()
            && others.iter().all(|location| {
                (location.state == BackendState::Up && location.takes(0))
                    || (location.readable && is_meant_read_only(&location.id))
            })
    }

    /// Like [`Registry::failed`], for a call that was verifying a replica.
    pub fn verification_failed(&self, id: &BackendId, error: &BackendError) {
        let is_throttled = error.kind == ErrorKind::Throttled;
        let call = if is_throttled { FailedCall::Other } else { FailedCall::Verification };
        self.record_failure(id, error, call);
    }

    /// Records a failed call, and cancels the backend's other calls if it is now down.
    fn record_failure(&self, id: &BackendId, error: &BackendError, call: FailedCall) {
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return };
        let previous_state = self.state(id);
        let now = self.clock.now();
        {
            let mut backend_table = self.backend_table.write();
            let is_absent = Condition::Unplugged.is_cause_of(error);
            // If the disk is known to be absent, another error is from a call that began earlier.
            if !is_absent && backend_table.get(id).is_some_and(Member::is_absent) {
                return;
            }

            backend_table.failed(id, error, now);
            if is_absent {
                entry.note_open_failure(error, &mut backend_table, now);
            }

            if call == FailedCall::Verification {
                backend_table.unread(id, now);
            }
        }

        let new_state = self.state(id);
        if new_state == Some(BackendState::Down) {
            entry.down.cancel();
        } else if entry.down.is_cancelled() {
            entry.down = Cancel::default();
        }

        if new_state != previous_state {
            self.activity.note();
            tracing::warn!(backend = %id, state = ?new_state, error = %error, "backend changed state");
        }
    }

    /// Records a backend's space usage. If free space has grown significantly, work that was
    /// blocked on space becomes due again.
    pub(crate) fn set_usage(&self, id: &BackendId, usage: Usage) {
        self.backend_table.write().set_usage(id, usage);
    }
}

#[cfg(test)]
mod tests;
