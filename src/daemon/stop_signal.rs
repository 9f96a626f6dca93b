//! The stop signal of a daemon, and the time remaining for its shutdown.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Shutdown;
use parking_lot::Mutex;

/// The time that a stopping mount waits for programs to close their files, after which those files
/// fail with `ENOTCONN`. Well below systemd's stop timeout of 90 s.
pub(super) const BUSY_MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Records whether and when the daemon was asked to stop.
#[derive(Clone, Default)]
pub(super) struct StopSignal {
    /// When the shutdown began.
    since: Arc<Mutex<Option<Instant>>>,
    /// The flag that threads wait on or poll to learn of the shutdown.
    pub(super) triggered: Shutdown,
}

impl StopSignal {
    /// Starts the shutdown. Later calls do not restart its timer.
    pub fn begin(&self) {
        self.since.lock().get_or_insert_with(Instant::now);
        self.triggered.trigger();
    }

    /// Returns how much of [`BUSY_MOUNT_TIMEOUT`] remains. That is all of it before the shutdown
    /// begins.
    pub(super) fn time_left(&self) -> Duration {
        self.since
            .lock()
            .map_or(BUSY_MOUNT_TIMEOUT, |since| BUSY_MOUNT_TIMEOUT.saturating_sub(since.elapsed()))
    }

    /// Blocks until the shutdown begins.
    pub(super) fn wait(&self) {
        while !self.triggered.wait(Duration::from_mins(1)) {}
    }
}
