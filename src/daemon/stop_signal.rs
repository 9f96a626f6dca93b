//! The signal that tells a daemon to stop, and the time it has left to do so.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::runtime::Shutdown;

/// How long a mount that was told to end waits for programs that have files
/// open there; then their files end with ENOTCONN. Well below the 90 s that
/// systemd gives a service.
pub(super) const BUSY_MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Since when a daemon has been told to end.
#[derive(Clone, Default)]
pub(super) struct StopSignal {
    since: Arc<Mutex<Option<Instant>>>,
    pub(super) triggered: Shutdown,
}

impl StopSignal {
    pub fn begin(&self) {
        self.since.lock().get_or_insert_with(Instant::now);
        self.triggered.trigger();
    }

    pub(super) fn time_left(&self) -> Duration {
        self.since
            .lock()
            .map_or(BUSY_MOUNT_TIMEOUT, |since| BUSY_MOUNT_TIMEOUT.saturating_sub(since.elapsed()))
    }

    pub(super) fn wait(&self) {
        while !self.triggered.wait(Duration::from_mins(1)) {}
    }
}
