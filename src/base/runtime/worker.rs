//! Named background threads, with a schedule, a status and a common shutdown.
//!
//! Every background thread starts through [`Worker`]. A polling loop uses [`Worker::every`]. A
//! thread that waits on its own queue or condition variable uses [`Worker::run`], or
//! [`Worker::spawn`] if its owner joins it. [`Worker::statuses`] counts the threads by name.

use std::collections::BTreeMap;
use std::io;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

use super::activity::Activity;
use super::shutdown::Shutdown;

/// The status for each thread name. Names are string literals, so the map stays small.
static STATUSES: Mutex<BTreeMap<&'static str, WorkerStatus>> = Mutex::new(BTreeMap::new());

/// The state of this process's threads that share one name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WorkerStatus {
    pub running: u32,
    /// Threads that ended in a panic.
    pub panicked: u32,
}

/// The pause before each round of a polling worker.
pub struct Schedule {
    interval: Duration,
    shutdown: Shutdown,
    activity: Activity,
}

impl Schedule {
    /// Creates a schedule that pauses for `interval`, or for as long as `activity` reports that the
    /// volume is idle. The schedule ends when `shutdown` is triggered.
    pub fn new(interval: Duration, shutdown: Shutdown, activity: Activity) -> Self {
        Self { interval, shutdown, activity }
    }
}

/// The decision of a polling worker after one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    Continue,
    /// Waits this long in addition to the scheduled pause.
    Backoff(Duration),
    Stop,
}

/// A background thread that is about to start.
#[derive(Debug, Clone, Copy)]
pub struct Worker {
    name: &'static str,
}

impl Worker {
    /// Creates a worker. `name` is the whole thread name, such as `cairn-gc`, of which Linux shows
    /// the first 15 bytes.
    pub const fn new(name: &'static str) -> Self {
        Self { name }
    }

    /// Runs `work` on a thread that the caller can join.
    pub fn spawn<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<JoinHandle<T>> {
        let running = Running::new(self.name);
        std::thread::Builder::new().name(self.name.into()).spawn(move || {
            let _running = running;
            work()
        })
    }

    /// Runs `work` on a detached thread.
    pub fn run(self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        // Dropping the handle calls `pthread_detach`, which can crash if the thread exits at that
        // moment (glibc bug 19951). The thread therefore waits until this channel is closed, which
        // happens after the handle has been dropped.
        let (exit_blocker, may_exit) = std::sync::mpsc::channel::<()>();
        let spawned = self.spawn(move || {
            work();
            may_exit.recv().unwrap_or_default();
        });
        let result = spawned.map(drop);
        drop(exit_blocker);
        result
    }

    /// Calls `round` after each pause of `schedule`, until shutdown or [`Next::Stop`].
    pub fn every(
        self,
        schedule: Schedule,
        mut round: impl FnMut() -> Next + Send + 'static,
    ) -> io::Result<()> {
        let Schedule { interval, shutdown, activity } = schedule;
        self.run(move || {
            // Both `pause` and `wait` return true on shutdown.
            while !activity.pause(&shutdown, interval) {
                let stop = match round() {
                    Next::Continue => false,
                    Next::Backoff(time) => shutdown.wait(time),
                    Next::Stop => true,
                };
                if stop {
                    return;
                }
            }
        })
    }

    /// Returns the status for every thread name that this process has used.
    pub fn statuses() -> BTreeMap<&'static str, WorkerStatus> {
        STATUSES.lock().clone()
    }
}

/// Counts a thread as running until it is dropped.
struct Running(&'static str);

impl Running {
    fn new(name: &'static str) -> Self {
        STATUSES.lock().entry(name).or_default().running += 1;
        Self(name)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(status) = STATUSES.lock().get_mut(self.0) {
            debug_assert!(status.running > 0, "a thread ended that was not counted");
            status.running -= 1;
            status.panicked += u32::from(std::thread::panicking());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn status_counts_running_and_panicked_threads() {
        let status = || Worker::statuses()["test-status"];
        let (release, wait) = channel::<()>();
        let thread = Worker::new("test-status").spawn(move || wait.recv().unwrap()).unwrap();
        assert_eq!(status(), WorkerStatus { running: 1, panicked: 0 });
        drop(release);
        assert!(thread.join().is_err());
        assert_eq!(status(), WorkerStatus { running: 0, panicked: 1 });
    }

    #[test]
    fn polling_ends_on_stop_and_on_shutdown() {
        for last in [Next::Stop, Next::Backoff(Duration::from_hours(1))] {
            let shutdown = Shutdown::default();
            let schedule = Schedule::new(Duration::ZERO, shutdown.clone(), Activity::default());
            let (sender, rounds) = channel();
            let mut count = 0;
            let round = move || {
                count += 1;
                sender.send(count).unwrap();
                if count < 3 { Next::Continue } else { last }
            };
            Worker::new("test-polling").every(schedule, round).unwrap();
            assert_eq!(rounds.iter().take(3).collect::<Vec<_>>(), [1, 2, 3]);

            if last != Next::Stop {
                shutdown.trigger();
            }
            assert!(rounds.recv().is_err(), "the worker has ended");
        }
    }
}
