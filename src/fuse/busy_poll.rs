//! One program that asks again and again is served by one thread that stays awake.
//!
//! The kernel gives each request to the thread that has slept longest, and waking it costs more
//! than most requests do (decision 0025). So while all come from one caller, one thread looks
//! out for the next, and the others wait here, where the kernel does not wake them. They go back
//! with the first request of another caller, and when that thread is idle or held up.

use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Requests in a row after which a caller counts as the only one.
const MIN_STREAK: u64 = 16;
/// Without a request for so long the others go back. Twice this is the most that a second caller
/// waits behind a request that is held up.
const IDLE_TIMEOUT: Duration = Duration::from_millis(2);
/// Looks in vain, in a row, that still double the requests without one.
const MAX_MISSES: u32 = 7;

/// Who asks, and which thread serves.
pub(super) struct BusyPoll {
    /// How long a look lasts; zero: all threads always sleep in the kernel.
    poll_time: Duration,
    device: OnceLock<OwnedFd>,
    state: Mutex<State>,
    ended: Condvar,
    /// Held by the one thread that may wait for a flush of the disk.
    flushing: Mutex<()>,
}

#[derive(Default)]
struct State {
    caller: u32,
    streak: u64,
    serving: Option<ThreadId>,
    /// Threads that wait here.
    parked: usize,
    misses: u32,
    /// Requests until the next look.
    skipped: u32,
}

/// A request in hand. Dropped after its answer, it returns when the thread is to read the next.
pub(super) struct RequestGuard<'s>(&'s BusyPoll);

impl BusyPoll {
    pub fn new(poll_time: Duration) -> Self {
        let (state, flushing) = Default::default();
        Self { poll_time, device: OnceLock::new(), state, ended: Condvar::new(), flushing }
    }

    /// Requests come from there.
    pub fn watch(&self, device: OwnedFd) {
        self.device.get_or_init(|| device);
    }

    /// A request of this thread of a program; 0 is the kernel itself, as after a close.
    pub fn enter(&self, caller: u32) -> RequestGuard<'_> {
        let mut state = self.state.lock();
        if caller != 0 {
            if caller != state.caller {
                self.end(&mut state);
            }
            state.caller = caller;
            state.streak += 1;
        }
        RequestGuard(self)
    }

    fn end(&self, state: &mut State) {
        (state.streak, state.serving) = (0, None);
        self.ended.notify_all();
    }

    fn park(&self, mut state: MutexGuard<'_, State>) {
        state.parked += 1;
        while state.serving.is_some() {
            let before = state.streak;
            if self.ended.wait_for(&mut state, IDLE_TIMEOUT).timed_out() && state.streak == before {
                self.end(&mut state);
            }
        }
        state.parked -= 1;
    }

    /// Whether a request came in time. An error of the device is for the read to tell.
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
    /// Several requests of this caller come at a time: all threads are needed.
    pub fn wake_all(&self) {
        self.0.end(&mut self.0.state.lock());
    }

    /// Leave to wait for the disk on this thread, while others are there to take over.
    pub fn try_flush_permit(&self) -> Option<MutexGuard<'_, ()>> {
        let spare = self.0.state.lock().parked > 0;
        spare.then(|| self.0.flushing.try_lock()).flatten()
    }
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let busy_poll = self.0;
        let mut state = busy_poll.state.lock();
        if state.streak < MIN_STREAK || busy_poll.poll_time.is_zero() {
            return;
        }
        let me = std::thread::current().id();
        if *state.serving.get_or_insert(me) != me {
            busy_poll.park(state);
        } else if state.skipped > 0 {
            state.skipped -= 1;
        } else if MutexGuard::unlocked(&mut state, || busy_poll.poll_device()) {
            state.misses = 0;
        } else {
            // The caller computes, or waits for the very processor that looks.
            state.skipped = (1 << state.misses) - 1;
            state.misses = (state.misses + 1).min(MAX_MISSES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This thread serves caller 7.
    fn serving(poll_time: Duration) -> BusyPoll {
        let busy_poll = BusyPoll::new(poll_time);
        (0..MIN_STREAK).for_each(|_| drop(busy_poll.enter(7)));
        busy_poll
    }

    #[test]
    fn another_caller_and_reading_ahead_bring_all_threads_back_and_a_close_does_not() {
        let is_solo_after = |poll_time, request: fn(&BusyPoll)| {
            let busy_poll = serving(Duration::from_micros(poll_time));
            request(&busy_poll);
            busy_poll.state.into_inner().serving.is_some()
        };
        assert!(is_solo_after(2, |busy_poll| drop(busy_poll.enter(0))));
        assert!(!is_solo_after(2, |busy_poll| drop(busy_poll.enter(8))));
        assert!(!is_solo_after(2, |busy_poll| busy_poll.enter(7).wake_all()));
        assert!(!is_solo_after(0, |busy_poll| drop(busy_poll.enter(7))), "it is turned off");
    }

    #[test]
    fn a_thread_that_is_held_up_keeps_no_other_from_the_kernel() {
        let busy_poll = serving(Duration::from_micros(2));
        let held_up = busy_poll.enter(7);
        std::thread::scope(|scope| drop(scope.spawn(|| drop(busy_poll.enter(7)))));
        assert_eq!(busy_poll.state.lock().serving, None);
        assert!(held_up.try_flush_permit().is_none(), "nobody is there to take over");
    }

    #[test]
    fn looks_that_find_nothing_become_rare_and_one_that_finds_a_request_brings_them_back() {
        let busy_poll = serving(Duration::from_micros(2));
        let (device, mut kernel) = std::io::pipe().unwrap();
        busy_poll.watch(device.into());
        let polls = || {
            let polled = |_: &u32| {
                let _guard = busy_poll.enter(7);
                busy_poll.state.lock().skipped == 0
            };
            (0..1000).filter(polled).count()
        };
        assert!(polls() < 20);
        std::io::Write::write_all(&mut kernel, b"request").unwrap();
        assert!(polls() > 850);
    }
}
