//! Tracks active alarms and rate-limits their delivery to hooks.
//!
//! An alarm is identified by its kind and its subject. [`Alarms`] turns repeated observations of a
//! problem into two transitions, raised and cleared. [`RateLimit`] then decides which transitions a
//! hook receives, so that a flapping backend does not flood it. Neither performs I/O, and the
//! caller supplies the time.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_base::types::Timestamp;
use cairnfs_base::types::macros::named_enum;
use serde::{Deserialize, Serialize};

/// Follows a backend's id in the subject of the alarm that is raised when its *whole point*, the
/// last restore point of which it has all data, cannot advance.
pub const WHOLE_POINT_ALARM: &str = "/whole_point";

/// Maximum subjects tracked individually per alarm kind.
const MAX_SUBJECTS: usize = 128;
/// Subject of the single alarm that stands for all subjects beyond the per-kind limit.
pub const OTHERS: &str = "others";
/// Maximum alarms tracked by a rate limiter.
const MAX_TRACKED_ALARMS: usize = 1024;

named_enum! {
    /// A condition that requires an operator's attention.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum AlarmKind {
        /// Some contents have fewer replicas than their policy's minimum.
        BelowMin = "below_min",
        /// A content has no known good replica.
        Corrupt = "corrupt",
        /// A backend has been unreachable for some time.
        BackendDown = "backend_down",
        /// A backend or the local store is nearly full.
        Capacity = "capacity",
        /// Costs exceed the ceiling.
        Cost = "cost",
        /// A test alarm sent by `cairn hooks test`.
        Test = "test",
        /// Not a problem: the regular sign that the volume is mounted and `ok`.
        Heartbeat = "heartbeat",
    }
    pub const ALL: [Self; 7];
}

impl AlarmKind {
    /// Parses a name produced by [`AlarmKind::as_str`].
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    /// Returns a human-readable remedy.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::BelowMin => {
                "run `cairn status` for the cause; reconnect a backend, or add one (`cairn backend add URL`)"
            }
            Self::Corrupt => {
                "attach a backend that held a copy, or rewrite the file from its source; `cairn events --kind content_at_risk` lists all affected files"
            }
            Self::BackendDown => {
                "reconnect the backend, then wait for the next probe or run `cairn heal`; if it is lost, run `cairn backend replace ID URL`"
            }
            Self::Capacity => {
                "free space (`cairn gc --run`), raise the alarm threshold, or add a backend (`cairn backend add URL`)"
            }
            Self::Cost => {
                "raise the ceiling with `cairn config set capacity.cost_ceiling=AMOUNT`, or use cheaper backends"
            }
            Self::Heartbeat => "no action needed: the volume is ok",
            Self::Test => "no action needed: this is a test alert (`cairn hooks test`)",
        }
    }
}

/// An active alarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// Kind of alarm.
    pub kind: AlarmKind,
    /// The affected object: a backend ID, a CID or `volume`.
    pub subject: String,
    /// Human-readable description.
    pub detail: String,
    /// Time at which the alarm was raised.
    pub since: Timestamp,
    /// Whether a hook has been notified.
    #[serde(default)]
    pub told: bool,
}

/// An alarm transition: raised or cleared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fire {
    /// The alarm that changed.
    pub alarm: Alarm,
    /// Whether the alarm was cleared, as opposed to raised.
    pub cleared: bool,
}

/// The identity of an alarm. Keys are ordered by kind, then by subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AlarmKey {
    kind: AlarmKind,
    subject: String,
}

impl AlarmKey {
    fn new(kind: AlarmKind, subject: &str) -> Self {
        Self { kind, subject: subject.to_owned() }
    }
}

impl From<&Alarm> for AlarmKey {
    fn from(alarm: &Alarm) -> Self {
        Self::new(alarm.kind, &alarm.subject)
    }
}

/// The active alarms of a volume. Each is raised once and cleared once, however often its cause is
/// observed.
#[derive(Debug, Default)]
pub struct Alarms {
    active: BTreeMap<AlarmKey, Alarm>,
    /// Start time of each observed cause, used to delay raising its alarm.
    pending: BTreeMap<AlarmKey, Timestamp>,
}

/// Returns the time from `start` to `now`, or zero if the clock was set back.
fn elapsed(start: Timestamp, now: Timestamp) -> Duration {
    let nanos = now.as_nanos().saturating_sub(start.as_nanos());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

impl Alarms {
    /// Restores the alarms that were active in the previous session.
    #[must_use]
    pub fn from_active(active: Vec<Alarm>) -> Self {
        let active = active.into_iter().map(|alarm| (AlarmKey::from(&alarm), alarm)).collect();
        Self { active, pending: BTreeMap::new() }
    }

    /// Returns the active alarms, ordered by kind.
    #[must_use]
    pub fn active(&self) -> Vec<Alarm> {
        self.active.values().cloned().collect()
    }

    /// Returns the number of active alarms of `kind`, without the overflow alarm.
    fn subject_count(&self, kind: AlarmKind) -> usize {
        self.active.keys().filter(|key| key.kind == kind && key.subject != OTHERS).count()
    }

    /// Raises an alarm. If it is already active, updates its description and returns `None`.
    pub fn raise(
        &mut self,
        kind: AlarmKind,
        subject: &str,
        detail: &str,
        now: Timestamp,
    ) -> Option<Fire> {
        if let Some(alarm) = self.active.get_mut(&AlarmKey::new(kind, subject)) {
            detail.clone_into(&mut alarm.detail);
            return None;
        }

        if self.subject_count(kind) >= MAX_SUBJECTS && subject != OTHERS {
            let detail = format!(
                "more than {MAX_SUBJECTS} alarms of this kind; the first one not listed: {detail}"
            );
            let has_overflowed = self.active.contains_key(&AlarmKey::new(kind, OTHERS));
            return if has_overflowed { None } else { self.raise(kind, OTHERS, &detail, now) };
        }

        let alarm = Alarm {
            kind,
            subject: subject.to_owned(),
            detail: detail.to_owned(),
            since: now,
            told: false,
        };
        self.active.insert(AlarmKey::new(kind, subject), alarm.clone());
        Some(Fire { alarm, cleared: false })
    }

    /// Records that a hook was notified of the alarm. Returns true the first time.
    pub fn mark_notified(&mut self, kind: AlarmKind, subject: &str) -> bool {
        let Some(alarm) = self.active.get_mut(&AlarmKey::new(kind, subject)) else { return false };
        let is_first = !alarm.told;
        alarm.told = true;
        is_first
    }

    /// Clears an alarm. Returns `None` if it was not active.
    pub fn clear(&mut self, kind: AlarmKind, subject: &str) -> Option<Fire> {
        self.pending.remove(&AlarmKey::new(kind, subject));
        let alarm = self.active.remove(&AlarmKey::new(kind, subject))?;
        Some(Fire { alarm, cleared: true })
    }

    /// Clears the overflow alarm of `kind` once no individual alarm of that kind remains.
    pub fn clear_others(&mut self, kind: AlarmKind) -> Option<Fire> {
        if self.subject_count(kind) > 0 { None } else { self.clear(kind, OTHERS) }
    }

    /// Records an observation. `cause` describes the problem, or is `None` if it is absent, which
    /// clears the alarm. The alarm is raised once every observation for `after` has had a cause.
    pub fn observe(
        &mut self,
        kind: AlarmKind,
        subject: &str,
        cause: Option<&str>,
        after: Duration,
        now: Timestamp,
    ) -> Option<Fire> {
        let Some(detail) = cause else { return self.clear(kind, subject) };
        let key = AlarmKey::new(kind, subject);
        let start = self.pending.entry(key.clone()).or_insert(now);
        // If the clock was set back, restart the delay.
        *start = (*start).min(now);
        let has_lasted = elapsed(*start, now) >= after;
        if !has_lasted && !self.active.contains_key(&key) {
            return None;
        }
        self.raise(kind, subject, detail, now)
    }
}

/// A notification for a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The alarm transition.
    pub fire: Fire,
    /// Number of occurrences suppressed since the last notification.
    pub held_back: u64,
}

/// The notification history of one alarm.
#[derive(Debug)]
struct Delivery {
    /// The time of the last notification, from which the interval counts.
    notified_at: Timestamp,
    /// The number of occurrences that were suppressed since.
    held_back: u64,
    /// A suppressed alarm to deliver when the interval ends.
    waiting: Option<Alarm>,
    /// Whether the last notification reported the alarm as active.
    is_active: bool,
}

impl Delivery {
    /// Returns the history of an alarm that a hook received as active at `notified_at`.
    fn active(notified_at: Timestamp) -> Self {
        Self { notified_at, held_back: 0, waiting: None, is_active: true }
    }
}

/// Limits notifications to one per interval for each kind and subject. Suppressed alarms are
/// counted, and one that is still active when the interval ends is delivered then.
#[derive(Debug)]
pub struct RateLimit {
    interval: Duration,
    deliveries: BTreeMap<AlarmKey, Delivery>,
}

impl RateLimit {
    /// Creates a limiter that allows one notification per `interval`.
    #[must_use]
    pub fn new(interval: Duration) -> Self {
        Self { interval, deliveries: BTreeMap::new() }
    }

    /// Restores an active alarm that was delivered in the previous session.
    pub fn resume(&mut self, alarm: &Alarm) {
        let delivery = Delivery::active(alarm.since);
        self.deliveries.insert(AlarmKey::from(alarm), delivery);
    }

    /// Submits a transition, and returns the notification to deliver now, if any.
    pub fn offer(&mut self, fire: &Fire, now: Timestamp) -> Option<Notice> {
        let key = AlarmKey::from(&fire.alarm);
        if fire.cleared {
            let delivery = self.deliveries.get_mut(&key)?;
            let was_active = std::mem::take(&mut delivery.is_active);
            let was_waiting = delivery.waiting.take().is_some();
            if was_waiting || !was_active {
                // The hook was never notified that the alarm was active.
                return None;
            }
            return Some(Notice { fire: fire.clone(), held_back: 0 });
        }

        self.prune(now);
        if let Some(delivery) = self.deliveries.get_mut(&key) {
            // If the clock was set back, restart the interval.
            delivery.notified_at = delivery.notified_at.min(now);
            if elapsed(delivery.notified_at, now) < self.interval {
                delivery.held_back += 1;
                delivery.waiting = Some(fire.alarm.clone());
                return None;
            }
        }

        let previous = self.deliveries.insert(key, Delivery::active(now));
        let held_back = previous.map_or(0, |previous| previous.held_back);
        Some(Notice { fire: fire.clone(), held_back })
    }

    /// Records a failed delivery. It is retried when the interval ends, if the alarm is still
    /// active.
    pub fn failed(&mut self, fire: &Fire) {
        let key = AlarmKey::from(&fire.alarm);
        let Some(delivery) = self.deliveries.get_mut(&key) else { return };
        if delivery.is_active && !fire.cleared && delivery.waiting.is_none() {
            delivery.held_back += 1;
            delivery.waiting = Some(fire.alarm.clone());
        }
    }

    /// Returns the suppressed alarms that are still active and whose interval has ended.
    pub fn due(&mut self, now: Timestamp) -> Vec<Notice> {
        let mut notices = Vec::new();
        for delivery in self.deliveries.values_mut() {
            if elapsed(delivery.notified_at, now) < self.interval {
                continue;
            }
            let Some(alarm) = delivery.waiting.take() else { continue };

            // The waiting occurrence was counted as suppressed, and is delivered now.
            debug_assert!(delivery.held_back > 0, "a waiting alarm was not counted");
            let held_back = std::mem::take(&mut delivery.held_back).saturating_sub(1);
            delivery.notified_at = now;
            delivery.is_active = true;
            notices.push(Notice { fire: Fire { alarm, cleared: false }, held_back });
        }
        notices
    }

    /// Drops expired entries, then the oldest ones if too many remain.
    fn prune(&mut self, now: Timestamp) {
        let interval = self.interval;
        self.deliveries.retain(|_, delivery| {
            delivery.is_active
                || delivery.held_back > 0
                || elapsed(delivery.notified_at, now) < interval
        });

        while self.deliveries.len() >= MAX_TRACKED_ALARMS {
            let oldest = self.deliveries.iter().min_by_key(|(_, delivery)| delivery.notified_at);
            let Some(key) = oldest.map(|(key, _)| key.clone()) else { return };
            self.deliveries.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanoseconds: 0 }
    }

    fn fire(subject: &str, cleared: bool) -> Fire {
        let alarm = Alarm {
            kind: AlarmKind::BackendDown,
            subject: subject.into(),
            detail: "no answer".into(),
            since: at(0),
            told: false,
        };
        Fire { alarm, cleared }
    }

    #[test]
    fn every_kind_fires_once_when_raised_and_once_when_cleared() {
        for kind in AlarmKind::ALL {
            let mut alarms = Alarms::default();
            let raised = alarms.raise(kind, "x", "why", at(5)).unwrap();
            assert_eq!((raised.cleared, raised.alarm.since), (false, at(5)));
            assert_eq!(alarms.raise(kind, "x", "still", at(6)), None);
            assert_eq!(alarms.active()[0].detail, "still");
            assert!(alarms.clear(kind, "x").unwrap().cleared);
            assert_eq!((alarms.clear(kind, "x"), alarms.active().len()), (None, 0));
            assert_eq!(AlarmKind::from_name(kind.as_str()), Some(kind));
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.as_str());
            assert!(!kind.advice().is_empty());
        }
    }

    #[test]
    fn cost_ceiling_raises_an_ordinary_alarm() {
        let mut alarms = Alarms::default();
        let fired = alarms.raise(AlarmKind::Cost, "volume", "12.40 of 10.00 a month", at(1));
        assert_eq!(fired.unwrap().alarm.kind.as_str(), "cost");
    }

    #[test]
    fn alarm_needs_a_continuously_held_cause() {
        let mut alarms = Alarms::default();
        let mut look = |cause, now| {
            alarms.observe(AlarmKind::BelowMin, "volume", cause, HOUR, at(now)).map(|f| f.cleared)
        };
        assert_eq!(look(Some("3 contents"), 0), None);
        assert_eq!(look(None, 1800), None);
        assert_eq!(look(Some("4 contents"), 1801), None);
        assert_eq!(look(Some("4 contents"), 3600), None, "not yet held for a full hour");
        assert_eq!(look(Some("4 contents"), 5401), Some(false));
        assert_eq!(look(Some("5 contents"), 9000), None, "raised once");
        assert_eq!(look(None, 9001), Some(true));
        assert_eq!(look(None, 9002), None);
        assert_eq!(look(Some("5 contents"), 9003), None, "the hold time restarts");
    }

    #[test]
    fn clock_rollback_raises_no_early_alarm() {
        let mut alarms = Alarms::default();
        let mut look = |now| alarms.observe(AlarmKind::BelowMin, "v", Some("x"), HOUR, at(now));
        assert_eq!(look(1_000_000), None);
        assert_eq!(look(0), None);
        assert_eq!(look(3599), None);
        assert!(look(3600).is_some());
    }

    #[test]
    fn excess_subjects_share_one_alarm() {
        let mut alarms = Alarms::default();
        let raised = (0..1000)
            .filter(|n| alarms.raise(AlarmKind::Corrupt, &n.to_string(), "x", at(0)).is_some());
        assert_eq!(raised.count(), MAX_SUBJECTS + 1);
        assert!(alarms.active().iter().any(|alarm| alarm.subject == OTHERS));
        assert_eq!(alarms.clear_others(AlarmKind::Corrupt), None);

        for n in 0..1000 {
            alarms.clear(AlarmKind::Corrupt, &n.to_string());
        }
        assert!(alarms.clear_others(AlarmKind::Corrupt).is_some());
        assert!(alarms.active().is_empty());
    }

    #[test]
    fn restored_alarms_are_not_raised_again() {
        let mut alarms = Alarms::default();
        alarms.raise(AlarmKind::Corrupt, "bafy", "x", at(7));
        let mut next = Alarms::from_active(alarms.active());
        assert_eq!(next.raise(AlarmKind::Corrupt, "bafy", "x", at(99)), None);
        assert_eq!(next.observe(AlarmKind::Corrupt, "bafy", Some("x"), HOUR, at(99)), None);
        assert_eq!(next.clear(AlarmKind::Corrupt, "bafy").unwrap().alarm.since, at(7));
    }

    #[test]
    fn restored_alarm_notifies_only_when_cleared() {
        let mut limit = RateLimit::new(HOUR);
        limit.resume(&fire("b", false).alarm);
        assert!(limit.due(at(9999)).is_empty());
        assert!(limit.offer(&fire("b", true), at(9999)).is_some());
        let mut alarms = Alarms::default();
        alarms.raise(AlarmKind::Cost, "volume", "x", at(0));
        assert!(alarms.mark_notified(AlarmKind::Cost, "volume"));
        assert!(!alarms.mark_notified(AlarmKind::Cost, "volume"));
        assert!(!alarms.mark_notified(AlarmKind::Cost, "another"));
    }

    #[test]
    fn hourly_notice_counts_suppressed_alarms() {
        let mut limit = RateLimit::new(HOUR);
        let told = |notice: Option<Notice>| notice.map(|n| (n.fire.cleared, n.held_back));
        assert_eq!(told(limit.offer(&fire("b", false), at(0))), Some((false, 0)));
        assert_eq!(told(limit.offer(&fire("b", true), at(60))), Some((true, 0)));

        for n in 2..5 {
            assert_eq!(told(limit.offer(&fire("b", false), at(n * 60))), None);
            assert_eq!(
                told(limit.offer(&fire("b", true), at(n * 60 + 1))),
                None,
                "a suppressed alarm sends no clear notice"
            );
        }

        assert_eq!(
            told(limit.offer(&fire("c", false), at(300))),
            Some((false, 0)),
            "other alarms are not suppressed"
        );
        assert!(limit.due(at(3600)).is_empty(), "a cleared alarm is not due");
        assert_eq!(told(limit.offer(&fire("b", false), at(3600))), Some((false, 3)));
    }

    #[test]
    fn active_alarm_is_notified_after_interval() {
        let mut limit = RateLimit::new(HOUR);
        limit.offer(&fire("b", false), at(0));
        limit.offer(&fire("b", true), at(1));
        assert_eq!(limit.offer(&fire("b", false), at(2)), None);
        assert!(limit.due(at(3599)).is_empty());
        let due = limit.due(at(3600));
        assert_eq!((due.len(), due[0].held_back, due[0].fire.cleared), (1, 0, false));
        assert!(limit.due(at(9999)).is_empty(), "the notice is sent once");
        assert!(limit.offer(&fire("b", true), at(10_000)).is_some());
    }

    #[test]
    fn failed_notice_is_retried_while_active() {
        let mut limit = RateLimit::new(HOUR);
        limit.offer(&fire("b", false), at(0));
        limit.failed(&fire("b", false));
        assert!(limit.due(at(3599)).is_empty());

        let due = limit.due(at(3600));
        assert_eq!((due.len(), due[0].held_back), (1, 0));
        limit.failed(&due[0].fire);
        assert_eq!(
            limit.offer(&fire("b", true), at(3700)),
            None,
            "an undelivered alarm sends no clear notice"
        );

        limit.failed(&fire("b", false));
        assert!(limit.due(at(9999)).is_empty());
    }

    #[test]
    fn notice_limiter_expires_entries_and_is_bounded() {
        let mut limit = RateLimit::new(HOUR);
        for n in 0..5000 {
            limit.offer(&fire(&n.to_string(), false), at(n));
        }
        assert!(limit.deliveries.len() <= MAX_TRACKED_ALARMS);

        for n in 0..5000 {
            limit.offer(&fire(&n.to_string(), true), at(5000));
        }
        limit.offer(&fire("x", false), at(20_000));
        assert_eq!(limit.deliveries.len(), 1);
    }

    proptest! {
        #[test]
        fn limiter_keeps_interval_and_loses_no_active_alarm(
            steps in prop::collection::vec((0..900i64, any::<bool>()), 1..200),
        ) {
            let mut limit = RateLimit::new(HOUR);
            let mut now = 0;
            let mut holds = false;
            let mut raised = 0u64;
            let mut accounted = 0u64;
            let mut last_notified = None;
            let mut is_reported_active = false;
            for (pause, raise) in steps {
                now += pause;
                let mut notices = limit.due(at(now));
                if raise != holds {
                    holds = raise;
                    raised += u64::from(raise);
                    notices.extend(limit.offer(&fire("b", !raise), at(now)));
                }
                for notice in notices {
                    is_reported_active = !notice.fire.cleared;
                    if is_reported_active {
                        prop_assert!(last_notified.is_none_or(|last| now - last >= 3600));
                        last_notified = Some(now);
                        accounted += 1 + notice.held_back;
                    }
                }
            }
            // After one more interval, an active alarm has been delivered with every occurrence
            // counted.
            for notice in limit.due(at(now + 3600)) {
                is_reported_active = true;
                accounted += 1 + notice.held_back;
            }
            prop_assert_eq!(is_reported_active, holds);
            if holds {
                prop_assert_eq!(accounted, raised);
            }
        }
    }
}
