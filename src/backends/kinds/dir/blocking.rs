//! Runs filesystem calls on the blocking pool, a bounded number at a time.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::backends::error::{BackendError, ErrorKind};

/// Calls at a time, and threads that hang when the disk never answers. A call
/// that is given up keeps its thread; the others wait for one, and are late.
pub(super) const THREADS: usize = 16;

/// Work that blocks, on one of a place's threads.
pub(super) async fn run<S: Send + Sync + 'static, T: Send + 'static>(
    threads: &Arc<Semaphore>,
    state: &Arc<S>,
    work: impl FnOnce(&S) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, BackendError> {
    let cut = |error: &dyn std::fmt::Display| {
        let message = format!("the work on a directory was cut off: {error}");
        BackendError::new(ErrorKind::Other, message)
    };
    let thread = Arc::clone(threads).acquire_owned().await.map_err(|e| cut(&e))?;
    let state = Arc::clone(state);
    let run = move || {
        let result = work(&state);
        drop(thread);
        result
    };
    tokio::task::spawn_blocking(run).await.map_err(|e| cut(&e))?
}
