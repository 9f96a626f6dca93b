//! A timeout for blocking calls that cannot be interrupted.

use std::sync::mpsc::channel;
use std::time::Duration;

use super::worker::Worker;

/// Runs `work`, which may hang (on a dead disk, for example), on its own thread. Returns `None` on
/// timeout.
///
/// After a timeout the thread is leaked until the call returns, so callers must bound their
/// retries.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn within<T: Send + 'static>(
    timeout: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let (sender, receiver) = channel();
    let run = move || {
        // The receiver is gone after a timeout.
        sender.send(work()).unwrap_or_default();
    };
    Worker::new("cairn-late").run(run)?;
    Ok(receiver.recv_timeout(timeout).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_returns_result_or_abandons_work() {
        assert_eq!(within(Duration::from_mins(1), || 7).unwrap(), Some(7));
        let (_keep, never) = channel::<()>();
        let stuck = move || never.recv().unwrap_err();
        assert!(within(Duration::from_millis(10), stuck).unwrap().is_none());
    }
}
