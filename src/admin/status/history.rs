//! `cairn history`, and what is measured for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::admin::pin::list::usage;
use crate::api::Failure;
use crate::backends::Usage;
use crate::metadata::{History, HistoryQuery, Metric, Namespace};
use crate::replication::{BackendStatus, Registry};
use crate::runtime::Clock;
use crate::types::BackendId;
use crate::volume::open::Volume;

/// Between two measurements.
const EVERY: Duration = Duration::from_mins(1);
/// Between two writes of the file; a killed daemon forgets no more.
const SAVE: Duration = Duration::from_mins(10);
/// The same while the volume is idle, so that its disk can sleep.
const IDLE_SAVE: Duration = Duration::from_hours(24);
/// A question without `from` is about so many seconds.
const DAY: i64 = 86_400;

/// Measures every minute.
pub(crate) struct Measurer {
    history: Arc<History>,
    clock: Arc<dyn Clock>,
    measured: Option<Instant>,
    saved: Instant,
    /// Failed calls that were counted already.
    failed: HashMap<BackendId, u64>,
}

#[expect(clippy::cast_precision_loss, reason = "a chart needs no more than 15 digits")]
fn number(value: u64) -> f64 {
    value as f64
}

impl Measurer {
    pub fn new(volume: &Volume) -> Self {
        Self {
            history: Arc::clone(&volume.history),
            clock: Arc::clone(&volume.clock),
            measured: None,
            saved: Instant::now(),
            failed: HashMap::new(),
        }
    }

    /// Measures when it is time to. `local`: the space of the volume's own store.
    pub fn look(
        &mut self,
        namespace: &Namespace,
        registry: &Registry,
        statuses: &[BackendStatus],
        local: impl FnOnce() -> Option<Usage>,
    ) {
        let since = self.measured.map(|at| at.elapsed());
        if since.is_some_and(|since| since < EVERY) {
            return;
        }
        self.measured = Some(Instant::now());
        let stats = namespace.stats();
        let [below_min, below_target, ..] = stats.pins_by_state;
        let mut all = vec![
            (Metric::Files, "", number(stats.files)),
            (Metric::FileBytes, "", number(stats.bytes)),
            (Metric::BelowMin, "", number(below_min)),
            (Metric::BelowTarget, "", number(below_target)),
            (Metric::Queue, "", number(stats.queued)),
        ];
        let costs = registry.fleet().read().costs().0;
        if costs.0 > 0 {
            all.push((Metric::Cost, "", number(costs.0) / 1e6));
        }
        if let Some(space) = local() {
            all.extend(space.used_bytes.map(|n| (Metric::BackendBytes, "local", number(n))));
            all.extend(
                space.available_bytes.map(|n| (Metric::BackendFreeBytes, "local", number(n))),
            );
        }
        for status in statuses {
            let id = status.id.as_str();
            all.push((Metric::BackendBytes, id, number(status.used)));
            let free = status.usage.available_bytes;
            all.extend(free.map(|free| (Metric::BackendFreeBytes, id, number(free))));
            if !status.latency.is_zero() {
                all.push((Metric::BackendReadMs, id, status.latency.as_secs_f64() * 1e3));
            }
            let failed = status.errors.values().sum::<u64>();
            let before = self.failed.insert(status.id.clone(), failed);
            if let (Some(before), Some(since)) = (before, since) {
                let minutes = since.as_secs_f64() / 60.0;
                let more = number(failed.saturating_sub(before));
                all.push((Metric::BackendErrors, id, more / minutes));
            }
        }
        self.history.add(self.clock.now(), &all);
        if self.saved.elapsed() >= if registry.activity().is_idle() { IDLE_SAVE } else { SAVE } {
            self.saved = Instant::now();
            save(&self.history);
        }
    }
}

/// Nothing depends on it: what cannot be written is only told.
pub(crate) fn save(history: &History) {
    if let Err(error) = history.save() {
        tracing::warn!(%error, "how the volume was cannot be stored");
    }
}

/// The numbers of a time.
pub(crate) fn ask(
    volume: &Volume,
    metrics: &[String],
    (from, to): (Option<i64>, Option<i64>),
    points: u16,
) -> Result<Value, Failure> {
    let known = |name: &String| {
        Metric::from_name(name).ok_or_else(|| {
            let all: Vec<&str> = Metric::ALL.iter().map(|metric| metric.as_str()).collect();
            let name = name.escape_debug();
            usage(format!("there is no metric `{name}`; there are: {}", all.join(", ")))
        })
    };
    let metrics = metrics.iter().map(known).collect::<Result<Vec<Metric>, Failure>>()?;
    let to = to.unwrap_or_else(|| volume.clock.now().seconds);
    let from = from.unwrap_or(to.saturating_sub(DAY));
    if from > to {
        return Err(usage("it ends before it begins"));
    }
    let query = HistoryQuery { from, to, points: usize::from(points) };
    let (step, series) = volume.history.ask(&metrics, &query);
    let series = series.iter().map(|series| {
        json!({
            "metric": series.metric.as_str(), "unit": series.metric.unit().as_str(),
            "backend": Some(&series.backend).filter(|backend| !backend.is_empty()),
            "newest": series.newest, "points": series.points,
        })
    });
    Ok(json!({ "from": from, "to": to, "step_s": step, "series": series.collect::<Vec<_>>() }))
}
