//! Runs filesystem calls on the blocking pool, a bounded number at a time.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::error::{BackendError, ErrorKind};

/// Maximum concurrent calls, which also bounds the threads that an unresponsive disk can hang. A
/// cancelled call keeps its thread until it returns; further calls wait for a permit and may time
/// out.
pub(super) const THREADS: usize = 16;

/// Runs `work` on the blocking pool while holding one of the backend's `threads` permits.
pub(super) async fn run<S: Send + Sync + 'static, T: Send + 'static>(
    threads: &Arc<Semaphore>,
    state: &Arc<S>,
    work: impl FnOnce(&S) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, BackendError> {
    let interrupted = |error: &dyn std::fmt::Display| {
        let message = format!("a directory operation was interrupted: {error}");
        BackendError::new(ErrorKind::Other, message)
    };
    let permit = Arc::clone(threads).acquire_owned().await.map_err(|e| interrupted(&e))?;
    let state = Arc::clone(state);

    // The task owns the permit, because it keeps running if this call is cancelled.
    let task = move || {
        let result = work(&state);
        drop(permit);
        result
    };
    tokio::task::spawn_blocking(task).await.map_err(|e| interrupted(&e))?
}
