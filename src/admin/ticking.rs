//! Lets an operation report progress while it waits in a call that reports none.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use cairnfs_base::runtime::side_by_side;
use cairnfs_base::types::error::{Result, failed};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work` on another thread, and calls `tick` each second until it has ended.
pub(super) fn with_ticks<T: Send>(
    work: impl FnOnce() -> T + Send,
    mut tick: impl FnMut(),
) -> Result<T> {
    let (running, ended) = channel::<()>();
    let ticks = || {
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            tick();
        }
    };

    let work = move || {
        let _running = running;
        work()
    };
    side_by_side(ticks, work).map(|((), result)| result).map_err(failed)
}
