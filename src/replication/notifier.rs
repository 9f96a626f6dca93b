//! Wakes the scheduler and the workers without losing a notification.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::runtime::Activity;
use crate::types::BackendId;

/// Wakes threads that found nothing to do. Who looks first asks [`Bell::heard`],
/// so that what rings during the look is not missed.
#[derive(Debug, Default)]
pub(super) struct Bell {
    rung: Mutex<u64>,
    heard: Condvar,
    activity: Option<Activity>,
}

impl Bell {
    /// A bell whose rings count as activity, and whose waiter sleeps while the volume is idle.
    pub fn of_activity(activity: Activity) -> Self {
        Self { activity: Some(activity), ..Self::default() }
    }

    /// To be asked before the look.
    pub fn heard(&self) -> u64 {
        *self.rung.lock()
    }

    /// Wakes all.
    pub fn ring(&self) {
        let mut rung = self.rung.lock();
        *rung = rung.wrapping_add(1);
        drop(rung);
        self.heard.notify_all();
        self.activity.iter().for_each(Activity::note);
    }

    /// Returns when it rang since `heard`, or late.
    pub fn wait(&self, heard: u64, most: Duration) {
        if self.activity.as_ref().is_some_and(Activity::sleep) {
            return;
        }
        let mut rung = self.rung.lock();
        if *rung == heard {
            self.heard.wait_for(&mut rung, most);
        }
    }
}

/// A bell for the workers of each lane: those of others sleep on.
#[derive(Debug, Default)]
pub(super) struct Bells(Mutex<HashMap<BackendId, Arc<Bell>>>);

impl Bells {
    pub fn of(&self, lane: &BackendId) -> Arc<Bell> {
        Arc::clone(self.0.lock().entry(lane.clone()).or_default())
    }

    pub fn ring(&self, lanes: &[BackendId]) {
        lanes.iter().for_each(|lane| self.of(lane).ring());
    }

    pub fn ring_all(&self) {
        self.0.lock().values().for_each(|bell| bell.ring());
    }
}
