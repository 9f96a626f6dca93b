//! Idle detection, which lets the background threads of an unused volume sleep.
//!
//! While a volume is in use, its threads poll for work at short intervals. Code that creates work
//! calls [`Activity::note`]. Once the daemon has declared the volume idle, the threads sleep until
//! the next such call, waking once per [`MAX_SLEEP`] for scheduled work. A missing call therefore
//! delays work but never loses it. A volume without a daemon is never idle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::shutdown::Shutdown;

/// The longest sleep of a background thread.
const MAX_SLEEP: Duration = Duration::from_secs(10);

/// The idle state of one volume. Its lock is taken last, so any thread may call any method.
#[derive(Debug, Clone, Default)]
pub struct Activity(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Whether there was activity since the last [`Activity::take_noted`].
    noted: AtomicBool,
    idle: AtomicBool,
    /// Whether the volume is closing, and so must not become idle again.
    ended: AtomicBool,
    /// Counts wake-up calls.
    wake_count: Mutex<u64>,
    woken: Condvar,
}

impl Activity {
    /// Records activity, and ends the idle state. Takes no lock unless the volume is idle.
    pub fn note(&self) {
        self.0.noted.store(true, SeqCst);
        if self.is_idle() {
            self.0.idle.store(false, SeqCst);
            self.wake();
        }
    }

    /// Wakes every sleeping thread once, without ending the idle state.
    pub fn nudge(&self) {
        if self.is_idle() {
            self.wake();
        }
    }

    /// Ends the idle state permanently.
    pub fn end(&self) {
        self.0.ended.store(true, SeqCst);
        self.note();
    }

    pub fn is_idle(&self) -> bool {
        self.0.idle.load(SeqCst)
    }

    /// Returns whether there was activity since the last call.
    pub fn take_noted(&self) -> bool {
        self.0.noted.swap(false, SeqCst)
    }

    /// Begins the idle state, unless there was activity since the last [`Activity::take_noted`].
    pub fn enter_idle(&self) {
        // The flag is set before the check. A concurrent `note` then either sees it and ends the
        // idle state itself, or has already set `noted`, which the check below sees.
        self.0.idle.store(true, SeqCst);
        if self.0.noted.load(SeqCst) || self.0.ended.load(SeqCst) {
            self.note();
        }
    }

    /// Sleeps if the volume is idle. Returns false at once if it is not.
    pub fn sleep(&self) -> bool {
        self.sleep_unless(|| false)
    }

    /// Like [`Activity::sleep`], but skips the sleep if `has_work` returns true. Code that makes it
    /// true must call [`Activity::nudge`] afterwards.
    pub fn sleep_unless(&self, has_work: impl FnOnce() -> bool) -> bool {
        if !self.is_idle() {
            return false;
        }

        // `has_work` runs without the lock. The counter reveals a wake-up that arrives meanwhile.
        let count_before = *self.0.wake_count.lock();
        if !has_work() {
            let mut wake_count = self.0.wake_count.lock();
            if *wake_count == count_before && self.is_idle() {
                self.0.woken.wait_for(&mut wake_count, MAX_SLEEP);
            }
        }
        true
    }

    /// Pauses a polling loop for `interval`, or sleeps if the volume is idle. Returns true on
    /// shutdown.
    #[must_use]
    pub fn pause(&self, shutdown: &Shutdown, interval: Duration) -> bool {
        if !shutdown.is_triggered() && self.sleep() {
            return shutdown.is_triggered();
        }
        shutdown.wait(interval)
    }

    fn wake(&self) {
        *self.0.wake_count.lock() += 1;
        self.0.woken.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activity_prevents_and_ends_idleness() {
        let activity = Activity::default();
        assert!(!activity.sleep());
        activity.note();
        activity.enter_idle();
        assert!(!activity.is_idle());
        assert!(activity.take_noted());

        activity.enter_idle();
        activity.nudge();
        assert!(activity.is_idle() && activity.sleep_unless(|| true));
        activity.note();
        assert!(!activity.is_idle());
    }

    #[test]
    fn closing_volume_never_idles() {
        let activity = Activity::default();
        activity.end();
        activity.take_noted();
        activity.enter_idle();
        assert!(!activity.is_idle());
    }
}
