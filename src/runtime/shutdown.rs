//! The shutdown signal for background work.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Notifies all threads of a daemon that shutdown has started.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    state: Arc<(Mutex<bool>, Condvar)>,
}

impl Shutdown {
    /// Starts shutdown and wakes all waiting threads.
    pub fn trigger(&self) {
        let (flag, wake) = &*self.state;
        *flag.lock() = true;
        wake.notify_all();
    }

    /// Returns whether shutdown has started.
    #[must_use]
    pub fn is_triggered(&self) -> bool {
        *self.state.0.lock()
    }

    /// Sleeps for `time` or until shutdown starts. Returns true on shutdown.
    #[must_use]
    pub fn wait(&self, time: Duration) -> bool {
        let (flag, wake) = &*self.state;
        let mut guard = flag.lock();
        if !*guard {
            wake.wait_for(&mut guard, time);
        }
        *guard
    }
}
