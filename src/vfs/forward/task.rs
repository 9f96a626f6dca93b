//! Runs futures that may block on the local disk, and so must stay off the runtime's own threads.
//!
//! It also converts between futures and the steps of a [`Response`], in both directions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Bridge, Step};
use rustix::io::Errno;
use tokio::sync::Notify;

use crate::error::Result;
use crate::interface::{Response, Steps};

/// The waker of a polled future. It wakes both a parked thread and a task that waits.
struct StepWaker {
    /// The thread that runs the step. It parks while it waits for `is_woken`.
    thread: Thread,
    is_woken: AtomicBool,
    /// Wakes the task that waits once the step has returned.
    woken: Notify,
}

impl Wake for StepWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.thread.unpark();
        self.woken.notify_one();
    }
}

/// Wraps `future` as steps: a function that polls it, and returns either its result or something to
/// await before the next call. Each call blocks its thread for up to `max_block_time`, which saves
/// a quick reply two context switches.
pub(super) fn steps_of<T>(
    bridge: &Bridge,
    max_block_time: Duration,
    future: impl Future<Output = Result<T>> + Send + 'static,
) -> Steps<T> {
    let bridge = bridge.clone();
    let mut future = Box::pin(future);
    Box::new(move || {
        let step_waker = Arc::new(StepWaker {
            thread: std::thread::current(),
            is_woken: AtomicBool::new(false),
            woken: Notify::new(),
        });

        let waker = Waker::from(Arc::clone(&step_waker));
        let start = Instant::now();
        let _runtime = bridge.enter();
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result.map(Step::Done);
            }

            while !step_waker.is_woken.swap(false, Ordering::AcqRel) {
                let Some(remaining) = max_block_time.checked_sub(start.elapsed()) else {
                    return Ok(Step::wait(async move {
                        step_waker.woken.notified().await;
                        Ok(())
                    }));
                };
                std::thread::park_timeout(remaining);
            }
        }
    })
}

/// Polls `future` on the blocking pool, and holds no thread while it waits.
pub(super) async fn off_runtime<T: Send + 'static>(
    bridge: Bridge,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T> {
    let mut steps = steps_of(&bridge, Duration::ZERO, async { Ok(future.await) });
    loop {
        let (step, returned_steps) =
            bridge.spawn_blocking(move || (steps(), steps)).await.map_err(|_| Errno::IO)?;
        steps = returned_steps;
        match step? {
            Step::Done(value) => return Ok(value),
            Step::Wait(wait) => wait.await?,
        }
    }
}

/// Completes a response. Its steps block the thread that polls this.
pub(super) async fn resolve<T>(response: Response<T>) -> Result<T> {
    let mut steps = match response {
        Response::Ready(result) => return result,
        Response::Waiting(wait, steps) => {
            wait.await?;
            steps
        }
        Response::Blocking(steps) => steps,
    };
    loop {
        match steps()? {
            Step::Done(value) => return Ok(value),
            Step::Wait(wait) => wait.await?,
        }
    }
}
