//! `cairn stats`: exports the counters and gauges.

use std::time::Duration;

use super::memory::{self, PartUse};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::protocol::operations::status::history::{GetStats, MetricsText};
use crate::replication::BackendState;
use crate::runtime::Worker;
use crate::telemetry::{metrics, resident_bytes};
use crate::types::error::Result;
use crate::volume::Volume;
use crate::volume::safety::Assessor;

pub(crate) const OPERATIONS: &[Registered] = &[register::<GetStats>()];

impl Operation for GetStats {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<MetricsText> {
        Ok(MetricsText { text: stats(volume) })
    }
}

fn update_coverage(volume: &Volume) {
    let backends = Assessor::new(volume).assess().backends;
    metrics().clear_backend_coverage();

    for backend in &backends {
        let time = backend.whole.as_ref().and_then(|whole| whole.time.parse().ok());
        let time_s = time.map_or(0, jiff::Timestamp::as_second);
        let lacking = backend.total_files.saturating_sub(backend.files);
        metrics().backend_coverage(&backend.id, time_s, lacking.try_into().unwrap_or(i64::MAX));
    }
}

/// Refreshes the gauges and returns all metrics as text. Makes no backend requests.
fn stats(volume: &Volume) -> String {
    let metrics = metrics();
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let (dirty, memory) = volume.vfs.dirty_bytes();
    metrics.vfs_dirty_bytes.set(number(dirty));
    metrics.vfs_memory_bytes.set(number(memory));
    for PartUse { name: part, limit: bound, used } in memory::parts(volume) {
        metrics.memory_part(part, number(bound), used.map(number));
    }

    for (name, status) in Worker::statuses() {
        metrics.workers(name, "running", status.running);
        metrics.workers(name, "panicked", status.panicked);
    }

    let (resident, peak) = resident_bytes();
    metrics.daemon_resident_bytes.set(number(resident));
    metrics.daemon_most_resident_bytes.set(number(peak));
    metrics.vfs_nodes.set(number(volume.vfs.nodes_held()));
    metrics.vfs_open_files.set(number(volume.vfs.open_handles()));

    match volume.store.usage() {
        Ok(usage) => {
            metrics.store_used_bytes.set(number(usage.used_bytes));
            metrics.store_available_bytes.set(number(usage.available_bytes));
            metrics.store_capacity_bytes.set(number(usage.capacity_bytes));
        }
        Err(error) => tracing::warn!(%error, "cannot read the local store's disk usage"),
    }

    crate::volume::workers::eviction::update_gauges(volume);
    let stats = volume.namespace.stats();
    let [below_min, below_target, ..] = stats.pins_by_state;
    metrics.replication_queue_length.set(number(stats.queued));
    metrics.replication_queue_failed.set(number(stats.failed));
    metrics.replication_pins_below_min.set(number(below_min));
    metrics.replication_pins_below_target.set(number(below_target));

    let is_writable = |state| matches!(state, BackendState::Up | BackendState::Degraded);
    let statuses = volume.registry.statuses();
    let unavailable = statuses.iter().filter(|status| !is_writable(status.state)).count();
    metrics.replication_backends_away.set(number(unavailable as u64));
    update_coverage(volume);
    let checkpoint = volume.checkpointer.status();
    metrics.checkpoint_age_seconds.set(number(checkpoint.age_s));
    metrics.checkpoint_copies.set(i64::from(checkpoint.copies));

    if let Some(follower) = &volume.follower {
        let lag_ms = crate::volume::safety::following(follower).lag_ms;
        metrics
            .follower_lag_seconds
            .set(lag_ms.map_or(f64::INFINITY, |ms| Duration::from_millis(ms).as_secs_f64()));
    } else {
        metrics.follower_lag_seconds.set(0.0);
    }

    metrics.encode()
}
