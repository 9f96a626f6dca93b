//! The timer thread that bounds how long unsynced writes stay at risk. It ticks several times per
//! interval, and the module `commit_interval` does the work of each tick.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairnfs_base::runtime::Worker;
use parking_lot::{Condvar, Mutex};

use crate::error::VfsError;

/// The number of ticks in [`CommitIntervals::local`].
pub(crate) const TICKS_PER_INTERVAL: u32 = 5;

/// The time limits for data that no program syncs.
#[derive(Debug, Clone, Copy)]
pub struct CommitIntervals {
    /// Every change is durable on the local disk within this time.
    pub local: Duration,
    /// A file that stays open is committed and replicated this long after its first change.
    pub replication: Duration,
}

/// Starts and stops the timer's thread.
#[derive(Default)]
pub(crate) struct CommitTimer {
    intervals: OnceLock<CommitIntervals>,
    stop: Arc<StopSignal>,
}

#[derive(Default)]
struct StopSignal {
    /// Locked during a tick, so that stopping waits for it.
    requested: Mutex<bool>,
    changed: Condvar,
}

impl CommitTimer {
    /// Starts the thread, unless it was started before. It ends when `tick` returns `None`. An
    /// error does not end it, and only the first of consecutive errors is logged.
    pub fn start(
        &self,
        intervals: CommitIntervals,
        tick: impl Fn() -> Option<Result<(), VfsError>> + Send + 'static,
    ) -> std::io::Result<()> {
        if self.intervals.set(intervals).is_err() {
            return Ok(());
        }

        let stop = Arc::clone(&self.stop);
        let run = move || {
            let mut stopped = stop.requested.lock();
            let mut was_failing = false;
            while !*stopped {
                stop.changed.wait_for(&mut stopped, intervals.local / TICKS_PER_INTERVAL);
                if *stopped {
                    return;
                }

                let Some(result) = tick() else { return };
                if let Err(error) = &result
                    && !was_failing
                {
                    tracing::error!(%error, "cannot flush the metadata; a crash loses recent changes");
                }
                was_failing = result.is_err();
            }
        };
        Worker::new("cairn-interval").run(run)
    }

    /// Returns the intervals, or `None` until the timer is started.
    pub fn intervals(&self) -> Option<&CommitIntervals> {
        self.intervals.get()
    }

    /// Stops the thread, after waiting for a tick that is in progress.
    pub fn stop(&self) {
        *self.stop.requested.lock() = true;
        self.stop.changed.notify_all();
    }
}
