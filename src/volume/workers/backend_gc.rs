//! Runs garbage collection on the backends at the configured interval.
//!
//! Each backend has its own time for the next pass. A pass that fails or leaves work undone is
//! repeated sooner. Every pass is followed by a check that a recovery could still start from that
//! backend.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Clock, Next, Schedule, Shutdown, Worker};
use cairnfs_base::types::{BackendId, ByteSize, Timestamp};
use cairnfs_metadata::EventKind;
use cairnfs_replication::{
    BackendCollector, CollectMode, Collected, Events, Registry, ReplicationError,
};
use parking_lot::RwLock;

use super::overdue;
use super::recovery_check::RecoveryCheck;
use crate::config::{ReplicationConfig, RuntimeSettings};
use crate::handle::Volume;

/// The interval at which the worker checks whether a pass is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after startup and after an incomplete pass, which allows other replicas to be verified.
const FOLLOW_UP_DELAY: Duration = Duration::from_mins(10);

/// Delay after a failed pass.
const RETRY_DELAY: Duration = Duration::from_hours(1);

/// Returns the interval between passes and the grace period before an unreferenced block is
/// deleted, or `None` if automatic collection is disabled.
pub fn interval_and_grace(config: &ReplicationConfig) -> Option<(Duration, Duration)> {
    let scheduled = config.automatic && config.collect_interval_s > 0;
    let seconds = Duration::from_secs;
    scheduled.then(|| (seconds(config.collect_interval_s), seconds(config.collect_grace_s)))
}

struct BackendGcWorker {
    collector: Arc<BackendCollector>,
    recovery_check: RecoveryCheck,
    registry: Arc<Registry>,
    events: Events,
    clock: Arc<dyn Clock>,
    /// The creation of the volume folder, which stands in for the last pass if there was none.
    created: Timestamp,
    shutdown: Shutdown,
    runtime_settings: Arc<RwLock<RuntimeSettings>>,
}

/// Starts the backend garbage collection thread.
pub fn start(volume: &Volume) -> std::io::Result<()> {
    let worker = BackendGcWorker {
        collector: Arc::clone(&volume.collector),
        recovery_check: RecoveryCheck::new(volume),
        registry: Arc::clone(&volume.registry),
        events: volume.events.clone(),
        clock: Arc::clone(&volume.clock),
        created: volume.identity.created,
        shutdown: volume.shutdown.clone(),
        runtime_settings: Arc::clone(&volume.runtime_settings),
    };
    worker.start()
}

impl BackendGcWorker {
    fn start(self) -> std::io::Result<()> {
        let mut next_passes: HashMap<BackendId, Instant> = HashMap::new();
        let mut last_errors: HashMap<BackendId, String> = HashMap::new();
        let mut last_interval = Duration::ZERO;
        let schedule =
            Schedule::new(POLL_INTERVAL, self.shutdown.clone(), self.registry.activity().clone());

        Worker::new("cairn-gc").every(schedule, move || {
            let timing = interval_and_grace(&self.runtime_settings.read().replication);
            let Some((interval, grace)) = timing else { return Next::Continue };
            if interval != last_interval {
                // Reschedule: a pass may already be overdue under the new interval.
                next_passes.clear();
                last_interval = interval;
            }

            let specs = self.registry.specs().into_iter();
            let ids: Vec<BackendId> =
                specs.filter(|spec| spec.settings().collect).map(|spec| spec.id).collect();
            next_passes.retain(|id, _| ids.contains(id));

            for id in ids {
                let first_due = || Instant::now() + self.first_delay(&id, interval);
                let due_at = *next_passes.entry(id.clone()).or_insert_with(first_due);
                if due_at > Instant::now() || self.registry.get(&id).is_none() {
                    continue;
                }

                let delay = match self.collector.collect(&id, CollectMode::Delete(grace)) {
                    Ok(report) => {
                        last_errors.remove(&id);
                        report_pass(&self.events, &id, &report);
                        delay_after(&report, self.clock.now().seconds).min(interval)
                    }
                    Err(ReplicationError::ShuttingDown) => return Next::Stop,
                    Err(error) => {
                        self.report_failure(&id, &error, &mut last_errors);
                        RETRY_DELAY.min(interval)
                    }
                };
                self.recovery_check.run(&id);
                next_passes.insert(id, Instant::now() + delay);
            }

            Next::Continue
        })
    }

    /// Logs a failed pass. It is also an event, unless the previous pass failed in the same way.
    fn report_failure(
        &self,
        id: &BackendId,
        error: &ReplicationError,
        last_errors: &mut HashMap<BackendId, String>,
    ) {
        let cause = error.to_string();
        tracing::warn!(backend = %id, error = %cause, "backend garbage collection failed; retrying later");

        let previous = last_errors.insert(id.clone(), cause.clone());
        if previous.as_ref() != Some(&cause) {
            self.events.emit_at(EventKind::CollectionAborted, id, id.as_str(), &cause);
        }
    }

    /// Returns the delay before the first pass: the rest of `interval` since the last pass, but at
    /// least [`FOLLOW_UP_DELAY`]. A pass that is long overdue starts sooner; see [`overdue`].
    fn first_delay(&self, id: &BackendId, interval: Duration) -> Duration {
        let last_s = self.collector.last_pass_s(id);
        let since_last_pass =
            self.clock.now().seconds.saturating_sub(last_s.unwrap_or(self.created.seconds));
        let since_last_pass = Duration::from_secs(u64::try_from(since_last_pass).unwrap_or(0));
        let remaining = if last_s.is_some() {
            interval.saturating_sub(since_last_pass)
        } else {
            Duration::ZERO
        };
        overdue::first_delay(
            since_last_pass,
            interval,
            remaining.max(FOLLOW_UP_DELAY.min(interval)),
        )
    }
}

/// Returns how soon a pass should be repeated because it has left work undone, or `Duration::MAX`
/// if it has left none. The caller limits this to the regular interval.
fn delay_after(report: &Collected, now_s: i64) -> Duration {
    if report.waiting_copies > 0 || (report.more && report.deleted_blocks > 0) {
        return FOLLOW_UP_DELAY;
    }
    if !report.more {
        return Duration::MAX;
    }
    // The list of blocks that wait out their grace period is full. Another pass achieves nothing
    // until the first of them may be deleted.
    let wait_s = report.next_due_s.map_or(0, |due_s| due_s.saturating_sub(now_s));
    Duration::from_secs(u64::try_from(wait_s).unwrap_or(0)).max(FOLLOW_UP_DELAY)
}

/// Emits an event and a log message if a pass deleted any blocks.
pub fn report_pass(events: &Events, id: &BackendId, report: &Collected) {
    if report.deleted_blocks == 0 {
        return;
    }
    let blocks = report.deleted_blocks;
    let bytes = ByteSize(report.deleted_bytes);
    let detail = format!("removed {blocks} unreferenced blocks, {bytes}");
    events.emit_at(EventKind::BlockCollected, id, id.as_str(), &detail);
    tracing::info!(backend = %id, blocks, %bytes, "collected garbage on the backend");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_condemned_list_is_not_scanned_again_before_it_is_due() {
        let full = || Collected { more: true, next_due_s: Some(90_000), ..Collected::default() };
        assert_eq!(delay_after(&full(), 3600), Duration::from_hours(24));
        assert_eq!(delay_after(&Collected { deleted_blocks: 1, ..full() }, 0), FOLLOW_UP_DELAY);
        assert_eq!(delay_after(&Collected { waiting_copies: 1, ..full() }, 0), FOLLOW_UP_DELAY);
        assert_eq!(delay_after(&Collected { more: false, ..full() }, 0), Duration::MAX);
    }
}
