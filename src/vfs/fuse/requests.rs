//! Runs requests that may wait for a backend.
//!
//! Such a request is a series of steps. A step runs on the thread pool, and either yields the
//! result or returns a future, which the async runtime awaits before the next step. A waiting
//! request therefore holds no thread. It is cancelled when its caller is signalled.

use std::sync::Arc;
use std::time::Instant;

use cairnfs_base::runtime::{Bridge, Callers, Step, Watched};
use cairnfs_base::telemetry;
use fuser::{Errno, Request};
use rustix::io::Errno as OsErrno;

use super::reply::{Reply, errno};
use super::thread_pool::ThreadPool;
use crate::VfsError;
use crate::caller::CALLING_THREAD;
use crate::interface::{Response, StepResult, Steps};

/// The operations that must not run twice. Programs repeat a call after `EINTR`, but the leader may
/// already have run one that was forwarded.
const UNREPEATABLE: [&str; 8] =
    ["create", "link", "removexattr", "rename", "rmdir", "setxattr", "unlink", "write"];

/// Records the outcome and latency of a request, and converts its error to an errno.
fn record_outcome<T>(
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
    /// Watches the threads whose requests wait, and cancels a wait if its thread is signalled.
    callers: Callers,
    /// The handle of the async runtime.
    bridge: Bridge,
    /// Whether the mount forwards its calls to a cluster's leader.
    forwards: bool,
}

/// The parts of a request that outlast its first step.
pub(super) struct Call {
    /// The name of the operation in metrics and logs.
    pub operation: &'static str,
    pub start: Instant,
    /// The caller's thread ID, as reported by the kernel.
    pub tid: u32,
    /// Called if a signal interrupts the wait.
    pub on_interrupt: Option<Box<dyn FnOnce() + Send>>,
}

impl Call {
    pub fn new(operation: &'static str, request: &Request) -> Self {
        CALLING_THREAD.set(request.pid());
        Self { operation, start: Instant::now(), tid: request.pid(), on_interrupt: None }
    }
}

/// A request that has further steps.
struct Job<T> {
    call: Call,
    steps: Steps<T>,
    reply: Box<dyn FnOnce(Result<T, VfsError>) + Send>,
    /// The watch for a signal to the caller, which begins with the first wait.
    watched: Option<Watched>,
}

impl Requests {
    pub fn start(bridge: Bridge, forwards: bool) -> std::io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            pool: ThreadPool::start()?,
            callers: Callers::start()?,
            bridge,
            forwards,
        }))
    }

    /// Replies with `send` or with the error, as soon as the result is known.
    pub fn complete<T: Send + 'static, R: Reply>(
        self: &Arc<Self>,
        call: Call,
        response: Response<T>,
        reply: R,
        send: impl FnOnce(R, T) + Send + 'static,
    ) {
        let Call { operation, start, .. } = call;
        let reply = move |result| match record_outcome(operation, start, result) {
            Ok(value) => send(reply, value),
            Err(error) => reply.fail(error),
        };
        let job = |steps, reply| Job { call, steps, reply: Box::new(reply), watched: None };
        match response {
            Response::Ready(result) => reply(result),
            Response::Waiting(wait, steps) => self.resume(job(steps, reply), Ok(Step::Wait(wait))),
            Response::Blocking(steps) => self.schedule_step(job(steps, reply)),
        }
    }

    /// Runs the next step on the thread pool.
    fn schedule_step<T: Send + 'static>(self: &Arc<Self>, mut job: Job<T>) {
        let this = Arc::clone(self);
        self.pool.run(move || {
            let step_result = (job.steps)();
            this.resume(job, step_result);
        });
    }

    /// Handles the result of a step: sends the reply, or waits and schedules the next step.
    fn resume<T: Send + 'static>(self: &Arc<Self>, mut job: Job<T>, step_result: StepResult<T>) {
        let wait = match step_result {
            Ok(Step::Done(value)) => return (job.reply)(Ok(value)),
            Ok(Step::Wait(wait)) => wait,
            Err(error) => return (job.reply)(Err(error)),
        };
        if job.watched.is_none() {
            job.watched = self.callers.watch(job.call.tid);
        }

        // A request whose caller cannot be watched could never be interrupted, so it fails instead.
        let Some(cancel) = job.watched.as_ref().map(|watched| watched.cancel().clone()) else {
            return (job.reply)(Err(OsErrno::NOMEM.into()));
        };

        let this = Arc::clone(self);
        self.bridge.spawn(async move {
            let waited = tokio::select! {
                biased;
                waited = wait => waited,
                () = cancel.cancelled() => {
                    if let Some(on_interrupt) = job.call.on_interrupt.take() {
                        on_interrupt();
                    }
                    let may_have_run = this.forwards && UNREPEATABLE.contains(&job.call.operation);
                    // `EINTR` would make the program repeat a call that the leader may have run.
                    Err(if may_have_run { OsErrno::IO } else { OsErrno::INTR }.into())
                }
            };

            match waited {
                Ok(()) => this.schedule_step(job),
                Err(error) => (job.reply)(Err(error)),
            }
        });
    }
}
