//! Runs futures on the tokio runtime for synchronous callers.

use std::future::Future;
use std::sync::Arc;
use std::sync::mpsc::SendError;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

use super::progress::unless_stalled;
use super::worker::Worker;

/// Owns the tokio runtime and is the only entry point to it from synchronous code.
#[derive(Debug, Clone)]
pub struct Bridge {
    runtime: Arc<OwnedRuntime>,
}

/// A runtime that shuts down on a thread of its own, because one of its tasks may hold the last
/// reference.
#[derive(Debug)]
struct OwnedRuntime {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };
        // Dropping a runtime joins its threads. `shutdown_background` detaches them while they
        // exit, which can crash (see `Worker::run`), so it is only the last resort.
        // The runtime goes through a channel so that it comes back if the thread cannot start.
        let (sender, receiver) = std::sync::mpsc::channel();
        drop(Worker::new("cairn-shutdown").run(move || drop(receiver.recv())));
        if let Err(SendError(runtime)) = sender.send(runtime) {
            runtime.shutdown_background();
        }
    }
}

/// An error from [`Bridge::wait`].
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    /// The future did not complete within the timeout.
    #[error("no response within {0:?}")]
    Deadline(Duration),
}

impl Bridge {
    /// Starts a runtime with `threads` workers.
    ///
    /// # Errors
    /// Fails if the threads or the epoll descriptor cannot be created.
    pub fn start(threads: usize) -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads.max(1))
            .thread_name("cairn-async")
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        Ok(Self { runtime: Arc::new(OwnedRuntime { runtime: Some(runtime), handle }) })
    }

    /// Blocks until `future` completes or `deadline` elapses. Must not be called from a runtime
    /// worker.
    ///
    /// # Errors
    /// [`BridgeError::Deadline`] on timeout, which drops the future.
    pub fn wait<F: Future>(&self, deadline: Duration, future: F) -> Result<F::Output, BridgeError> {
        self.runtime.handle.block_on(async {
            tokio::time::timeout(deadline, future)
                .await
                .map_err(|_| BridgeError::Deadline(deadline))
        })
    }

    /// Like [`Self::wait`], but `timeout` counts from the future's last progress.
    pub fn wait_unless_stalled<F: Future>(
        &self,
        timeout: Duration,
        future: F,
    ) -> Result<F::Output, BridgeError> {
        self.block_on(unless_stalled(timeout, None, future)).ok_or(BridgeError::Deadline(timeout))
    }

    /// Blocks until `future` completes, relying on its own timeouts. Must not be called from a
    /// runtime worker.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.handle.block_on(future)
    }

    /// Spawns a task with no timeout.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.runtime.handle.spawn(future)
    }

    /// Lets futures that this thread polls use timers and spawn tasks.
    pub fn enter(&self) -> tokio::runtime::EnterGuard<'_> {
        self.runtime.handle.enter()
    }

    /// Runs `work`, which may block on disk I/O or a lock, on the blocking thread pool.
    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.handle.spawn_blocking(work)
    }
}
