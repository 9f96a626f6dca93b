//! The volume's open backends, with the wrappers around each one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::status::{BackendState, BackendStatus};
use super::write_gate::{GateState, WriteGate};
use crate::backends::wrap::{Meter, ReadOnly, Spending, Wrapped};
use crate::backends::{
    Backend, BackendError, BackendSpec, ErrorKind, Micros, PlaceSettings, Usage,
};
use crate::metadata::BackendRecord;
use crate::replication::fetch::replica_locations::Whereabouts;
use crate::replication::gc::tracker::Tracker;
use crate::replication::machine::{
    BackendAccess, Facts, Fleet, Holds, Misled, Places, Source, Spent, order,
};
use crate::replication::ownership::Ownership;
use crate::replication::policy::Policy;
use crate::replication::send::throttle::Throttle;
use crate::runtime::{Activity, Cancel, Clock};
use crate::types::{BackendId, Timestamp};

struct Entry {
    spec: BackendSpec,
    /// With its switch and its tracker around it.
    backend: Option<Arc<dyn Backend>>,
    /// The same, as fast as contents may be sent there.
    paced: Option<Arc<dyn Backend>>,
    tracker: Arc<Tracker>,
    /// What it may ask money for.
    meter: Arc<Meter>,
    /// Set when it goes down; calls that begin later have another.
    down: Cancel,
    /// The user lets nothing be written there.
    closed: Arc<AtomicBool>,
    /// Reads under way.
    busy: Arc<AtomicU32>,
    /// Turns of reads that nobody waits for: half of the calls that it takes
    /// (`wrap::standard`), so that others have theirs at once.
    prefetch_permits: Arc<Semaphore>,
    gate: Arc<GateState>,
    /// The id in its marker, when it was last open.
    marker: Option<Uuid>,
}

/// A backend that is asked for a block.
#[derive(Clone)]
pub(crate) struct ReadSource {
    pub id: BackendId,
    pub backend: Arc<dyn Backend>,
    /// After this long without an answer the next one is asked, too, if it may be.
    pub hedge_after: Duration,
    /// After this long it is asked in any case.
    pub patience: Duration,
    /// The content is said to have a good copy there.
    pub should_have: bool,
    /// Turns of reads that nobody waits for.
    pub prefetch_permits: Arc<Semaphore>,
    busy: Arc<AtomicU32>,
}

/// A read that is under way.
pub(crate) struct ReadGuard(Arc<AtomicU32>);

impl ReadSource {
    /// A read begins there.
    pub fn enter(&self) -> ReadGuard {
        self.busy.fetch_add(1, Ordering::Relaxed);
        ReadGuard(Arc::clone(&self.busy))
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Entry {
    /// How it is opened now.
    fn spec_now(&self) -> BackendSpec {
        let closed = self.closed.load(Ordering::Acquire) || self.gate.refusal().is_some();
        if closed { self.spec.read_only() } else { self.spec.clone() }
    }

    fn facts(&self, backend: &dyn Backend) -> Facts {
        let capabilities = backend.capabilities();
        // A session without ownership opens all backends read-only, which says nothing about them.
        let forced = self.gate.refusal().is_some() && !self.spec.is_read_only();
        Facts {
            kind: backend.kind().to_owned(),
            domain: capabilities.failure_domain,
            durable: capabilities.durable,
            read_only: capabilities.read_only && !forced,
        }
    }

    /// Uses the place as it was opened, or notes why it is not. `fleet`, and what is locked of it.
    fn take(
        &mut self,
        backend: Result<Arc<dyn Backend>, BackendError>,
        (fleet, locked): (&Arc<RwLock<Fleet>>, &mut Fleet),
        now: Timestamp,
    ) {
        match backend {
            Ok(backend) => {
                locked.opened(&self.spec.id, self.facts(backend.as_ref()), now);
                self.opened(backend, fleet);
                // It is back: calls that begin now do not end at once.
                if self.down.is_cancelled() {
                    self.down = Cancel::default();
                }
            }
            Err(error) => {
                locked.failed(&self.spec.id, &unreachable(&error), now);
            }
        }
    }

    fn opened(&mut self, backend: Arc<dyn Backend>, fleet: &Arc<RwLock<Fleet>>) {
        let closed = Arc::clone(&self.closed);
        self.prefetch_permits =
            Arc::new(Semaphore::new(backend.capabilities().parallel_puts.max(1)));
        let metered = Arc::new(Wrapped::new(backend, Spending::new(Arc::clone(&self.meter))));
        let switched = Arc::new(Wrapped::new(metered, ReadOnly::new(closed)));
        let gated = Arc::new(Wrapped::new(switched, WriteGate(Arc::clone(&self.gate))));
        self.marker = gated.id();
        self.backend = Some(self.tracker.wrap(gated));
        self.renew_paced(fleet);
    }

    /// Senders cache which subtrees a backend has per handle, so a new handle clears that cache.
    fn renew_paced(&mut self, fleet: &Arc<RwLock<Fleet>>) {
        self.paced = self.backend.as_ref().map(|backend| {
            let pace = Throttle::new(&self.spec, backend.as_ref(), Arc::clone(fleet));
            Arc::new(Wrapped::new(Arc::clone(backend), pace)) as Arc<dyn Backend>
        });
    }
}

/// The volume's backends, opened, with the [`Fleet`] that knows their health. The
/// local store is not in it. Cheap to read; changed by `backend add|remove` while
/// mounted. Lock order: `entries`, then `fleet`.
pub struct Registry {
    fleet: Arc<RwLock<Fleet>>,
    entries: RwLock<BTreeMap<BackendId, Entry>>,
    clock: Arc<dyn Clock>,
    ownership: RwLock<Option<Arc<Ownership>>>,
    gate: Arc<GateState>,
    arranging: Mutex<()>,
    activity: Activity,
}

/// Whatever the cause, a backend that cannot be opened cannot be read either.
fn unreachable(error: &BackendError) -> BackendError {
    let readable = matches!(error.kind, ErrorKind::Denied | ErrorKind::ReadOnly | ErrorKind::Full);
    BackendError::new(if readable { ErrorKind::Unavailable } else { error.kind }, &*error.message)
}

/// Refuses a backend whose URL has come to lead to another backend of the volume.
fn refuse_alias(
    entries: &BTreeMap<BackendId, Entry>,
    id: &BackendId,
    backend: &dyn Backend,
) -> Result<(), BackendError> {
    let marker = backend.id().filter(|new| entries.get(id).is_some_and(|e| e.marker != Some(*new)));
    match entries.iter().find(|(_, other)| marker.is_some() && other.marker == marker) {
        Some((other, _)) => Err(alias_error(other)),
        None => Ok(()),
    }
}

/// The error of a backend that is another path to `other`.
pub(crate) fn alias_error(other: &BackendId) -> BackendError {
    let text = format!(
        "its URL leads to backend \"{other}\" (same marker id); check the path and what is mounted there"
    );
    BackendError::new(ErrorKind::Unavailable, text)
}

impl Registry {
    /// `local_domain`: failure domain of the local store; `grace`: the time after
    /// which copies at a place that is away stop counting.
    #[must_use]
    pub fn new(local_domain: String, grace: Duration, clock: Arc<dyn Clock>) -> Self {
        let fleet = Arc::new(RwLock::new(Fleet::new(local_domain, grace)));
        Self {
            fleet,
            entries: RwLock::default(),
            clock,
            ownership: RwLock::default(),
            gate: Arc::default(),
            arranging: Mutex::default(),
            activity: Activity::default(),
        }
    }

    /// Whether the volume is in use. Reads from backends and changes of their state count as use.
    pub(crate) fn activity(&self) -> &Activity {
        &self.activity
    }

    pub(crate) fn set_ownership(&self, ownership: Arc<Ownership>) {
        *self.ownership.write() = Some(ownership);
    }

    /// The session's claims; `None` until the checkpointer has started.
    pub(crate) fn ownership(&self) -> Option<Arc<Ownership>> {
        self.ownership.read().clone()
    }

    pub(crate) fn access(&self) -> BackendAccess {
        self.fleet.read().access()
    }

    /// Makes this a session that never writes to a backend. Call it before adding backends.
    pub(crate) fn forbid_writes(&self) {
        self.gate.read_only.get_or_init(|| ());
        self.fleet.write().set_access(BackendAccess::Read);
    }

    /// Ends the session's writes, and stops counting copies on backends. Returns false if it was
    /// already fenced.
    pub(crate) fn fence(&self, reason: String) -> bool {
        let first = self.gate.fenced.set(reason).is_ok();
        if first {
            self.fleet.write().set_access(BackendAccess::Fenced);
            self.activity.note();
        }
        first
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.gate.fenced.get().is_some()
    }

    pub(crate) fn fence_reason(&self) -> Option<String> {
        self.gate.fenced.get().cloned()
    }

    /// Why this session may not write to its backends, if it may not.
    pub(crate) fn write_refusal(&self) -> Option<String> {
        self.gate.refusal()
    }

    /// Fails in a fenced session, which must acknowledge nothing.
    pub(crate) fn refuse_if_fenced(&self) -> Result<(), BackendError> {
        match self.gate.refusal().filter(|_| self.is_fenced()) {
            Some(refusal) => Err(BackendError::new(ErrorKind::ReadOnly, refusal)),
            None => Ok(()),
        }
    }

    /// Makes a backend's copies suspect, and returns its record, which the caller stores.
    pub(crate) fn distrust(&self, id: &BackendId) -> Option<BackendRecord> {
        let mut entries = self.entries.write();
        entries.get_mut(id)?.renew_paced(&self.fleet);
        let mut fleet = self.fleet.write();
        fleet.distrust(id, self.clock.now());
        fleet.get(id).map(|member| member.record.clone())
    }

    /// Remembers the marker id of a backend that is not open, so that no other takes its place.
    pub(crate) fn expect_marker(&self, id: &BackendId, marker: Option<Uuid>) {
        if let Some(entry) = self.entries.write().get_mut(id) {
            entry.marker = entry.marker.or(marker);
        }
    }

    /// The marker id of each backend that has one.
    pub(crate) fn markers(&self) -> BTreeMap<BackendId, Uuid> {
        let entries = self.entries.read();
        entries.iter().filter_map(|(id, entry)| Some((id.clone(), entry.marker?))).collect()
    }

    /// Checks a backend that was opened again, and classifies a failure to open it.
    pub(crate) fn admit(
        &self,
        id: &BackendId,
        opened: Result<Arc<dyn Backend>, BackendError>,
    ) -> Result<Arc<dyn Backend>, BackendError> {
        let backend = opened.map_err(|error| unreachable(&error))?;
        refuse_alias(&self.entries.read(), id, backend.as_ref())?;
        Ok(backend)
    }

    /// The places with their health.
    pub fn fleet(&self) -> &Arc<RwLock<Fleet>> {
        &self.fleet
    }

    /// Whether the local store is a cache: what lies there is no copy.
    #[must_use]
    pub fn is_local_cache(&self) -> bool {
        self.fleet.read().is_local_cache()
    }

    /// Adds a backend that answered, or (with the reason) one that is unavailable
    /// now and is opened again by probes. `record`: of an earlier life.
    pub fn add(
        &self,
        spec: BackendSpec,
        record: BackendRecord,
        backend: Result<Arc<dyn Backend>, BackendError>,
    ) {
        let (id, now) = (spec.id.clone(), self.clock.now());
        let closed = Arc::new(AtomicBool::new(record.read_only));
        let mut entries = self.entries.write();
        let mut fleet = self.fleet.write();
        fleet.add(id.clone(), spec.url.clone(), spec.settings(), record, now);
        let tracker = Arc::new(Tracker::default());
        let mut entry = Entry {
            spec,
            backend: None,
            paced: None,
            tracker,
            meter: Arc::default(),
            down: Cancel::default(),
            closed,
            busy: Arc::default(),
            prefetch_permits: Arc::new(Semaphore::new(1)),
            gate: Arc::clone(&self.gate),
            marker: None,
        };
        entry.take(backend, (&self.fleet, &mut *fleet), now);
        entries.insert(id, entry);
        self.activity.note();
    }

    /// Held by who changes which backends there are, or what they are, here and in the
    /// volume's settings: two at a time would lose one's change.
    pub fn arrange(&self) -> MutexGuard<'_, ()> {
        self.arranging.lock()
    }

    /// Another URL for the same place, and the place opened by it, or why that failed. What
    /// is known of its health and its copies stays.
    pub fn change(&self, spec: BackendSpec, backend: Result<Arc<dyn Backend>, BackendError>) {
        let now = self.clock.now();
        let backend = self.admit(&spec.id, backend);
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(&spec.id) else { return };
        let mut fleet = self.fleet.write();
        fleet.set_settings(&spec.id, spec.url.clone(), spec.settings());
        entry.spec = spec;
        self.activity.note();
        entry.take(backend, (&self.fleet, &mut *fleet), now);
    }

    /// Whether the volume has such a backend.
    pub(crate) fn contains(&self, id: &BackendId) -> bool {
        self.entries.read().contains_key(id)
    }

    /// All places, as of now.
    pub(crate) fn places(&self) -> Arc<Places> {
        self.fleet.read().places()
    }

    /// Backends that are open and not down, in the order in which they are asked for
    /// a block of so many bytes: see `machine::order`.
    pub(crate) fn sources(
        &self,
        bytes: u64,
        whereabouts: &Whereabouts,
        by_cost: bool,
    ) -> Vec<ReadSource> {
        let now = self.clock.now();
        let (entries, fleet) = (self.entries.read(), self.fleet.read());
        let source = |(id, entry): (&'_ BackendId, &Entry)| {
            let (member, holds) = (fleet.get(id)?, whereabouts.at(id));
            let health = &member.health;
            let place = ReadSource {
                id: id.clone(),
                backend: entry.backend.clone()?,
                hedge_after: health.speed.hedge_after(bytes),
                patience: health.speed.patience(bytes),
                should_have: holds.is_some_and(|holds| holds != Holds::No),
                prefetch_permits: Arc::clone(&entry.prefetch_permits),
                busy: Arc::clone(&entry.busy),
            };
            let facts = (
                health.trust(now),
                holds.unwrap_or(Holds::Claimed),
                health.speed.expected(bytes),
                health.speed.expected_now(bytes, now),
                member.settings.price,
            );
            (health.state != BackendState::Down).then_some((place, facts))
        };
        let mut open: Vec<_> = entries.iter().filter_map(source).collect();
        drop((entries, fleet));
        let mut sources: Vec<Source<'_>> = open
            .iter()
            .map(|(place, (trust, holds, expected, expected_now, price))| Source {
                id: &place.id,
                trust: *trust,
                holds: *holds,
                expected: *expected,
                expected_now: *expected_now,
                busy: place.busy.load(Ordering::Relaxed),
                price: *price,
            })
            .collect();
        order(&mut sources, bytes, by_cost);
        let places: BTreeMap<BackendId, usize> =
            sources.iter().enumerate().map(|(n, source)| (source.id.clone(), n)).collect();
        open.sort_by_key(|(place, _)| places.get(&place.id).copied());
        open.into_iter().map(|(place, _)| place).collect()
    }

    /// A read was answered with so many bytes, which were good, after so long.
    pub(crate) fn answered(&self, id: &BackendId, bytes: u64, took: Duration) {
        self.activity.note();
        let now = self.clock.now();
        if let Some(health) = self.fleet.write().health_mut(id) {
            health.answered(bytes, took, now);
            health.read_bytes = health.read_bytes.saturating_add(bytes);
        }
    }

    /// A probe was answered after so long.
    pub(crate) fn probed(&self, id: &BackendId, took: Duration) {
        if let Some(health) = self.fleet.write().health_mut(id) {
            health.probed(took);
        }
    }

    /// A read of so many bytes was not answered when another place had answered it.
    pub(crate) fn late(&self, id: &BackendId, bytes: u64, waited: Duration) {
        let now = self.clock.now();
        if let Some(health) = self.fleet.write().health_mut(id) {
            health.speed.late(bytes, waited, now);
        }
    }

    /// A reader was misled there.
    pub(crate) fn misled(&self, id: &BackendId, how: Misled) {
        self.activity.note();
        let now = self.clock.now();
        if let Some(health) = self.fleet.write().health_mut(id) {
            health.doubt.add(how, now);
        }
    }

    /// Forgets a backend.
    pub fn remove(&self, id: &BackendId) -> bool {
        let removed = self.entries.write().remove(id);
        self.fleet.write().remove(id);
        self.activity.note();
        removed.is_some_and(|entry| {
            entry.down.cancel();
            true
        })
    }

    pub(crate) fn state(&self, id: &BackendId) -> Option<BackendState> {
        self.fleet.read().get(id).map(|member| member.health.state)
    }

    /// The backend, when it is open and not down.
    pub fn get(&self, id: &BackendId) -> Option<Arc<dyn Backend>> {
        self.get_with_cancel(id).map(|(backend, _)| backend)
    }

    /// As [`Registry::get`], with what is set when it goes down.
    pub(crate) fn get_with_cancel(&self, id: &BackendId) -> Option<(Arc<dyn Backend>, Cancel)> {
        let entries = self.entries.read();
        let entry = entries.get(id)?;
        self.state(id).filter(|state| *state != BackendState::Down)?;
        Some((entry.backend.clone()?, entry.down.clone()))
    }

    /// As [`Registry::get`], for contents: as fast as they may be sent there.
    pub(crate) fn paced(&self, id: &BackendId) -> Option<Arc<dyn Backend>> {
        self.get(id)?;
        self.entries.read().get(id)?.paced.clone()
    }

    /// What is done there, for who deletes.
    pub(crate) fn tracker(&self, id: &BackendId) -> Option<Arc<Tracker>> {
        Some(Arc::clone(&self.entries.read().get(id)?.tracker))
    }

    /// Adds what was read and asked since the last time to the running month.
    pub fn settle_spending(&self) {
        let now = self.clock.now();
        let entries = self.entries.read();
        let used: Vec<_> =
            entries.iter().map(|(id, entry)| (id.clone(), entry.meter.take())).collect();
        self.fleet.write().spend(&used, now);
    }

    /// What the running month will have cost at its end, if it goes on so.
    #[must_use]
    pub fn cost_forecast(&self) -> Micros {
        self.fleet.read().forecast(self.clock.now())
    }

    /// Goes on with what an earlier life used, as it stored it.
    pub fn resume_spending(&self, spent: &BTreeMap<BackendId, Spent>) {
        self.fleet.write().resume_spent(spent, self.clock.now());
    }

    /// How the volume names its backends.
    pub fn specs(&self) -> Vec<BackendSpec> {
        self.entries.read().values().map(|entry| entry.spec.clone()).collect()
    }

    /// Whether there is no backend besides the local store.
    pub fn is_empty(&self) -> bool {
        self.entries.read().is_empty()
    }

    /// What `status` shows; nothing is asked for live.
    pub fn statuses(&self) -> Vec<BackendStatus> {
        self.fleet.read().statuses()
    }

    /// The settings of all backends.
    pub(crate) fn settings(&self) -> Vec<(BackendId, PlaceSettings)> {
        let fleet = self.fleet.read();
        fleet.members().map(|(id, member)| (id.clone(), member.settings.clone())).collect()
    }

    /// The failure domain of a place.
    pub fn domain_of(&self, id: &BackendId) -> Option<String> {
        self.fleet.read().domain_of(id).map(str::to_owned)
    }

    /// Where copies there count; `None` when they do not.
    pub(crate) fn counted_domain_of(&self, id: &BackendId) -> Option<String> {
        self.places().domain_of(id).map(str::to_owned)
    }

    /// Distinct places that take writes now, the local one included where it counts.
    pub fn places_now(&self) -> usize {
        self.places().reachable(
            &crate::replication::machine::DomainSet::default(),
            0,
            &Policy::default(),
        )
    }

    /// Backends to open or to probe: those that are not up (`all` false), or every
    /// one.
    pub(crate) fn to_probe(&self, all: bool) -> Vec<(BackendSpec, Option<Arc<dyn Backend>>)> {
        let (entries, fleet) = (self.entries.read(), self.fleet.read());
        let due = entries.iter().filter(|(id, _)| {
            all || fleet.get(id).is_some_and(|member| member.health.state != BackendState::Up)
        });
        due.map(|(_, entry)| (entry.spec_now(), entry.backend.clone())).collect()
    }

    /// A backend answered a probe or took a write. True when it was not in use
    /// before.
    pub(crate) fn succeeded(&self, id: &BackendId, opened: Option<Arc<dyn Backend>>) -> bool {
        let now = self.clock.now();
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return false };
        let mut fleet = self.fleet.write();
        let before = fleet.get(id).map(|member| member.health.state);
        let back = if let Some(backend) = opened {
            let facts = entry.facts(backend.as_ref());
            entry.opened(backend, &self.fleet);
            fleet.opened(id, facts, now)
        } else {
            // Whether it takes writes may have changed.
            if let Some(backend) = &entry.backend {
                fleet.set_facts(id, entry.facts(backend.as_ref()));
            }
            fleet.reached(id, now)
        };
        let after = fleet.get(id).map(|member| member.health.state);
        if after != before {
            self.activity.note();
        }
        if after != Some(BackendState::Down) && entry.down.is_cancelled() {
            entry.down = Cancel::default();
        }
        if back {
            tracing::info!(backend = %id, "backend is back");
        }
        back
    }

    /// The user had it opened anew: what it did before is forgotten, and its copies
    /// count again when they were proven again.
    pub(crate) fn recovered(&self, id: &BackendId, opened: Arc<dyn Backend>) -> bool {
        let now = self.clock.now();
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return false };
        let facts = entry.facts(opened.as_ref());
        entry.opened(opened, &self.fleet);
        entry.down = Cancel::default();
        self.fleet.write().recovered(id, facts, now)
    }

    /// The user lets nothing be written there, or ends that. False: no such backend.
    pub(crate) fn set_read_only(&self, id: &BackendId, on: bool) -> bool {
        let entries = self.entries.write();
        let Some(entry) = entries.get(id) else { return false };
        entry.closed.store(on, Ordering::Release);
        let mut fleet = self.fleet.write();
        if let Some(backend) = &entry.backend {
            fleet.set_facts(id, entry.facts(backend.as_ref()));
        }
        fleet.set_read_only(id, on, self.clock.now())
    }

    /// How a backend is opened now: without a write while it is set read-only.
    pub(crate) fn spec_of(&self, id: &BackendId) -> Option<BackendSpec> {
        let entries = self.entries.read();
        entries.get(id).map(Entry::spec_now)
    }

    /// A call failed: the breaker counts. What says nothing about the place
    /// (a block that is not there, a wrong request) counts for nothing.
    pub(crate) fn failed(&self, id: &BackendId, error: &BackendError) {
        self.report_change(id, error, false);
    }

    /// As [`Registry::failed`], of a call that was to prove a copy.
    pub(crate) fn unread(&self, id: &BackendId, error: &BackendError) {
        self.report_change(id, error, error.kind != ErrorKind::Throttled);
    }

    fn report_change(&self, id: &BackendId, error: &BackendError, unread: bool) {
        let mut entries = self.entries.write();
        let Some(entry) = entries.get_mut(id) else { return };
        let (before, now) = (self.state(id), self.clock.now());
        {
            let mut fleet = self.fleet.write();
            fleet.failed(id, error, now);
            if unread {
                fleet.unread(id, now);
            }
        }
        let after = self.state(id);
        if after == Some(BackendState::Down) {
            entry.down.cancel();
        } else if entry.down.is_cancelled() {
            entry.down = Cancel::default();
        }
        if after != before {
            self.activity.note();
            tracing::warn!(backend = %id, state = ?after, error = %error, "backend changed state");
        }
    }

    /// The place said how much room it has. With clearly more than before, what
    /// found too little is due again.
    pub(crate) fn set_usage(&self, id: &BackendId, usage: Usage) {
        self.fleet.write().set_usage(id, usage);
    }
}

#[cfg(test)]
mod tests;
