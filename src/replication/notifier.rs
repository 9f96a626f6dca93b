//! Wakes the scheduler and the workers without losing a notification.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::Activity;
use cairnfs_base::types::BackendId;
use parking_lot::{Condvar, Mutex};

/// Wakes idle threads. A thread reads [`Notifier::generation`] before it checks for work, so that
/// it does not miss a notification sent during the check.
#[derive(Debug, Default)]
pub(super) struct Notifier {
    /// The number of notifications so far.
    generation: Mutex<u64>,
    changed: Condvar,
    /// Tracks whether the volume is in use. See [`Self::with_activity`].
    activity: Option<Activity>,
}

impl Notifier {
    /// Creates a notifier whose notifications count as activity, and whose waiter sleeps while the
    /// volume is idle.
    pub fn with_activity(activity: Activity) -> Self {
        Self { activity: Some(activity), ..Self::default() }
    }

    /// Returns the number of notifications so far. Call this before checking for work.
    pub fn generation(&self) -> u64 {
        *self.generation.lock()
    }

    /// Wakes all waiters.
    pub fn notify(&self) {
        let mut generation = self.generation.lock();
        *generation = generation.wrapping_add(1);
        drop(generation);
        self.changed.notify_all();
        if let Some(activity) = &self.activity {
            activity.note();
        }
    }

    /// Blocks until a notification newer than `seen_generation` arrives or the timeout expires.
    ///
    /// While the volume is idle, a notifier created by [`Self::with_activity`] ignores both
    /// arguments, and waits in [`Activity::sleep`] instead.
    pub fn wait(&self, seen_generation: u64, timeout: Duration) {
        if self.activity.as_ref().is_some_and(Activity::sleep) {
            return;
        }
        let mut generation = self.generation.lock();
        if *generation == seen_generation {
            self.changed.wait_for(&mut generation, timeout);
        }
    }
}

/// One notifier per backend queue, so that only that queue's workers are woken.
#[derive(Debug, Default)]
pub(super) struct WorkerNotifiers(Mutex<HashMap<BackendId, Arc<Notifier>>>);

impl WorkerNotifiers {
    /// Returns the notifier of a backend's workers, creating it on first use.
    pub fn of(&self, backend: &BackendId) -> Arc<Notifier> {
        Arc::clone(self.0.lock().entry(backend.clone()).or_default())
    }

    pub fn notify(&self, backends: &[BackendId]) {
        for backend in backends {
            self.of(backend).notify();
        }
    }

    pub fn notify_all(&self) {
        for notifier in self.0.lock().values() {
            notifier.notify();
        }
    }
}
