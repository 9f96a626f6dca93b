//! Monitors a mounted volume: emits an event when a backend changes state, and raises alarms for
//! conditions that need attention. The monitor makes no backend requests.
//!
//! One thread polls the state that the other components keep. Cheap checks run on every poll, and
//! those that read the disk run less often. An alarm about a threshold has hysteresis: it is raised
//! at the limit, and cleared only well below it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::Usage;
use cairnfs_base::runtime::{Shutdown, SpaceReserve, Worker, buffers, trim_heap};
use cairnfs_base::telemetry::{metrics, resident_bytes};
use cairnfs_base::types::{BackendId, ByteSize, Cid, counted};
use cairnfs_metadata::{EventKind, Namespace};
use cairnfs_replication::machine::DomainSet;
use cairnfs_replication::{
    Alarm, AlarmKind, BackendState, BackendStatus, Events, Evictor, PolicyBook, Registry,
};
use cairnfs_store::{LocalStore, space_reserve};
use parking_lot::RwLock;

use super::eviction;
use super::idle::IdleDetector;
use super::metrics_history::MetricsSampler;
use crate::backend::disks::DiskWatcher;
use crate::backend::spending;
use crate::backend::spending::Spending;
use crate::config::{EventsConfig, RuntimeSettings};
use crate::folder_check::inode_shortage;
use crate::handle::Volume;
use crate::safety::Assessor;

/// Interval between checks while the volume is active.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// While the volume is idle, only the idle detector runs this often. The rest runs every
/// [`SLOW_CHECK_INTERVAL`].
const IDLE_POLL: Duration = Duration::from_secs(1);
/// Interval between the more expensive checks: disk space, and pins with a corruption alarm.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between saves of the monthly usage, which bounds the usage lost in a crash.
const SPENDING_SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The save interval while the volume is idle, long enough for its disk to spin down.
const IDLE_SPENDING_SAVE_INTERVAL: Duration = Duration::from_hours(24);
/// Hysteresis of the disk-full alarm, in percentage points below its threshold.
const FULL_MARGIN_PERCENT: u64 = 5;

/// Hysteresis of the other thresholds: the limit divided by this number, which is 5%.
const HYSTERESIS_DIVISOR: u64 = 20;

/// The state of the monitor thread: the components that it watches, and what it saw at its last
/// check.
pub struct Monitor {
    events: Events,
    registry: Arc<Registry>,
    namespace: Arc<Namespace>,
    store: Arc<LocalStore>,
    evictor: Arc<Evictor>,
    config: EventsConfig,
    runtime_settings: Arc<RwLock<RuntimeSettings>>,
    /// The state of each backend at the last check.
    states: HashMap<BackendId, BackendState>,
    /// The number of pins with too few copies at the last check, if an unplugged disk is the cause
    /// or is still catching up.
    pins_awaiting_disk: Option<u64>,
    last_slow_check: Option<Instant>,
    /// The backends' monthly usage, as it was last saved.
    saved_spending: Spending,
    spending_saved_at: Instant,
    sampler: MetricsSampler,
    /// Judges how safe the volume's data is.
    assessor: Assessor,
    disks: DiskWatcher,
    policies: Arc<PolicyBook>,
    /// The disk space that is set aside so that files can be deleted on a full disk. `None` on a
    /// read-only mount.
    reserve: Option<SpaceReserve>,
}

/// Returns the event for a backend's state transition. A healthy initial state produces none.
fn transition_event(before: Option<BackendState>, state: BackendState) -> Option<EventKind> {
    use BackendState::{Degraded, Down, Full, ReadOnly, Up};

    if before == Some(state) {
        return None;
    }

    match (before, state) {
        (None, Up | ReadOnly) => None,
        (_, Down) => Some(EventKind::BackendDown),
        (_, Degraded) => Some(EventKind::BackendDegraded),
        (_, Full) => Some(EventKind::BackendFull),
        (_, ReadOnly) => Some(EventKind::BackendReadOnly),
        (_, Up) => Some(EventKind::BackendBack),
    }
}

/// Returns the percentage of the capacity in use, rounded down, or `None` if unknown.
fn percent_used(usage: &Usage) -> Option<u64> {
    let capacity = usage.capacity_bytes.filter(|capacity| *capacity > 0)?;
    let used = match (usage.available_bytes, usage.used_bytes) {
        (Some(available), _) => capacity.saturating_sub(available),
        (None, Some(used)) => used,
        (None, None) => return None,
    };
    u64::try_from(u128::from(used) * 100 / u128::from(capacity)).ok()
}

/// Returns the space usage of the local store, if available.
fn local_space(store: &LocalStore) -> Option<Usage> {
    let usage = store.usage().ok()?;
    Some(Usage {
        used_bytes: Some(usage.used_bytes),
        capacity_bytes: Some(usage.capacity_bytes),
        available_bytes: Some(usage.available_bytes),
    })
}

/// The state of the condition behind an alarm.
#[derive(Debug, PartialEq, Eq)]
enum AlarmCondition {
    /// The alarm is raised, with this detail.
    Present(String),
    /// Just below the threshold. The alarm keeps its current state to avoid flapping.
    NearLimit,
    /// The alarm is cleared.
    Absent,
}

/// Compares `value` with `limit`, with a hysteresis of 5%.
fn threshold_condition(value: u64, limit: u64, message: impl Fn() -> String) -> AlarmCondition {
    if value >= limit {
        AlarmCondition::Present(message())
    } else if value >= limit - limit / HYSTERESIS_DIVISOR {
        AlarmCondition::NearLimit
    } else {
        AlarmCondition::Absent
    }
}

/// Checks a location's usage against its disk capacity and its configured byte limits: `alarm`
/// only raises the alarm, while at `stop` the location accepts no new copies.
fn capacity_condition(
    usage: &Usage,
    used: u64,
    alarm: u64,
    stop: Option<u64>,
    max_percent: u64,
) -> AlarmCondition {
    let bytes = ByteSize(used);
    let stopped = stop.map_or(AlarmCondition::Absent, |stop| {
        threshold_condition(used, stop, || {
            format!("{bytes} used and stop= is {}; it accepts no new copies", ByteSize(stop))
        })
    });
    let alarmed = threshold_condition(used, alarm, || {
        format!("{bytes} used; the alarm threshold is {}", ByteSize(alarm))
    });
    let full = match percent_used(usage) {
        Some(percent) if percent >= max_percent => {
            AlarmCondition::Present(format!("{percent} % of its space is used"))
        }
        Some(percent) if percent + FULL_MARGIN_PERCENT >= max_percent => AlarmCondition::NearLimit,
        _ => AlarmCondition::Absent,
    };

    let conditions = [stopped, alarmed, full];
    let near_limit = conditions.contains(&AlarmCondition::NearLimit);
    let present = conditions.into_iter().find(|cause| matches!(cause, AlarmCondition::Present(_)));
    present.unwrap_or(if near_limit { AlarmCondition::NearLimit } else { AlarmCondition::Absent })
}

/// Frees idle buffers. Above three quarters of the memory `budget`, also releases the heap's free
/// pages, which cost a page fault when they are used again.
fn release_memory(budget: u64) {
    buffers::trim();
    let (resident, _) = resident_bytes();
    if resident > budget / 4 * 3 {
        trim_heap();
    }
}

impl Monitor {
    /// Starts the monitor thread.
    pub fn start(volume: &Volume) -> std::io::Result<()> {
        let mut monitor = Self {
            events: volume.events.clone(),
            registry: Arc::clone(&volume.registry),
            namespace: Arc::clone(&volume.namespace),
            store: Arc::clone(&volume.store),
            evictor: Arc::clone(&volume.evictor),
            config: volume.config.events.clone(),
            runtime_settings: Arc::clone(&volume.runtime_settings),
            states: HashMap::new(),
            pins_awaiting_disk: None,
            last_slow_check: None,
            saved_spending: Spending::new(),
            spending_saved_at: Instant::now(),
            sampler: MetricsSampler::new(volume),
            assessor: Assessor::new(volume),
            disks: DiskWatcher::new(&volume.dir, &volume.registry),
            policies: Arc::clone(volume.replicator.policies()),
            reserve: (!volume.vfs.is_read_only()).then(|| space_reserve(volume.store.root())),
        };

        let shutdown: Shutdown = volume.shutdown.clone();
        let mut detector = IdleDetector::new(volume);
        let activity = volume.registry.activity().clone();
        let budget = volume.memory.budget;
        Worker::new("cairn-watch").run(move || {
            while !shutdown.wait(if activity.is_idle() { IDLE_POLL } else { CHECK_INTERVAL }) {
                detector.poll();
                release_memory(budget);
                if !activity.is_idle() || monitor.is_slow_check_due() {
                    monitor.check();
                }
            }
        })
    }

    fn is_slow_check_due(&self) -> bool {
        self.last_slow_check.is_none_or(|last| last.elapsed() >= SLOW_CHECK_INTERVAL)
    }

    fn check(&mut self) {
        // Add the latest requests and downloads to this month's usage, and save that at intervals.
        self.registry.settle_spending();
        let save_interval = if self.registry.activity().is_idle() {
            IDLE_SPENDING_SAVE_INTERVAL
        } else {
            SPENDING_SAVE_INTERVAL
        };
        if self.spending_saved_at.elapsed() >= save_interval {
            self.spending_saved_at = Instant::now();
            spending::save_if_changed(&self.namespace, &self.registry, &mut self.saved_spending);
        }

        let statuses = self.registry.statuses();
        self.check_backends(&statuses);
        self.check_below_min();
        self.assessor.observe(&self.events, Duration::from_secs(self.config.alarm_after_s));

        let local = || local_space(&self.store);
        self.sampler.sample_if_due(&self.namespace, &self.registry, &statuses, local);

        if self.is_slow_check_due() {
            self.last_slow_check = Some(Instant::now());
            self.check_capacity(&statuses);
            self.check_costs();
            self.disks.update(self.policies.base().target.into());
            if let Some(reserve) = &self.reserve {
                reserve.claim();
            }
            self.clear_repaired_alarms();
        }

        let active = self.events.alarms().len();
        metrics().replication_alarms_active.set(i64::try_from(active).unwrap_or(i64::MAX));
    }

    fn check_backends(&mut self, statuses: &[BackendStatus]) {
        let alarm_delay = Duration::from_secs(self.config.alarm_after_s);
        let alarms = self.events.alarms();
        for status in statuses {
            let before = self.states.insert(status.id.clone(), status.state);
            if let Some(kind) = transition_event(before, status.state) {
                self.events.emit_at(kind, &status.id, status.id.as_str(), &status.last_error);
            }

            let id = status.id.as_str();
            let is_outage =
                status.state == BackendState::Down && !self.registry.is_unplugged(&status.id);
            let cause = is_outage
                .then(|| self.assessor.describe_outage(|context| context.alarm_detail(status)));
            let is_active =
                |alarm: &Alarm| alarm.kind == AlarmKind::BackendDown && alarm.subject == id;
            if status.state != BackendState::Down && alarms.iter().any(is_active) {
                // This only updates the detail, so that the cleared alarm does not describe an
                // outage.
                let detail = format!("Backend \"{id}\" is reachable again");
                self.events.raise(AlarmKind::BackendDown, id, &detail);
            }
            self.events.observe(AlarmKind::BackendDown, id, cause.as_deref(), alarm_delay);
        }

        self.forget_removed_backends(statuses);
    }

    /// Clears the state and the alarms of the backends that are no longer in `statuses`.
    fn forget_removed_backends(&mut self, statuses: &[BackendStatus]) {
        let removed: Vec<BackendId> = self
            .states
            .keys()
            .filter(|id| !statuses.iter().any(|status| status.id == **id))
            .cloned()
            .collect();
        for id in removed {
            self.states.remove(&id);
            self.events.clear(AlarmKind::BackendDown, id.as_str());
            self.events.clear(AlarmKind::Capacity, id.as_str());
        }
    }

    /// Returns whether `count` pins below their minimum only wait for a removable disk, which is
    /// either unplugged or catching up.
    fn awaits_disk(&mut self, count: u64) -> bool {
        let has_enough_locations = || {
            let policy = self.policies.base();
            self.registry.locations().configured(&DomainSet::default(), &policy)
                >= usize::from(policy.min)
        };
        let is_unplugged = count > 0 && self.registry.awaits_only_disks() && has_enough_locations();

        // After the disk has returned, the count stays tracked until it reaches 0. The disk counts
        // as catching up for as long as that count falls.
        let before = self.pins_awaiting_disk;
        self.pins_awaiting_disk =
            (is_unplugged || (before.is_some() && count > 0)).then_some(count);
        is_unplugged || before.is_some_and(|before| count < before)
    }

    fn check_below_min(&mut self) {
        // The first state is "below the minimum".
        let [count, ..] = self.namespace.stats().pins_by_state;
        let is_below_min = !self.awaits_disk(count) && count > 0 && !self.registry.is_following();
        let files = counted(count, "file has", "files have");
        let cause = is_below_min.then(|| format!("{files} fewer copies than the policy's minimum"));
        let delay = Duration::from_secs(self.config.alarm_after_s);
        self.events.observe(AlarmKind::BelowMin, "volume", cause.as_deref(), delay);
    }

    /// Raises the alarm while its condition holds, and clears it once the value is well below the
    /// limit.
    fn update_alarm(&self, kind: AlarmKind, subject: &str, cause: &AlarmCondition) {
        match cause {
            AlarmCondition::Present(detail) => self.events.raise(kind, subject, detail),
            AlarmCondition::NearLimit => {}
            AlarmCondition::Absent => self.events.clear(kind, subject),
        }
    }

    fn check_capacity(&self, statuses: &[BackendStatus]) {
        let max_percent = self.config.full_percent;
        let capacity = self.runtime_settings.read().capacity.clone();
        self.check_local_capacity(capacity.local_alarm_bytes.into());

        for status in statuses {
            let cause = capacity_condition(
                &status.usage,
                status.used,
                status.settings.alarm_bytes,
                status.settings.stop_bytes,
                max_percent,
            );
            self.update_alarm(AlarmKind::Capacity, status.id.as_str(), &cause);
        }

        let bytes = self.namespace.holdings.bytes_without_holes();
        let limit = u64::from(capacity.alarm_bytes);
        let message = || {
            let bytes = ByteSize(bytes);
            let limit = ByteSize(limit);
            format!("{bytes} of files, capacity.alarm_bytes is {limit}; writes continue")
        };
        self.update_alarm(
            AlarmKind::Capacity,
            "volume",
            &threshold_condition(bytes, limit, message),
        );
    }

    /// Checks the local store's disk and, if the store is a cache, its budget.
    fn check_local_capacity(&self, alarm_bytes: u64) {
        let Some(mut space) = local_space(&self.store) else { return };
        let used = space.used_bytes.unwrap_or_default();
        // A cache fills its disk by design. Data that it cannot evict has other alarms.
        if self.store.budget().is_some() {
            space.available_bytes = space.available_bytes.map(|free| free.saturating_add(used));
        }

        let cause = match inode_shortage(self.store.root()) {
            Some(shortage) => AlarmCondition::Present(shortage),
            None => capacity_condition(&space, used, alarm_bytes, None, self.config.full_percent),
        };
        self.update_alarm(AlarmKind::Capacity, BackendId::local().as_str(), &cause);

        if let Some(budget) = self.store.budget() {
            let ignored = self.namespace.stats().ignored_bytes;
            let reason = eviction::over_budget_reason(used, ignored, budget, &self.evictor.state());
            let reason = reason.map(|reason| format!("{reason}; writes continue"));
            let delay = Duration::from_secs(self.config.alarm_after_s);
            self.events.observe(AlarmKind::Capacity, "cache", reason.as_deref(), delay);
        } else {
            self.events.clear(AlarmKind::Capacity, "cache");
        }
    }

    fn check_costs(&self) {
        let backend_table = self.registry.backend_table().read();
        let (costs, ceiling) = backend_table.costs();
        let used_up = backend_table.used_up();
        drop(backend_table);

        let forecast = self.registry.cost_forecast();
        let cause = ceiling.map_or(AlarmCondition::Absent, |ceiling| {
            let message = || {
                format!(
                    "copies cost {costs} a month ({used_up} of it for reads and requests so \
                     far; forecast total {forecast}), capacity.cost_ceiling is {ceiling}; copies \
                     that policies require are still made, on cheaper backends where possible"
                )
            };
            // Costs that equal the ceiling are still allowed.
            threshold_condition(costs.0, ceiling.0.saturating_add(1), message)
        });
        self.update_alarm(AlarmKind::Cost, "volume", &cause);
    }

    /// Clears the corruption alarms of pins that have a good replica again or were deleted.
    fn clear_repaired_alarms(&self) {
        let alarms = self.events.alarms();
        for alarm in alarms.iter().filter(|alarm| alarm.kind == AlarmKind::Corrupt) {
            let Ok(root) = alarm.subject.parse::<Cid>() else { continue };
            match self.namespace.content(&root) {
                Ok(Some(record)) if record.is_pin() && record.good_copies().next().is_none() => {}
                Ok(_) => self.events.clear(AlarmKind::Corrupt, &alarm.subject),
                Err(error) => tracing::warn!(%error, "cannot recheck a corruption alarm"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_changes_and_bad_start_emit_events() {
        use BackendState::{Degraded, Down, Full, ReadOnly, Up};

        for (before, now, wanted) in [
            (None, Up, None),
            (None, ReadOnly, None),
            (None, Down, Some(EventKind::BackendDown)),
            (Some(Up), Up, None),
            (Some(Up), Degraded, Some(EventKind::BackendDegraded)),
            (Some(Degraded), Down, Some(EventKind::BackendDown)),
            (Some(Down), Down, None),
            (Some(Down), Up, Some(EventKind::BackendBack)),
            (Some(Down), Full, Some(EventKind::BackendFull)),
            (Some(Up), ReadOnly, Some(EventKind::BackendReadOnly)),
        ] {
            assert_eq!(transition_event(before, now), wanted, "{before:?} {now:?}");
        }
    }

    #[test]
    fn percent_used_prefers_free_space() {
        let usage = |used_bytes, capacity_bytes, available_bytes| Usage {
            used_bytes,
            capacity_bytes,
            available_bytes,
        };
        assert_eq!(percent_used(&usage(Some(1), Some(200), Some(21))), Some(89));
        assert_eq!(percent_used(&usage(Some(50), Some(200), None)), Some(25));
        assert_eq!(percent_used(&usage(None, Some(200), None)), None);
        assert_eq!(percent_used(&usage(Some(9), Some(0), Some(0))), None);
        assert_eq!(percent_used(&usage(None, Some(u64::MAX), Some(0))), Some(100));
    }

    #[test]
    fn capacity_alarm_has_thresholds_and_hysteresis() {
        let disk = |available| Usage {
            used_bytes: None,
            capacity_bytes: Some(1000),
            available_bytes: Some(available),
        };
        let cause =
            |available, used, stop| capacity_condition(&disk(available), used, 100, stop, 90);
        assert_eq!(cause(500, 94, None), AlarmCondition::Absent);
        assert_eq!(cause(500, 95, None), AlarmCondition::NearLimit);

        let message = |cause| match cause {
            AlarmCondition::Present(message) => message,
            other => panic!("{other:?}"),
        };
        assert!(message(cause(500, 100, None)).contains("the alarm threshold is"));
        assert!(message(cause(500, 100, Some(50))).contains("it accepts no new copies"));
        assert!(message(cause(100, 0, None)).contains("90 % of its space"));
        assert_eq!(cause(120, 0, None), AlarmCondition::NearLimit);
    }
}
