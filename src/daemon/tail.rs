//! The thread that applies the writer's changes to a follower.
//!
//! Each update reads the writer's new changes from the backends. In a cluster, the leader announces
//! changes, so updates follow them closely. Otherwise the follower polls, and does so less often
//! while it is idle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Worker;

use super::state::DaemonState;

/// Minimum time between the starts of two updates, which bounds the requests to a backend.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two updates of a node whose mount shows the leader's tree instead of its
/// own.
const FORWARDING_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of a cluster's node while no leader tells it of changes.
const LEADERLESS_INTERVAL: Duration = Duration::from_millis(500);
/// The default interval outside a cluster.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
/// The limit to which the interval grows while the follower is idle.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// An idle follower's interval is the time for which it has been idle, divided by this number.
const IDLE_DIVISOR: u32 = 4;
/// The interval at which an idle follower checks whether it is being used.
const USE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Slows the polling of a follower while nothing changes and nobody reads.
struct IdleBackoff {
    /// When the follower last changed, failed or was used.
    since: Instant,
    /// The number of the last checkpoint or journal record in the tree, after the last update.
    sequence: Option<u64>,
}

impl IdleBackoff {
    /// Records an update, and resets the backoff if the tree has changed. A failed or incomplete
    /// update resets it too, so that the status soon shows the cause.
    fn note_update(&mut self, sequence: Option<u64>, is_current: bool) {
        if sequence != self.sequence || !is_current {
            self.since = Instant::now();
        }
        self.sequence = sequence;
    }

    /// Waits until the next update is due, counting from `started`, when the last one began.
    /// Returns `true` if the daemon stops.
    fn wait(&mut self, state: &DaemonState, started: Instant, shortest: Duration) -> bool {
        loop {
            if state.volume().is_ok_and(|volume| volume.vfs.take_follower_use()) {
                self.since = Instant::now();
            }

            let idle_time = started.saturating_duration_since(self.since);
            let interval = (idle_time / IDLE_DIVISOR).clamp(shortest, MAX_IDLE_INTERVAL);
            let remaining = interval.saturating_sub(started.elapsed());
            let has_stopped = state.stop_signal.triggered.wait(remaining.min(USE_CHECK_INTERVAL));
            if has_stopped || remaining <= USE_CHECK_INTERVAL {
                return has_stopped;
            }
        }
    }
}

/// The time from the start of one update to the next.
enum Pause {
    Fixed(Duration),
    /// The time starts at this value, and grows while the follower is idle.
    AtLeast(Duration),
}

/// Starts the thread. Outside a cluster, it reads the backends every `interval`, if that is given.
pub(super) fn start(state: &Arc<DaemonState>, interval: Option<Duration>) -> std::io::Result<()> {
    let state = Arc::clone(state);
    Worker::new("cairn-follow").run(move || {
        let mut last_position = None;
        let mut is_failing = false;
        let mut backoff = IdleBackoff { since: Instant::now(), sequence: None };
        let stop = &state.stop_signal.triggered;
        while let Ok(volume) = state.volume() {
            let started = Instant::now();
            let follower = volume.follower.as_ref().map(Arc::downgrade);
            // `Ok(true)` means that the tree now has every change that the backends had.
            let updated = volume.catch_up();
            let sequence = volume.follower.as_ref().map(|follower| follower.progress().sequence());
            backoff.note_update(sequence, matches!(updated, Ok(true)));
            drop(volume);

            match &updated {
                Err(error) if !is_failing => {
                    tracing::warn!(%error, "cannot follow the writer; retrying");
                }
                Ok(_) if is_failing => tracing::info!("following the writer again"),
                _ => {}
            }
            is_failing = updated.is_err();

            let pause = match (state.node(), follower, updated) {
                // This node does not follow now, or its update was incomplete: check again soon.
                (_, None, _) | (Some(_), _, Ok(false)) => Pause::Fixed(MIN_INTERVAL * 2),
                // The tree is current. `await_change` blocks until the leader announces a change.
                (Some(node), Some(follower), Ok(true))
                    if node.await_change(&mut last_position, &follower) =>
                {
                    if node.forwards_writes() {
                        Pause::Fixed(FORWARDING_INTERVAL)
                    } else {
                        Pause::Fixed(MIN_INTERVAL)
                    }
                }
                (Some(node), ..) if node.has_left() => Pause::AtLeast(LEADERLESS_INTERVAL),
                // The update has failed, or no leader responds.
                (Some(_), ..) => Pause::Fixed(LEADERLESS_INTERVAL),
                // Outside a cluster, poll.
                (None, ..) => interval.map_or(Pause::AtLeast(DEFAULT_INTERVAL), |interval| {
                    Pause::Fixed(interval.max(MIN_INTERVAL))
                }),
            };

            let has_stopped = match pause {
                Pause::Fixed(interval) => stop.wait(interval.saturating_sub(started.elapsed())),
                Pause::AtLeast(shortest) => backoff.wait(&state, started, shortest),
            };
            if has_stopped {
                return;
            }
        }
    })
}
