//! `cairn stats`: exports the counters and gauges.
//!
//! Gauges that describe the volume's current state are refreshed here, just before the export.

use std::time::Duration;

use cairnfs_base::runtime::Worker;
use cairnfs_base::telemetry::{metrics, resident_bytes};
use cairnfs_base::types::error::Result;
use cairnfs_replication::BackendState;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::status::history::{GetStats, MetricsText};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;

use super::memory::{self, PartUse};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<GetStats>()];

impl Operation for GetStats {
    fn run(self, context: Context<'_>) -> Result<MetricsText> {
        let volume = context.volume;
        let status = GetStatus {}.run(context)?;
        Ok(MetricsText { text: render_metrics(volume, &status) })
    }
}

/// Updates, for each backend, the number of files that it lacks, and the time of the newest state
/// for which it has all the data.
fn update_coverage_gauges(status: &VolumeStatus) {
    metrics().clear_backend_coverage();

    for backend in &status.safety.backends {
        let time = backend.whole.as_ref().and_then(|whole| whole.time.parse().ok());
        let time_s = time.map_or(0, jiff::Timestamp::as_second);
        let missing_files = backend.total_files.saturating_sub(backend.files);
        metrics().backend_coverage(&backend.id, time_s, gauge_value(missing_files));
    }
}

/// Refreshes the gauges and returns all metrics as text. Makes no backend requests.
fn render_metrics(volume: &Volume, status: &VolumeStatus) -> String {
    metrics().replication_state.set(match status.state {
        VolumeState::Ok => 0,
        VolumeState::Degraded => 1,
        VolumeState::AtRisk => 2,
    });

    update_process_gauges(volume);
    update_store_gauges(volume);
    update_replication_gauges(volume);
    update_coverage_gauges(status);
    update_checkpoint_gauges(volume);
    metrics().encode()
}

/// Converts a count to the signed type of a gauge, saturating at its maximum.
fn gauge_value(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Updates the gauges of the daemon's memory, threads and open files.
fn update_process_gauges(volume: &Volume) {
    let metrics = metrics();
    let (dirty, in_memory) = volume.vfs.dirty_bytes();
    metrics.vfs_dirty_bytes.set(gauge_value(dirty));
    metrics.vfs_memory_bytes.set(gauge_value(in_memory));
    for PartUse { name, limit, used } in memory::parts(volume) {
        metrics.memory_part(name, gauge_value(limit), used.map(gauge_value));
    }

    for (name, status) in Worker::statuses() {
        metrics.workers(name, "running", status.running);
        metrics.workers(name, "panicked", status.panicked);
    }

    let (resident, peak) = resident_bytes();
    metrics.daemon_resident_bytes.set(gauge_value(resident));
    metrics.daemon_most_resident_bytes.set(gauge_value(peak));
    metrics.vfs_nodes.set(gauge_value(volume.vfs.nodes_held()));
    metrics.vfs_open_files.set(gauge_value(volume.vfs.open_handles()));
}

fn update_store_gauges(volume: &Volume) {
    let metrics = metrics();
    match volume.store.usage() {
        Ok(usage) => {
            metrics.store_used_bytes.set(gauge_value(usage.used_bytes));
            metrics.store_available_bytes.set(gauge_value(usage.available_bytes));
            metrics.store_capacity_bytes.set(gauge_value(usage.capacity_bytes));
        }
        Err(error) => tracing::warn!(%error, "cannot read the local store's disk usage"),
    }

    cairnfs_volume::workers::eviction::update_gauges(volume);
}

fn update_replication_gauges(volume: &Volume) {
    let metrics = metrics();
    let stats = volume.namespace.stats();
    let [below_min, below_target, ..] = stats.pins_by_state;
    metrics.replication_queue_length.set(gauge_value(stats.queued));
    metrics.replication_queue_failed.set(gauge_value(stats.failed));
    metrics.replication_pins_below_min.set(gauge_value(below_min));
    metrics.replication_pins_below_target.set(gauge_value(below_target));

    let is_writable = |state| matches!(state, BackendState::Up | BackendState::Degraded);
    let statuses = volume.registry.statuses();
    let unavailable = statuses.iter().filter(|status| !is_writable(status.state)).count();
    metrics.replication_backends_away.set(gauge_value(unavailable as u64));
}

/// Updates the age and the copies of the newest checkpoint, and how far a follower lags behind.
fn update_checkpoint_gauges(volume: &Volume) {
    let metrics = metrics();
    let checkpoint = volume.checkpointer.status();
    metrics.checkpoint_age_seconds.set(gauge_value(checkpoint.age_s));
    metrics.checkpoint_copies.set(i64::from(checkpoint.copies));

    let lag_s = match &volume.follower {
        Some(follower) => {
            let lag_ms = cairnfs_volume::safety::following(follower).lag_ms;
            lag_ms.map_or(f64::INFINITY, |ms| Duration::from_millis(ms).as_secs_f64())
        }
        None => 0.0,
    };
    metrics.follower_lag_seconds.set(lag_s);
}
