//! Runs requests that may wait for a backend. A waiting request holds no thread, and is cancelled
//! when its caller is signalled.

use std::sync::Arc;
use std::time::Instant;

use fuser::{Errno, Request};

use super::reply::errno;
use super::thread_pool::ThreadPool;
use crate::runtime::{Bridge, Callers, Step, Watched};
use crate::telemetry;
use crate::vfs::VfsError;

/// The result of one step of a request.
pub(super) type StepResult<T> = Result<Step<T, VfsError>, VfsError>;

/// Records the outcome and latency of a request, and converts its error to an errno.
pub(super) fn record_outcome<T>(
    operation: &'static str,
    start: Instant,
    result: Result<T, VfsError>,
) -> Result<T, Errno> {
    telemetry::metrics().fuse_request(operation, result.is_ok(), start.elapsed());
    result.map_err(|error| {
        let errno = errno(&error);
        if errno == Errno::EIO {
            tracing::error!(operation, %error, "a request failed");
        } else {
            tracing::trace!(operation, %error, "request returned an error");
        }
        errno
    })
}

/// Times a request that never waits, and counts its result.
pub(super) fn timed<T>(
    operation: &'static str,
    work: impl FnOnce() -> Result<T, VfsError>,
) -> Result<T, Errno> {
    let start = Instant::now();
    record_outcome(operation, start, work())
}

/// Drives requests through their steps to the reply.
pub(super) struct Requests {
    pool: ThreadPool,
    callers: Callers,
    bridge: Bridge,
}

/// A request in progress, with its step function and reply callback.
pub(super) struct Job<S, R> {
    operation: &'static str,
    start: Instant,
    /// The caller's thread ID, as reported by the kernel.
    tid: u32,
    step: S,
    reply: R,
    /// Called if a signal interrupts the wait.
    on_interrupt: Option<Box<dyn FnOnce() + Send>>,
    watched: Option<Watched>,
}

impl<S, R> Job<S, R> {
    pub fn new(operation: &'static str, request: &Request, step: S, reply: R) -> Self {
        let tid = request.pid();
        Self {
            operation,
            start: Instant::now(),
            tid,
            step,
            reply,
            on_interrupt: None,
            watched: None,
        }
    }

    /// Sets the start time of a request whose first step ran before the job was built.
    pub fn since(mut self, start: Instant) -> Self {
        self.start = start;
        self
    }

    pub fn on_interrupt(mut self, on_interrupt: impl FnOnce() + Send + 'static) -> Self {
        self.on_interrupt = Some(Box::new(on_interrupt));
        self
    }
}

impl Requests {
    pub fn start(bridge: Bridge) -> std::io::Result<Arc<Self>> {
        Ok(Arc::new(Self { pool: ThreadPool::start()?, callers: Callers::start()?, bridge }))
    }

    /// Runs the next step on the thread pool.
    pub fn begin<T, S, R>(self: &Arc<Self>, mut job: Job<S, R>)
    where
        T: Send + 'static,
        S: FnMut() -> StepResult<T> + Send + 'static,
        R: FnOnce(Result<T, Errno>) + Send + 'static,
    {
        let this = Arc::clone(self);
        self.pool.run(move || {
            let step_result = (job.step)();
            this.resume(job, step_result);
        });
    }

    /// Runs the first step on the current thread.
    pub fn run<T, S, R>(self: &Arc<Self>, mut job: Job<S, R>)
    where
        T: Send + 'static,
        S: FnMut() -> StepResult<T> + Send + 'static,
        R: FnOnce(Result<T, Errno>) + Send + 'static,
    {
        let step_result = (job.step)();
        self.resume(job, step_result);
    }

    /// Handles the result of a step: sends the reply, or waits and schedules the next step.
    pub fn resume<T, S, R>(self: &Arc<Self>, mut job: Job<S, R>, step_result: StepResult<T>)
    where
        T: Send + 'static,
        S: FnMut() -> StepResult<T> + Send + 'static,
        R: FnOnce(Result<T, Errno>) + Send + 'static,
    {
        let wait = match step_result {
            Ok(Step::Done(value)) => return job.send_reply(Ok(value)),
            Ok(Step::Wait(wait)) => wait,
            Err(error) => return job.send_reply(Err(error)),
        };
        if job.watched.is_none() {
            job.watched = self.callers.watch(job.tid);
        }
        let Some(cancel) = job.watched.as_ref().map(|watched| watched.cancel().clone()) else {
            return job.send_reply(Err(rustix::io::Errno::NOMEM.into()));
        };
        let this = Arc::clone(self);
        self.bridge.spawn(async move {
            let waited = tokio::select! {
                biased;
                waited = wait => waited,
                () = cancel.cancelled() => {
                    if let Some(on_interrupt) = job.on_interrupt.take() {
                        on_interrupt();
                    }
                    Err(rustix::io::Errno::INTR.into())
                }
            };
            match waited {
                Ok(()) => this.begin(job),
                Err(error) => job.send_reply(Err(error)),
            }
        });
    }
}

impl<S, R> Job<S, R> {
    fn send_reply<T>(self, result: Result<T, VfsError>)
    where
        R: FnOnce(Result<T, Errno>),
    {
        (self.reply)(record_outcome(self.operation, self.start, result));
    }
}
