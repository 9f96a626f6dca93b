//! Busy polling: serves a single busy caller from one thread that stays awake.
//!
//! The kernel hands each request to the thread that has slept longest, and waking that thread costs
//! more than most requests do (see `src/docs/design/interfaces.md`). While all requests are from
//! one caller, one thread therefore polls the device, and the others park here, where the kernel
//! does not wake them. They resume reading when another caller sends a request, or when the polling
//! thread is idle or blocked. Consecutive requests from one caller are called a *streak*.

use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Consecutive requests after which a caller is treated as the only one.
const MIN_STREAK: u64 = 16;
/// Parked threads resume after this long without a request. A second caller waits at most twice
/// this long behind a blocked request.
const IDLE_TIMEOUT: Duration = Duration::from_millis(2);
/// Limits the backoff. Each consecutive poll that finds no request (a *miss*) doubles the number of
/// requests that are served before the next poll, until there have been this many.
const MAX_MISSES: u32 = 7;

/// Tracks the current caller and the thread that serves it.
pub(super) struct BusyPoll {
    /// Duration of one poll. Zero disables polling, so that all threads sleep in the kernel.
    poll_time: Duration,
    /// The FUSE device, once the filesystem is mounted.
    device: OnceLock<OwnedFd>,
    state: Mutex<State>,
    streak_ended: Condvar,
    /// Held by the one thread that may block on a disk flush.
    flushing: Mutex<()>,
}

#[derive(Default)]
struct State {
    /// The thread that sent the latest requests.
    caller: u32,
    /// The number of consecutive requests from `caller`.
    streak: u64,
    /// The thread that polls the device while the others are parked.
    serving: Option<ThreadId>,
    /// Number of parked threads.
    parked: usize,
    /// Number of consecutive polls that have found no request, up to `MAX_MISSES`.
    misses: u32,
    /// Requests left before the next poll.
    requests_until_poll: u32,
}

/// A guard for a request in progress. Drop it after the reply; the drop returns when the thread
/// should read the next request.
pub(super) struct RequestGuard<'s> {
    busy_poll: &'s BusyPoll,
}

impl BusyPoll {
    pub fn new(poll_time: Duration) -> Self {
        Self {
            poll_time,
            device: OnceLock::new(),
            state: Mutex::default(),
            streak_ended: Condvar::new(),
            flushing: Mutex::default(),
        }
    }

    /// Sets the FUSE device to poll.
    pub fn watch(&self, device: OwnedFd) {
        self.device.get_or_init(|| device);
    }

    /// Registers a request from thread `caller`. 0 stands for the kernel itself, as in the release
    /// after a close.
    pub fn enter(&self, caller: u32) -> RequestGuard<'_> {
        let mut state = self.state.lock();
        if caller != 0 {
            if caller != state.caller {
                self.end_streak(&mut state);
            }
            state.caller = caller;
            state.streak += 1;
        }
        RequestGuard { busy_poll: self }
    }

    /// Ends the streak, so that the parked threads read requests again.
    fn end_streak(&self, state: &mut State) {
        state.streak = 0;
        state.serving = None;
        self.streak_ended.notify_all();
    }

    /// Blocks this thread until the streak ends, and ends it if no request arrives in time.
    fn park(&self, mut state: MutexGuard<'_, State>) {
        state.parked += 1;
        while state.serving.is_some() {
            let previous_streak = state.streak;
            let has_timed_out = self.streak_ended.wait_for(&mut state, IDLE_TIMEOUT).timed_out();
            if has_timed_out && state.streak == previous_streak {
                self.end_streak(&mut state);
            }
        }

        debug_assert!(state.parked > 0, "a parked thread was not counted");
        state.parked -= 1;
    }

    /// Returns whether a request arrived in time. Device errors are left for the following read to
    /// report.
    fn poll_device(&self) -> bool {
        let Some(device) = self.device.get() else { return false };
        let start = Instant::now();
        while poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) == Ok(0) {
            if start.elapsed() > self.poll_time {
                return false;
            }
            std::thread::yield_now();
        }
        true
    }
}

impl RequestGuard<'_> {
    /// Wakes the parked threads. Use it when the caller is known to send concurrent requests.
    pub fn wake_all(&self) {
        self.busy_poll.end_streak(&mut self.busy_poll.state.lock());
    }

    /// Returns a permit to block on the disk on this thread, if a parked thread can take over.
    pub fn try_flush_permit(&self) -> Option<MutexGuard<'_, ()>> {
        let has_spare_thread = self.busy_poll.state.lock().parked > 0;
        if !has_spare_thread {
            return None;
        }
        self.busy_poll.flushing.try_lock()
    }
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let busy_poll = self.busy_poll;
        let mut state = busy_poll.state.lock();
        if state.streak < MIN_STREAK || busy_poll.poll_time.is_zero() {
            return;
        }

        // The first thread to get here during a streak becomes the polling one. The others park.
        let this_thread = std::thread::current().id();
        if *state.serving.get_or_insert(this_thread) != this_thread {
            busy_poll.park(state);
        } else if state.requests_until_poll > 0 {
            state.requests_until_poll -= 1;
        } else if MutexGuard::unlocked(&mut state, || busy_poll.poll_device()) {
            state.misses = 0;
        } else {
            // Back off: the caller is computing, or is waiting for the CPU that the poll uses.
            state.requests_until_poll = (1 << state.misses) - 1;
            state.misses = (state.misses + 1).min(MAX_MISSES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a state in which this thread serves caller 7.
    fn serving(poll_time: Duration) -> BusyPoll {
        let busy_poll = BusyPoll::new(poll_time);
        (0..MIN_STREAK).for_each(|_| drop(busy_poll.enter(7)));
        busy_poll
    }

    #[test]
    fn new_caller_or_readahead_ends_solo_polling() {
        let is_solo_after = |poll_time, request: fn(&BusyPoll)| {
            let busy_poll = serving(Duration::from_micros(poll_time));
            request(&busy_poll);
            busy_poll.state.into_inner().serving.is_some()
        };
        assert!(is_solo_after(2, |busy_poll| drop(busy_poll.enter(0))));
        assert!(!is_solo_after(2, |busy_poll| drop(busy_poll.enter(8))));
        assert!(!is_solo_after(2, |busy_poll| busy_poll.enter(7).wake_all()));
        assert!(!is_solo_after(0, |busy_poll| drop(busy_poll.enter(7))), "polling is disabled");
    }

    #[test]
    fn stalled_thread_does_not_block_others() {
        let busy_poll = serving(Duration::from_micros(2));
        let stalled = busy_poll.enter(7);
        std::thread::scope(|scope| drop(scope.spawn(|| drop(busy_poll.enter(7)))));
        assert_eq!(busy_poll.state.lock().serving, None);
        assert!(stalled.try_flush_permit().is_none(), "no other thread can take over");
    }

    #[test]
    fn empty_polls_back_off_until_a_hit() {
        let busy_poll = serving(Duration::from_micros(2));
        let (device, mut kernel) = std::io::pipe().unwrap();
        busy_poll.watch(device.into());

        let polls = || {
            let polled = |_: &u32| {
                let _guard = busy_poll.enter(7);
                busy_poll.state.lock().requests_until_poll == 0
            };
            (0..1000).filter(polled).count()
        };
        assert!(polls() < 20);
        std::io::Write::write_all(&mut kernel, b"request").unwrap();
        assert!(polls() > 850);
    }
}
