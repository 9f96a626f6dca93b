//! The eviction thread, which keeps a local cache within its budget, and the cache's status and
//! metrics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Activity, Shutdown, Worker};
use cairnfs_base::telemetry::metrics;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Backoff, ByteSize};
use cairnfs_replication::{CacheState, Evictor};
use cairnfs_store::LocalStore;

use crate::handle::Volume;

/// The interval at which the cache size is checked in the absence of a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds of the pause between passes, which otherwise equals the duration of the last pass. The
/// pause is short because readers may be waiting for space.
const MIN_PASS_PAUSE: Duration = Duration::from_millis(5);
const MAX_PASS_PAUSE: Duration = Duration::from_millis(50);
/// Bounds of the exponential backoff after a pass that failed or found nothing to evict.
const STALL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));
/// After a pass that evicted nothing, the pause is at least this multiple of its duration.
const STALL_PAUSE_FACTOR: u32 = 4;
/// The pause between refreshes is at least this multiple of the last one's duration.
const REFRESH_PAUSE_FACTOR: u32 = 5;
/// The interval at which a pause checks whether a writer is waiting for space.
const WRITER_POLL: Duration = Duration::from_millis(200);
/// Minimum interval between refreshes of the cache statistics. It grows so that refreshing takes at
/// most a fifth of the time.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The timing of the last refresh of the cache statistics.
struct Refresh {
    ended: Instant,
    duration: Duration,
}

/// Evicts blocks from the cache until the volume shuts down.
pub struct EvictionWorker {
    evictor: Arc<Evictor>,
    store: Arc<LocalStore>,
    shutdown: Shutdown,
    activity: Activity,
}

impl EvictionWorker {
    pub fn new(volume: &Volume) -> Self {
        Self {
            evictor: Arc::clone(&volume.evictor),
            store: Arc::clone(&volume.store),
            shutdown: volume.shutdown.clone(),
            activity: volume.registry.activity().clone(),
        }
    }

    /// Starts the thread, unless the local store has no cache budget.
    pub fn start(self) -> std::io::Result<()> {
        if self.store.budget().is_none() {
            return Ok(());
        }
        Worker::new("cairn-evict").run(move || self.run())
    }

    fn run(self) {
        let mut backoff = STALL_BACKOFF;
        let mut last_refresh = None;
        while !self.shutdown.is_triggered() {
            let start = Instant::now();
            let delay = match self.evictor.pass() {
                // The cache is within its budget.
                Ok(Some(pass)) if pass.wanted == 0 => {
                    backoff = STALL_BACKOFF;
                    self.refresh_statistics_if_due(&mut last_refresh);
                    if !self.activity.sleep() {
                        self.store.wait_for_excess(POLL_INTERVAL);
                    }
                    Duration::ZERO
                }
                Ok(Some(pass)) => {
                    tracing::debug!(
                        wanted_bytes = pass.wanted,
                        blocks = pass.blocks,
                        bytes = pass.bytes,
                        "evicted"
                    );

                    if pass.blocks > 0 || pass.more {
                        backoff = STALL_BACKOFF;
                        start.elapsed().clamp(MIN_PASS_PAUSE, MAX_PASS_PAUSE)
                    } else {
                        backoff.advance();
                        (backoff.delay() / 2).max(start.elapsed() * STALL_PAUSE_FACTOR)
                    }
                }
                // An import or export is blocking eviction.
                Ok(None) => POLL_INTERVAL,
                Err(error) => {
                    if self.shutdown.is_triggered() {
                        return;
                    }
                    tracing::warn!(%error, "cache eviction failed; retrying");
                    // Wake the writers that wait for space, and let them know that none was freed.
                    let is_stuck = true;
                    self.store.finish_eviction_pass(is_stuck);
                    backoff.advance();
                    backoff.delay()
                }
            };
            self.pause(delay);
        }
    }

    fn refresh_statistics_if_due(&self, last: &mut Option<Refresh>) {
        if let Some(last) = last {
            let interval = MIN_REFRESH_INTERVAL.max(last.duration * REFRESH_PAUSE_FACTOR);
            if last.ended.elapsed() < interval || self.activity.is_idle() {
                return;
            }
        }

        let start = Instant::now();
        if let Err(error) = self.evictor.scan_usage() {
            tracing::warn!(%error, "cannot refresh the cache statistics");
        }
        *last = Some(Refresh { ended: Instant::now(), duration: start.elapsed() });
    }

    /// Sleeps for `time`, or only briefly if a writer is waiting for space.
    fn pause(&self, time: Duration) {
        let start = Instant::now();
        while let Some(left) = time.checked_sub(start.elapsed()) {
            if self.shutdown.wait(left.min(WRITER_POLL)) || self.store.has_waiting_writer() {
                return;
            }
        }
    }
}

/// Explains why the cache exceeds its budget. Returns `None` if it is within budget or eviction is
/// making progress. Ignored files are never evicted, and are no cause for an alarm.
pub fn over_budget_reason(
    used: u64,
    ignored: u64,
    budget: u64,
    state: &CacheState,
) -> Option<String> {
    if used.saturating_sub(ignored) <= budget || !state.stuck {
        return None;
    }

    let mut causes = Vec::new();
    for (bytes, cause) in [
        (state.waits_for_copies_bytes, "with too few copies to be evicted"),
        (state.waits_for_proof_bytes, "awaiting verification on a backend"),
    ] {
        if bytes > 0 {
            causes.push(format!("{} {cause}", ByteSize(bytes)));
        }
    }

    if causes.is_empty() {
        causes.push("the rest is in use or kept (`cairn cache ls`)".to_owned());
    }

    let used = ByteSize(used);
    let budget = ByteSize(budget);
    Some(format!("the cache uses {used}, over its budget of {budget}: {}", causes.join(", ")))
}

/// Updates the cache metrics.
pub fn update_gauges(volume: &Volume) {
    let to_gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let Some(budget) = volume.store.budget() else { return };
    let state = volume.evictor.state();
    metrics().store_cache_budget_bytes.set(to_gauge(budget));
    metrics().cache_dirty("copies", to_gauge(state.waits_for_copies_bytes));
    metrics().cache_dirty("proof", to_gauge(state.waits_for_proof_bytes));
}

/// Runs one eviction pass for `cairn gc --backend local --run`. Returns the bytes evicted.
pub fn evict_now(volume: &Volume) -> Result<u64> {
    let pass = volume.evictor.pass()?;
    Ok(pass.map_or(0, |pass| pass.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_files_do_not_put_a_cache_over_its_budget() {
        let state = CacheState { stuck: true, ..CacheState::default() };
        assert_eq!(over_budget_reason(300, 200, 100, &state), None);
        assert!(over_budget_reason(301, 200, 100, &state).is_some());
    }
}
