//! Wakes the scheduler and the workers without losing a notification.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::runtime::Activity;
use crate::types::BackendId;

/// Wakes threads that found nothing to do. Who looks first asks [`Notifier::generation`],
/// so that what rings during the look is not missed.
#[derive(Debug, Default)]
pub(super) struct Notifier {
    count: Mutex<u64>,
    changed: Condvar,
    activity: Option<Activity>,
}

impl Notifier {
    /// A bell whose rings count as activity, and whose waiter sleeps while the volume is idle.
    pub fn with_activity(activity: Activity) -> Self {
        Self { activity: Some(activity), ..Self::default() }
    }

    /// To be asked before the look.
    pub fn generation(&self) -> u64 {
        *self.count.lock()
    }

    /// Wakes all.
    pub fn notify(&self) {
        let mut count = self.count.lock();
        *count = count.wrapping_add(1);
        drop(count);
        self.changed.notify_all();
        self.activity.iter().for_each(Activity::note);
    }

    /// Returns when it rang since `generation`, or late.
    pub fn wait(&self, generation: u64, timeout: Duration) {
        if self.activity.as_ref().is_some_and(Activity::sleep) {
            return;
        }
        let mut count = self.count.lock();
        if *count == generation {
            self.changed.wait_for(&mut count, timeout);
        }
    }
}

/// A bell for the workers of each lane: those of others sleep on.
#[derive(Debug, Default)]
pub(super) struct WorkerNotifiers(Mutex<HashMap<BackendId, Arc<Notifier>>>);

impl WorkerNotifiers {
    pub fn of(&self, backend: &BackendId) -> Arc<Notifier> {
        Arc::clone(self.0.lock().entry(backend.clone()).or_default())
    }

    pub fn notify(&self, backends: &[BackendId]) {
        backends.iter().for_each(|backend| self.of(backend).notify());
    }

    pub fn notify_all(&self) {
        self.0.lock().values().for_each(|notifier| notifier.notify());
    }
}
