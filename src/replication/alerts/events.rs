//! The event emitter: a handle, shared between threads, that writes events to the metadata store.
//!
//! Events are buffered and written in one transaction per second, or sooner on request. Many
//! replica events with the same kind and backend in one second are coalesced into one. Events that
//! overflow the buffer are counted and reported. Alarms have a much larger limit, which is reached
//! only while the store cannot be written.
//!
//! The emitter also owns the active alarms. Each transition of an alarm (a [`Fire`]) is recorded as
//! an event, and queued for the user's notification hooks.
//!
//! Lock order: `writing` (held across a transaction), then `pending`. `alarms` is not held together
//! with either.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Activity, Clock};
use cairnfs_base::telemetry;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{
    ContentRecord, CopyState, EventKind, EventRecord, MetadataError, Namespace, Severity,
};
use parking_lot::{Condvar, Mutex};

use super::alarms::{Alarm, AlarmKind, Alarms, Fire};
use crate::machine::Outcome;

/// The kind of the event, and the start of the subject of the notice, for a mass change.
pub const MASS_CHANGE: &str = "mass_change";

/// Follows the alarm's kind in the detail of the event that records an alarm.
const AFTER_ALARM_KIND: &str = ": ";

/// Returns an alarm's own detail from that of its event. A stored event has no field for the kind.
pub fn without_alarm_kind(event_detail: &str) -> &str {
    event_detail.split_once(AFTER_ALARM_KIND).map_or(event_detail, |(_, detail)| detail)
}

/// Maximum individual events in the buffer.
const MAX_PENDING_EVENTS: usize = 4096;
/// Maximum replica events per second, kind and backend that are recorded individually. More are
/// coalesced into one event, which lists this many CIDs.
const MAX_LISTED_CIDS: usize = 16;
/// Buffer limit for alarm events, which accumulate only while the metadata cannot be written.
const MAX_PENDING_ALARMS: usize = 65_536;
/// Maximum alarm transitions awaiting delivery to hooks.
const MAX_PENDING_FIRES: usize = 1024;

/// Event emitter. The default value discards all events.
#[derive(Clone, Default)]
pub struct Events {
    inner: Option<Arc<Inner>>,
}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.inner.is_some() { "Events" } else { "Events(none)" })
    }
}

/// The state that all clones of an [`Events`] share. Dropping it writes the buffered events.
struct Inner {
    namespace: Arc<Namespace>,
    clock: Arc<dyn Clock>,
    pending: Mutex<PendingEvents>,
    /// Wakes the threads that wait for an urgent event or for a completed write.
    changed: Condvar,
    /// Held across a transaction, so that events are stored in order.
    writing: Mutex<()>,
    alarms: Mutex<Alarms>,
    /// The alarm transitions that await delivery to hooks.
    fires: Mutex<VecDeque<Fire>>,
    /// Whether the last write failed, so that the failure is logged only once.
    failing: AtomicBool,
    activity: Activity,
}

/// The events that have not been written yet.
#[derive(Default)]
struct PendingEvents {
    /// The events that are never coalesced.
    single: Vec<EventRecord>,
    groups: BTreeMap<GroupKey, EventGroup>,
    /// The number of events that overflowed the buffer.
    dropped: u64,
    /// Whether an immediate flush was requested.
    urgent: bool,
}

/// Identifies the replica events that may be coalesced into one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    kind: EventKind,
    backend: BackendId,
}

/// Events of one kind at one backend.
struct EventGroup {
    at: Timestamp,
    count: u64,
    /// The subjects of the first events, up to [`MAX_LISTED_CIDS`].
    first: Vec<Cid>,
    detail: String,
}

impl EventGroup {
    /// Returns one event per CID, or a single summary if not every CID is listed.
    fn into_events(self, kind: EventKind, backend: &BackendId) -> Vec<EventRecord> {
        let event = |subject: String| {
            EventRecord::new(self.at, kind, subject).backend(backend.as_str()).detail(&*self.detail)
        };
        debug_assert!(self.first.len() as u64 <= self.count, "a listed event was not counted");
        if self.count as usize <= self.first.len() {
            return self.first.iter().map(|root| event(root.to_string())).collect();
        }

        let names: Vec<String> = self.first.iter().map(Cid::to_string).collect();
        let mut coalesced = event(names.first().cloned().unwrap_or_default());
        coalesced.count = self.count;
        let prefix =
            if self.detail.is_empty() { String::new() } else { format!("{}; ", self.detail) };
        coalesced.detail = format!("{prefix}{} contents: {}, ...", self.count, names.join(", "));
        vec![coalesced]
    }
}

impl PendingEvents {
    /// Empties the buffer, and returns its events by time, followed by a report of any overflow.
    fn take(&mut self, now: Timestamp) -> Vec<EventRecord> {
        let mut events = std::mem::take(&mut self.single);
        for (GroupKey { kind, backend }, group) in std::mem::take(&mut self.groups) {
            events.extend(group.into_events(kind, &backend));
        }

        events.sort_by_key(|event| event.at);
        if self.dropped > 0 {
            let mut overflow = EventRecord::new(now, EventKind::EventsDropped, "")
                .detail("too many events in one second");
            overflow.count = std::mem::take(&mut self.dropped);
            events.push(overflow);
        }
        self.urgent = false;
        events
    }

    fn is_empty(&self) -> bool {
        self.single.is_empty() && self.groups.is_empty() && self.dropped == 0
    }
}

impl Inner {
    fn emit(&self, event: EventRecord) {
        self.activity.note();
        let is_alarm = event.severity == Severity::Alarm;
        let is_full = {
            let mut pending = self.pending.lock();
            let is_full = pending.single.len() >= MAX_PENDING_EVENTS;
            if is_full && (!is_alarm || pending.single.len() >= MAX_PENDING_ALARMS) {
                pending.dropped += event.count;
                telemetry::metrics().metadata_events_dropped.inc();
                return;
            }

            pending.urgent |= event.severity >= Severity::Notice;
            pending.single.push(event);
            is_full
        };

        if is_full {
            // Alarms are not dropped; flush to make room.
            self.flush();
        }
        self.changed.notify_all();
    }

    /// Writes all buffered events. On failure they return to the buffer, up to its limit.
    fn flush(&self) {
        let _writing = self.writing.lock();
        let events = {
            let mut pending = self.pending.lock();
            if pending.is_empty() {
                return;
            }
            pending.take(self.clock.now())
        };

        match self.namespace.append_events(&events) {
            Ok(dropped) => {
                self.failing.store(false, Ordering::Relaxed);
                telemetry::metrics().metadata_events_written.inc_by(events.len() as u64);
                telemetry::metrics().metadata_events_dropped.inc_by(dropped);
            }
            Err(error) => self.requeue(events, &error),
        }
        self.changed.notify_all();
    }

    /// Returns events whose write failed to the front of the buffer, and counts those that
    /// overflow.
    fn requeue(&self, events: Vec<EventRecord>, error: &MetadataError) {
        if !self.failing.swap(true, Ordering::Relaxed) {
            tracing::error!(%error, "cannot write the event log; retrying every second");
        }

        let mut pending = self.pending.lock();
        let later = std::mem::take(&mut pending.single);
        for event in events.into_iter().chain(later) {
            let limit = if event.severity == Severity::Alarm {
                MAX_PENDING_ALARMS
            } else {
                MAX_PENDING_EVENTS
            };
            if pending.single.len() < limit {
                pending.single.push(event);
            } else {
                pending.dropped += event.count;
            }
        }
    }

    /// Reports an alarm's transition in the log and the events, and queues it for the hooks.
    fn announce(&self, fire: Fire) {
        let Alarm { kind, subject, detail, .. } = &fire.alarm;
        let label = kind.as_str();
        let event = if fire.cleared {
            tracing::info!(alarm = label, subject, "alarm cleared");
            EventKind::AlarmCleared
        } else {
            tracing::error!(alarm = label, subject, detail, "alarm");
            telemetry::metrics().alarm(label);
            EventKind::AlarmRaised
        };

        let now = self.clock.now();
        let text = format!("{label}{AFTER_ALARM_KIND}{detail}");
        let mut event = EventRecord::new(now, event, subject).detail(text);
        if matches!(kind, AlarmKind::BackendDown | AlarmKind::Capacity) {
            event.backend.clone_from(subject);
        }
        self.emit(event);
        self.queue_for_hooks(fire);
    }

    fn queue_for_hooks(&self, fire: Fire) {
        let mut fires = self.fires.lock();
        debug_assert!(fires.len() <= MAX_PENDING_FIRES, "the delivery queue exceeds its limit");
        if fires.len() == MAX_PENDING_FIRES {
            tracing::error!("the alarm delivery queue is full; dropping the oldest entry");
            fires.pop_front();
        }
        fires.push_back(fire);
        drop(fires);
        self.changed.notify_all();
    }

    /// Applies `change` to the active alarms. A resulting transition is persisted and announced.
    fn update_alarms(&self, change: impl FnOnce(&mut Alarms, Timestamp) -> Option<Fire>) {
        let fire = {
            let mut alarms = self.alarms.lock();
            let fire = change(&mut alarms, self.clock.now());
            if fire.is_some() {
                self.store(&alarms);
            }
            fire
        };
        if let Some(fire) = fire {
            self.announce(fire);
        }
    }

    /// Persists the active alarms. The caller holds the `alarms` lock, which orders the writes.
    fn store(&self, alarms: &Alarms) {
        let stored = serde_json::to_vec(&alarms.active())
            .map_err(|e| MetadataError::Checkpoint(e.to_string()))
            .and_then(|text| self.namespace.store_alarms(&text));
        if let Err(error) = stored {
            tracing::error!(%error, "cannot store alarms; the next mount may raise them again");
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.flush();
    }
}

impl Events {
    /// Creates an emitter that writes to `namespace`, restoring the alarms of the previous session.
    ///
    /// # Errors
    /// Fails with `Storage` if the stored alarms cannot be read.
    pub fn new(namespace: Arc<Namespace>, clock: Arc<dyn Clock>) -> Result<Self, MetadataError> {
        Self::with_activity(namespace, clock, Activity::default())
    }

    /// Like [`Events::new`]; every event counts as `activity`.
    pub fn with_activity(
        namespace: Arc<Namespace>,
        clock: Arc<dyn Clock>,
        activity: Activity,
    ) -> Result<Self, MetadataError> {
        let stored = namespace.stored_alarms()?.unwrap_or_default();
        // Skip alarms that are damaged or from a newer version; they will be raised again.
        let stored: Vec<serde_json::Value> = serde_json::from_slice(&stored).unwrap_or_default();
        let active: Vec<Alarm> =
            stored.into_iter().filter_map(|alarm| serde_json::from_value(alarm).ok()).collect();
        let inner = Inner {
            namespace,
            clock,
            pending: Mutex::default(),
            changed: Condvar::new(),
            writing: Mutex::default(),
            alarms: Mutex::new(Alarms::from_active(active)),
            fires: Mutex::default(),
            failing: AtomicBool::new(false),
            activity,
        };
        Ok(Self { inner: Some(Arc::new(inner)) })
    }

    /// Records an event.
    pub fn emit(&self, kind: EventKind, subject: &str, detail: &str) {
        if let Some(inner) = &self.inner {
            inner.emit(EventRecord::new(inner.clock.now(), kind, subject).detail(detail));
        }
    }

    /// Records a `mass_change` warning, and sends it to the hooks once. It raises no alarm, because
    /// the change may be intended. [`EventKind`] and [`AlarmKind`] are released, and cannot grow.
    pub fn warn_of_mass_change(&self, point: &str, detail: &str) {
        let Some(inner) = &self.inner else { return };
        let since = inner.clock.now();
        let subject = format!("{MASS_CHANGE}/{point}");
        let event = EventRecord::new(since, EventKind::SnapshotCreated, point).detail(detail);
        inner.emit(EventRecord { kind: MASS_CHANGE.into(), severity: Severity::Warning, ..event });
        let alarm =
            Alarm { kind: AlarmKind::Corrupt, subject, detail: detail.into(), since, told: false };
        inner.queue_for_hooks(Fire { alarm, cleared: false });
    }

    /// Records an event as a warning, whatever the usual severity of its kind.
    pub fn warn(&self, kind: EventKind, subject: &str, detail: &str) {
        if let Some(inner) = &self.inner {
            let event = EventRecord::new(inner.clock.now(), kind, subject).detail(detail);
            inner.emit(EventRecord { severity: Severity::Warning, ..event });
        }
    }

    /// Records an event that concerns a backend.
    pub fn emit_at(&self, kind: EventKind, backend: &BackendId, subject: &str, detail: &str) {
        if let Some(inner) = &self.inner {
            let event = EventRecord::new(inner.clock.now(), kind, subject).detail(detail);
            inner.emit(event.backend(backend.as_str()));
        }
    }

    /// Records an event for each of `cids` (contents or blocks) on a backend. If there are many
    /// within a second, only their count and the first CIDs are kept.
    pub fn emit_many<'c>(
        &self,
        kind: EventKind,
        backend: &BackendId,
        cids: impl IntoIterator<Item = &'c Cid>,
        detail: &str,
    ) {
        let Some(inner) = &self.inner else { return };
        let mut cids = cids.into_iter().peekable();
        if cids.peek().is_none() {
            return;
        }

        inner.activity.note();
        let mut pending = inner.pending.lock();
        let key = GroupKey { kind, backend: backend.clone() };
        let group = pending.groups.entry(key).or_insert_with(|| EventGroup {
            at: inner.clock.now(),
            count: 0,
            first: Vec::new(),
            detail: detail.to_owned(),
        });

        for root in cids {
            group.count += 1;
            if group.first.len() < MAX_LISTED_CIDS {
                group.first.push(*root);
            }
        }
    }

    /// Writes all previously emitted events to the metadata store before returning.
    pub fn flush(&self) {
        if let Some(inner) = &self.inner {
            inner.flush();
        }
    }

    /// Wakes the threads in [`Events::wait_for_urgent`], for shutdown.
    pub fn hurry(&self) {
        if let Some(inner) = &self.inner {
            inner.pending.lock().urgent = true;
            inner.changed.notify_all();
        }
    }

    /// Blocks until a flush is requested or `time` elapses.
    pub fn wait_for_urgent(&self, time: Duration) {
        let Some(inner) = &self.inner else { return };
        let start = Instant::now();
        let mut pending = inner.pending.lock();
        while !pending.urgent {
            let remaining = time.saturating_sub(start.elapsed());
            if remaining.is_zero() || inner.changed.wait_for(&mut pending, remaining).timed_out() {
                return;
            }
        }
    }

    /// Blocks until an event after `number` is stored or `time` elapses.
    pub fn wait_beyond(&self, number: u64, time: Duration) {
        let Some(inner) = &self.inner else { return };
        let start = Instant::now();
        let mut pending = inner.pending.lock();
        while inner.namespace.event_numbers().end <= number.saturating_add(1) {
            let remaining = time.saturating_sub(start.elapsed());
            if remaining.is_zero() {
                return;
            }
            inner.changed.wait_for(&mut pending, remaining);
        }
    }

    /// Raises an alarm. It is reported only once until it is cleared.
    pub fn raise(&self, kind: AlarmKind, subject: &str, detail: &str) {
        if let Some(inner) = &self.inner {
            inner.update_alarms(|alarms, now| alarms.raise(kind, subject, detail, now));
        }
    }

    /// Clears an alarm.
    pub fn clear(&self, kind: AlarmKind, subject: &str) {
        if let Some(inner) = &self.inner {
            inner.update_alarms(|alarms, _| alarms.clear(kind, subject));
            inner.update_alarms(|alarms, _| alarms.clear_others(kind));
        }
    }

    /// Records an observation. The alarm is raised once `cause` has persisted for `after`, and
    /// cleared when `cause` is `None`.
    pub fn observe(&self, kind: AlarmKind, subject: &str, cause: Option<&str>, after: Duration) {
        if let Some(inner) = &self.inner {
            inner.update_alarms(|alarms, now| alarms.observe(kind, subject, cause, after, now));
        }
    }

    /// Returns the active alarms.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.inner.as_ref().map(|inner| inner.alarms.lock().active()).unwrap_or_default()
    }

    /// Records that a hook was notified of an alarm.
    pub fn mark_notified(&self, kind: AlarmKind, subject: &str) {
        let Some(inner) = &self.inner else { return };
        let mut alarms = inner.alarms.lock();
        if alarms.mark_notified(kind, subject) {
            inner.store(&alarms);
        }
    }

    /// Takes the alarm transitions since the last call.
    #[must_use]
    pub fn take_fires(&self) -> Vec<Fire> {
        self.inner.as_ref().map(|inner| inner.fires.lock().drain(..).collect()).unwrap_or_default()
    }

    /// Emits an event and raises an alarm because a content's last known good replica, on
    /// `backend`, was found to be bad.
    pub fn at_risk(&self, root: &Cid, backend: &BackendId) {
        let subject = root.to_string();
        let detail = format!("the copy at {backend} is bad and no good copy is known");
        self.emit_at(EventKind::ContentAtRisk, backend, &subject, &detail);
        self.raise(AlarmKind::Corrupt, &subject, &detail);
    }

    /// Returns a collector for the events that arise while a backend's outcomes are recorded.
    pub(crate) fn outcome_collector<'e>(&'e self, backend: &'e BackendId) -> OutcomeEvents<'e> {
        OutcomeEvents { events: self, backend, changes: HashMap::new() }
    }
}

/// Derives events from the record changes that one backend's outcomes cause.
pub(crate) struct OutcomeEvents<'e> {
    events: &'e Events,
    backend: &'e BackendId,
    changes: HashMap<Cid, ReplicaChange>,
}

/// The effect of an outcome on the replica of one content.
struct ReplicaChange {
    event: Option<EventKind>,
    /// The replica has turned bad, and it was the last good one.
    was_last_good_copy: bool,
}

/// Returns the state of the content's replica on `backend`.
pub(crate) fn state_at(record: &ContentRecord, backend: &BackendId) -> Option<CopyState> {
    record.copies.iter().find(|copy| copy.backend == *backend).map(|copy| copy.state)
}

/// Returns the event for a replica's change of state. A state of `None` means that it has no
/// record.
fn transition_event(before: Option<CopyState>, after: Option<CopyState>) -> Option<EventKind> {
    use CopyState::{Claimed, Corrupt, Lost, Released, Verified};

    match (before, after) {
        (Some(Corrupt | Lost), Some(Claimed | Verified)) => Some(EventKind::CopyRepaired),
        (None | Some(Released), Some(Claimed | Verified)) => Some(EventKind::CopyPlaced),
        (Some(Claimed), Some(Verified)) => Some(EventKind::CopyVerified),
        (Some(Released), None) => None,
        (Some(_), None) => Some(EventKind::CopyReleased),
        (_, Some(Released)) if before != after => Some(EventKind::CopyReleased),
        (_, Some(Corrupt)) if before != after => Some(EventKind::CopyCorrupt),
        (_, Some(Lost)) if before != after => Some(EventKind::CopyLost),
        _ => None,
    }
}

impl OutcomeEvents<'_> {
    /// Notes a record change. A retried transaction overwrites the earlier note.
    pub fn observe_row(&mut self, root: &Cid, before: Option<CopyState>, record: &ContentRecord) {
        if self.events.inner.is_none() {
            return;
        }

        let after = state_at(record, self.backend);
        let kind = transition_event(before, after);

        let was_good = matches!(before, Some(CopyState::Claimed | CopyState::Verified));
        let turned_bad = matches!(kind, Some(EventKind::CopyCorrupt | EventKind::CopyLost));
        let was_last_good_copy =
            turned_bad && was_good && record.refs > 0 && record.good_copies().next().is_none();
        self.changes.insert(*root, ReplicaChange { event: kind, was_last_good_copy });
    }

    /// Emits the collected events. Call this after the transaction has committed.
    pub fn emit_outcomes(self, outcomes: &[(Cid, Outcome)]) {
        let mut by_kind: BTreeMap<EventKind, Vec<&Cid>> = BTreeMap::new();
        for (root, change) in &self.changes {
            if let Some(kind) = change.event {
                by_kind.entry(kind).or_default().push(root);
            }
        }

        for (kind, roots) in by_kind {
            self.events.emit_many(kind, self.backend, roots, "");
        }

        for (root, outcome) in outcomes {
            if let Outcome::Failed(reason) = outcome {
                self.events.emit_many(EventKind::RoundFailed, self.backend, [root], reason);
            }
        }

        for (root, _) in self.changes.iter().filter(|(_, change)| change.was_last_good_copy) {
            self.events.at_risk(root, self.backend);
        }
    }
}
