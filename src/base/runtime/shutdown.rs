//! The shutdown signal for background work.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Notifies all threads of a daemon that shutdown has started.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    state: Arc<State>,
}

#[derive(Debug, Default)]
struct State {
    is_triggered: Mutex<bool>,
    wake: Condvar,
}

impl Shutdown {
    /// Starts shutdown and wakes all waiting threads.
    pub fn trigger(&self) {
        *self.state.is_triggered.lock() = true;
        self.state.wake.notify_all();
    }

    /// Returns whether shutdown has started.
    #[must_use]
    pub fn is_triggered(&self) -> bool {
        *self.state.is_triggered.lock()
    }

    /// Sleeps for `time` or until shutdown starts. Returns true on shutdown.
    #[must_use]
    pub fn wait(&self, time: Duration) -> bool {
        let mut is_triggered = self.state.is_triggered.lock();
        if !*is_triggered {
            self.state.wake.wait_for(&mut is_triggered, time);
        }
        *is_triggered
    }
}
