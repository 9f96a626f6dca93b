//! The thread that applies the writer's changes to a follower.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::state::DaemonState;
use crate::runtime::Worker;

/// Minimum time between the starts of two updates, which bounds the requests to a backend.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The same for a node whose mount shows the leader's tree instead of its own.
const FORWARDING_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of a cluster's node while no leader tells it of changes.
const LEADERLESS_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the thread. Outside a cluster, it reads the backends every `interval`.
pub(super) fn start(state: &Arc<DaemonState>, interval: Duration) -> std::io::Result<()> {
    let state = Arc::clone(state);
    Worker::new("cairn-follow").run(move || {
        let (mut seen, mut is_failing) = (None, false);
        let stop = &state.stop_signal.triggered;
        while let Ok(volume) = state.volume() {
            let started = Instant::now();
            let follower = volume.follower.as_ref().map(Arc::downgrade);
            let updated = volume.catch_up();
            drop(volume);
            match (std::mem::replace(&mut is_failing, updated.is_err()), &updated) {
                (false, Err(error)) => tracing::warn!(%error, "cannot follow the writer; retrying"),
                (true, Ok(_)) => tracing::info!("following the writer again"),
                _ => {}
            }
            let pause = match (state.node(), follower, updated) {
                (_, None, _) | (Some(_), _, Ok(false)) => MIN_INTERVAL * 2,
                (Some(node), Some(follower), Ok(true))
                    if node.await_change(&mut seen, &follower) =>
                {
                    if node.forwards_writes() {
                        FORWARDING_INTERVAL
                    } else {
                        MIN_INTERVAL
                    }
                }
                (Some(_), ..) => LEADERLESS_INTERVAL,
                (None, ..) => interval.max(MIN_INTERVAL),
            };
            if stop.wait(pause.saturating_sub(started.elapsed())) {
                return;
            }
        }
    })
}
