//! Samples the metrics that `cairn history` shows.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::{Micros, Usage};
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::BackendId;
use cairnfs_metadata::{History, Metric, Namespace};
use cairnfs_replication::{BackendStatus, Registry};

use crate::handle::Volume;

const SAMPLE_INTERVAL: Duration = Duration::from_mins(1);

/// Interval between saves of the history file, which bounds the samples lost in a crash.
const SAVE_INTERVAL: Duration = Duration::from_mins(10);

/// The save interval while the volume is idle, long enough for its disk to spin down.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_hours(24);

/// The backend label of the samples that describe the whole volume.
const NO_BACKEND: &str = "";

/// Records a sample of the metrics once a minute.
pub(crate) struct MetricsSampler {
    history: Arc<History>,
    clock: Arc<dyn Clock>,
    last_sample: Option<Instant>,
    last_save: Instant,
    /// Each backend's count of failed calls at the previous sample.
    failed_calls: HashMap<BackendId, u64>,
}

#[expect(clippy::cast_precision_loss, reason = "a chart needs no more than 15 digits")]
fn to_f64(value: u64) -> f64 {
    value as f64
}

/// Returns the samples that describe the whole volume, in the form that [`History::add`] takes.
fn volume_samples(namespace: &Namespace, registry: &Registry) -> Vec<(Metric, &'static str, f64)> {
    let stats = namespace.stats();
    let [below_min, below_target, ..] = stats.pins_by_state;
    let mut samples = vec![
        (Metric::Files, NO_BACKEND, to_f64(stats.files)),
        (Metric::FileBytes, NO_BACKEND, to_f64(stats.bytes)),
        (Metric::BelowMin, NO_BACKEND, to_f64(below_min)),
        (Metric::BelowTarget, NO_BACKEND, to_f64(below_target)),
        (Metric::Queue, NO_BACKEND, to_f64(stats.queued)),
    ];

    let (Micros(cost_micros), _) = registry.backend_table().read().costs();
    if cost_micros > 0 {
        samples.push((Metric::Cost, NO_BACKEND, to_f64(cost_micros) / 1e6));
    }
    samples
}

impl MetricsSampler {
    pub fn new(volume: &Volume) -> Self {
        Self {
            history: Arc::clone(&volume.history),
            clock: Arc::clone(&volume.clock),
            last_sample: None,
            last_save: Instant::now(),
            failed_calls: HashMap::new(),
        }
    }

    /// Records a sample if one is due. `local_usage` returns the space usage of the local store.
    pub fn sample_if_due(
        &mut self,
        namespace: &Namespace,
        registry: &Registry,
        statuses: &[BackendStatus],
        local_usage: impl FnOnce() -> Option<Usage>,
    ) {
        let since_last_sample = self.last_sample.map(|last| last.elapsed());
        if since_last_sample.is_some_and(|since_last_sample| since_last_sample < SAMPLE_INTERVAL) {
            return;
        }

        self.last_sample = Some(Instant::now());
        let mut samples = volume_samples(namespace, registry);
        if let Some(space) = local_usage() {
            if let Some(used) = space.used_bytes {
                samples.push((Metric::BackendBytes, "local", to_f64(used)));
            }
            if let Some(free) = space.available_bytes {
                samples.push((Metric::BackendFreeBytes, "local", to_f64(free)));
            }
        }

        for status in statuses {
            let id = status.id.as_str();
            samples.push((Metric::BackendBytes, id, to_f64(status.used)));
            if let Some(free) = status.usage.available_bytes {
                samples.push((Metric::BackendFreeBytes, id, to_f64(free)));
            }
            if !status.latency.is_zero() {
                samples.push((Metric::BackendReadMs, id, status.latency.as_secs_f64() * 1e3));
            }

            let failed_calls = status.errors.values().sum::<u64>();
            let previous_failures = self.failed_calls.insert(status.id.clone(), failed_calls);
            if let Some(previous_failures) = previous_failures
                && let Some(since_last_sample) = since_last_sample
            {
                let minutes = since_last_sample.as_secs_f64() / 60.0;
                let new_failures = to_f64(failed_calls.saturating_sub(previous_failures));
                samples.push((Metric::BackendErrors, id, new_failures / minutes));
            }
        }

        self.history.add(self.clock.now(), &samples);

        let save_interval =
            if registry.activity().is_idle() { IDLE_SAVE_INTERVAL } else { SAVE_INTERVAL };
        if self.last_save.elapsed() >= save_interval {
            self.last_save = Instant::now();
            save(&self.history);
        }
    }
}

/// Saves the history. Nothing depends on it, so a failure is only logged.
pub(crate) fn save(history: &History) {
    if let Err(error) = history.save() {
        tracing::warn!(%error, "cannot save the metrics history");
    }
}
