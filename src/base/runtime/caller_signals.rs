//! Cancels blocked requests whose calling process has received a signal.
//!
//! A *wait* is one such request, and its *caller* is the application thread that made it.
//!
//! A watcher thread polls `/proc` for the callers of blocked requests, and sleeps while there are
//! none. FUSE interrupts cannot replace it: they are sent once per request, do not identify the
//! signal, and are not sent for an exiting process. See `src/docs/design/interfaces.md`.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libc::{
    SIGCHLD, SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN,
    SIGTTOU, SIGURG, SIGWINCH,
};
use parking_lot::{Condvar, Mutex};

use super::cancel::Cancel;
use super::worker::Worker;

/// Minimum age of a wait before its caller is polled.
const MIN_WAIT_AGE: Duration = Duration::from_millis(50);
/// Pause between polls. It is extended to the duration of the last poll if that was longer.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a handled signal must stay pending before it cancels a wait. An ordinary
/// sync completes sooner, so its caller sees no EINTR.
const HANDLED_SIGNAL_GRACE: Duration = Duration::from_millis(400);
/// The time that a normally exiting process may wait for its files to close. The kernel drops all
/// signals to it in that state, including SIGKILL.
const EXIT_GRACE: Duration = Duration::from_secs(10);
/// The thread id of a caller that this process cannot see, and therefore cannot poll.
const INVISIBLE_TID: u32 = 0;
/// Maximum concurrent waits. Each blocks an application thread, so real counts are lower.
const MAX_WAITS: usize = 65_536;
/// For this long after a cancellation, new waits of the same thread are checked immediately,
/// because a killed process closes its files one at a time.
const DYING_WINDOW: Duration = Duration::from_secs(10);

/// Signals that request termination.
const TERMINATION_SIGNALS: u64 = bit(SIGHUP) | bit(SIGINT) | bit(SIGQUIT) | bit(SIGTERM);
const KILL: u64 = bit(SIGKILL);
/// Signals that do not terminate by default.
const NON_FATAL_SIGNALS: u64 = bit(SIGCHLD)
    | bit(SIGCONT)
    | bit(SIGSTOP)
    | bit(SIGTSTP)
    | bit(SIGTTIN)
    | bit(SIGTTOU)
    | bit(SIGURG)
    | bit(SIGWINCH);
/// The `PF_EXITING` flag in `/proc/TID/stat` (`include/linux/sched.h`).
const PF_EXITING: u64 = 0x4;

/// Returns the bit of a signal in the masks of `/proc/TID/status`.
const fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

/// The effect of a thread's signal state on its wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// No relevant signal is pending.
    KeepWaiting,
    /// One of [`TERMINATION_SIGNALS`] is pending and has a handler.
    HandlerPending,
    /// The thread is exiting normally.
    Exiting,
    /// A fatal signal is pending or has already killed the thread.
    Terminating,
}

/// The masks in `/proc/TID/status`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Signals {
    pending: u64,
    blocked: u64,
    ignored: u64,
    caught: u64,
}

impl Signals {
    fn parse(status: &str) -> Self {
        let mut signals = Self::default();
        for line in status.lines() {
            let Some((key, value)) = line.split_once(':') else { continue };
            let mask = || u64::from_str_radix(value.trim(), 16).unwrap_or(0);
            match key {
                "SigPnd" | "ShdPnd" => signals.pending |= mask(),
                "SigBlk" => signals.blocked = mask(),
                "SigIgn" => signals.ignored = mask(),
                "SigCgt" => signals.caught = mask(),
                _ => {}
            }
        }

        signals
    }

    fn verdict(self, exit: Option<Exit>) -> Verdict {
        let deliverable = self.pending & !self.blocked & !self.ignored;
        match exit {
            Some(Exit::Killed) => return Verdict::Terminating,
            Some(Exit::Normal) => return Verdict::Exiting,
            None => {}
        }

        let fatal = deliverable & !self.caught & !NON_FATAL_SIGNALS;
        if self.pending & KILL != 0 || fatal != 0 {
            Verdict::Terminating
        } else if deliverable & self.caught & TERMINATION_SIGNALS != 0 {
            Verdict::HandlerPending
        } else {
            Verdict::KeepWaiting
        }
    }
}

/// The reason why a thread is exiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exit {
    Normal,
    Killed,
}

impl Exit {
    /// Parses `/proc/TID/stat`. Returns `None` if the thread is not exiting. Without permission,
    /// the exit code reads as 0.
    fn parse(stat: &str) -> Option<Self> {
        const FLAGS_FIELD: usize = 9;
        const EXIT_CODE_FIELD: usize = 52;
        /// The bits of an exit code that hold the fatal signal (wait(2)).
        const SIGNAL_MASK: u64 = 0x7f;

        // Fields are numbered from 1, as in proc(5). The second is the command name in parentheses,
        // which may contain any character, so counting starts after it, at the third.
        let (_, after_name) = stat.rsplit_once(") ")?;
        let field = |number: usize| after_name.split_ascii_whitespace().nth(number - 3);
        let flags: u64 = field(FLAGS_FIELD)?.parse().ok()?;
        if flags & PF_EXITING == 0 {
            return None;
        }

        let code: u64 = field(EXIT_CODE_FIELD).and_then(|code| code.parse().ok()).unwrap_or(0);
        let signal = code & SIGNAL_MASK;
        Some(if signal == 0 { Self::Normal } else { Self::Killed })
    }
}

/// Reads the signal state of thread `tid` from `/proc`.
fn read_verdict(tid: u32) -> Verdict {
    // The thread is gone, but the process that issued the request may still need the reply.
    let Ok(status) = fs::read_to_string(format!("/proc/{tid}/status")) else {
        return Verdict::KeepWaiting;
    };
    let stat = fs::read_to_string(format!("/proc/{tid}/stat")).unwrap_or_default();
    Signals::parse(&status).verdict(Exit::parse(&stat))
}

/// One blocked request, with the thread that waits for it.
struct WaitEntry {
    tid: u32,
    since: Instant,
    /// When one of [`TERMINATION_SIGNALS`] was first seen pending.
    signalled_at: Option<Instant>,
    cancel: Cancel,
}

impl WaitEntry {
    /// Returns whether the caller is visible and has waited long enough to be polled.
    fn is_due(&self) -> bool {
        self.tid != INVISIBLE_TID
            && self.since.elapsed() >= MIN_WAIT_AGE
            && !self.cancel.is_cancelled()
    }
}

/// A wait whose caller is polled after the state has been unlocked.
struct DueWait {
    id: u64,
    tid: u32,
}

#[derive(Default)]
struct State {
    waits: BTreeMap<u64, WaitEntry>,
    /// The key of the next entry in `waits`.
    next_id: u64,
    /// When a wait of each thread was last cancelled. Entries expire after [`DYING_WINDOW`].
    last_cancelled: HashMap<u32, Instant>,
    /// The watcher has no waits to poll and sleeps until notified.
    idle: bool,
    #[cfg(test)]
    wakes: u64,
    /// [`Callers`] has been dropped, so the watcher must exit.
    ended: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    wake: Condvar,
}

/// Watches the callers of blocked requests for signals.
pub struct Callers {
    shared: Arc<Shared>,
}

/// A watched wait. Dropping it stops the watch.
pub struct Watched {
    shared: Arc<Shared>,
    id: u64,
    cancel: Cancel,
}

impl Watched {
    /// Returns the flag that is set when the caller is signalled.
    #[must_use]
    pub fn cancel(&self) -> &Cancel {
        &self.cancel
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.shared.state.lock().waits.remove(&self.id);
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        self.shared.state.lock().ended = true;
        self.shared.wake.notify_all();
    }
}

impl Callers {
    /// Starts the watcher thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start() -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let watcher = Arc::clone(&shared);
        Worker::new("cairn-signals").run(move || watcher.run())?;
        Ok(Self { shared })
    }

    /// Watches a wait of thread `tid`, or returns `None` if there are too many waits. A `tid` of 0
    /// is a caller that is not visible, such as one outside this pid namespace and its descendants.
    #[must_use]
    pub fn watch(&self, tid: u32) -> Option<Watched> {
        let cancel = Cancel::default();
        let mut state = self.shared.state.lock();
        if state.waits.len() >= MAX_WAITS {
            return None;
        }

        let now = Instant::now();
        let was_recently_cancelled = state
            .last_cancelled
            .get(&tid)
            .is_some_and(|cancelled_at| cancelled_at.elapsed() < DYING_WINDOW);
        let id = state.next_id;
        state.next_id += 1;
        state
            .waits
            .insert(id, WaitEntry { tid, since: now, signalled_at: None, cancel: cancel.clone() });

        // Wake the watcher only if it is idle. This wait is too young to poll, and a caller that
        // blocks repeatedly would pay for every wake-up.
        if std::mem::take(&mut state.idle) {
            self.shared.wake.notify_all();
        }
        drop(state);

        if was_recently_cancelled
            && tid != INVISIBLE_TID
            && matches!(read_verdict(tid), Verdict::Terminating | Verdict::Exiting)
        {
            cancel.cancel();
        }
        Some(Watched { shared: Arc::clone(&self.shared), id, cancel })
    }

    /// Returns the number of waits in progress.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.shared.state.lock().waits.len()
    }
}

impl Shared {
    /// The loop of the watcher thread. It ends when [`Callers`] is dropped.
    fn run(&self) {
        while let Some(due) = self.await_due_waits() {
            let start = Instant::now();
            for DueWait { id, tid } in due {
                self.apply_verdict(id, tid, read_verdict(tid));
            }

            let poll_time = start.elapsed();
            let mut state = self.state.lock();
            state.last_cancelled.retain(|_, cancelled_at| cancelled_at.elapsed() < DYING_WINDOW);
            if !state.ended {
                self.wake.wait_for(&mut state, POLL_INTERVAL.max(poll_time));
            }
        }
    }

    /// Sleeps while there are no waits, and then returns those whose callers are to be polled.
    /// Returns `None` once [`Callers`] is dropped.
    fn await_due_waits(&self) -> Option<Vec<DueWait>> {
        let mut state = self.state.lock();
        while state.waits.is_empty() && !state.ended {
            state.idle = true;
            self.wake.wait(&mut state);
        }

        state.idle = false;
        #[cfg(test)]
        {
            state.wakes += 1;
        }
        if state.ended {
            return None;
        }

        let due = state.waits.iter().filter(|(_, entry)| entry.is_due());
        Some(due.map(|(id, entry)| DueWait { id: *id, tid: entry.tid }).collect())
    }

    /// Cancels the wait `id` if `verdict` calls for it and any grace period has passed.
    fn apply_verdict(&self, id: u64, tid: u32, verdict: Verdict) {
        let mut state = self.state.lock();
        let Some(entry) = state.waits.get_mut(&id) else { return };
        let should_cancel = match verdict {
            Verdict::KeepWaiting => {
                entry.signalled_at = None;
                false
            }
            Verdict::HandlerPending => {
                entry.signalled_at.get_or_insert_with(Instant::now).elapsed()
                    >= HANDLED_SIGNAL_GRACE
            }
            Verdict::Exiting => entry.since.elapsed() >= EXIT_GRACE,
            Verdict::Terminating => true,
        };

        if should_cancel {
            entry.cancel.cancel();
            state.last_cancelled.insert(tid, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signals(pending: u64, blocked: u64, ignored: u64, caught: u64) -> Signals {
        Signals { pending, blocked, ignored, caught }
    }

    #[test]
    fn only_fatal_signals_end_a_wait() {
        let int = bit(2);
        let usr1 = bit(10);
        let chld = bit(17);
        let stop = bit(19);
        let term = bit(15);
        let cases = [
            (signals(0, 0, 0, 0), Verdict::KeepWaiting),
            (signals(KILL, u64::MAX, 0, 0), Verdict::Terminating),
            (signals(int, 0, 0, 0), Verdict::Terminating),
            (signals(int, int, 0, 0), Verdict::KeepWaiting),
            (signals(int, 0, int, 0), Verdict::KeepWaiting),
            (signals(int, 0, 0, int), Verdict::HandlerPending),
            (signals(term, 0, 0, term), Verdict::HandlerPending),
            // Databases receive these routinely.
            (signals(usr1 | chld, 0, 0, usr1 | chld), Verdict::KeepWaiting),
            (signals(usr1, 0, 0, 0), Verdict::Terminating),
            (signals(chld | stop, 0, 0, 0), Verdict::KeepWaiting),
        ];

        for (given, wanted) in cases {
            assert_eq!(given.verdict(None), wanted, "{given:?}");
        }
        assert_eq!(signals(0, 0, 0, 0).verdict(Some(Exit::Killed)), Verdict::Terminating);
        assert_eq!(signals(0, 0, 0, 0).verdict(Some(Exit::Normal)), Verdict::Exiting);
    }

    #[test]
    fn proc_status_is_parsed() {
        let status = "Name:\tcat\nSigPnd:\t0000000000000100\nShdPnd:\t0000000000000002\nSigBlk:\t0000000000000001\nSigIgn:\t0000000000001000\nSigCgt:\t0000000180004002\n";
        let wanted = signals(0x102, 1, 0x1000, 0x1_8000_4002);
        assert_eq!(Signals::parse(status), wanted);

        // The current thread is running and has no pending signal.
        let tid = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
        assert_eq!(read_verdict(tid), Verdict::KeepWaiting);

        let stat = |flags: u64, code: u64| {
            let rest: Vec<String> = (0..42).map(|n| n.to_string()).collect();
            format!("7 (a) name) D 1 1 1 1 1 {flags} {} {code}\n", rest.join(" "))
        };
        assert_eq!(Exit::parse(&stat(0x40_0000, 0)), None);
        assert_eq!(Exit::parse(&stat(0x40_0004, 0)), Some(Exit::Normal));
        assert_eq!(Exit::parse(&stat(0x40_0004, 256)), Some(Exit::Normal));
        assert_eq!(Exit::parse(&stat(0x40_0004, 9)), Some(Exit::Killed));
    }

    #[test]
    fn only_the_signalled_caller_is_cancelled() {
        let callers = Callers::start().unwrap();
        // Stop a child with default handlers, so that its signal stays pending.
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
        let mine = callers.watch(child.id()).unwrap();
        let nobody = callers.watch(0).unwrap();
        assert_eq!(callers.waiting(), 2);

        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let bridge = crate::runtime::bridge::Bridge::start(1).unwrap();
        bridge.wait(Duration::from_mins(1), mine.cancel().cancelled()).unwrap();
        assert!(!nobody.cancel().is_cancelled());
        drop((mine, nobody));
        assert_eq!(callers.waiting(), 0);
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn repeated_waits_wake_watcher_once_per_poll() {
        let callers = Callers::start().unwrap();
        let tid = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
        let start = Instant::now();
        for _ in 0..20_000 {
            drop(callers.watch(tid).unwrap());
            std::thread::yield_now();
        }

        let polls = start.elapsed().as_millis() / POLL_INTERVAL.as_millis();
        let wakes = callers.shared.state.lock().wakes;
        assert!(u128::from(wakes) <= polls + 2, "{wakes} wakeups for {polls} polls");
    }
}
