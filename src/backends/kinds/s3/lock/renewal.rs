//! Renews the locks of a volume's backend in a background task, which ends with the backend.
//!
//! With `lock=`, S3 Object Lock protects each object from deletion until a date. Renewing moves
//! that date forward for the objects that still exist.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use opendal::OperationContext;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::BucketLock;
use crate::error::{BackendError, ErrorKind};
use crate::kinds::object::{Extension, Space};
use crate::kinds::object_lock::{ObjectLock, Renewed};
use crate::notice::Topic;
use crate::pacing::{request_rate, with_request_rate};

/// The interval between checks for a due renewal. A failed renewal is repeated at the next check.
const CHECK_INTERVAL: Duration = Duration::from_mins(30);

/// The state that a [`Renewal`] shares with its background task.
struct State {
    lock: BucketLock,
    /// The last renewal. Once this process has renewed the locks, the stored record is no longer
    /// read, because anyone with the keys can rewrite it.
    last_renewal: Mutex<Option<Renewed>>,
    /// Whether a renewal has succeeded in this process.
    has_renewed: AtomicBool,
    /// Whether the store rejected the last locked upload. An ordinary probe would not notice,
    /// because its write is not locked.
    rejects_uploads: AtomicBool,
}

impl State {
    /// Renews the locks if that is due. Until it has succeeded once in this process, it always
    /// runs.
    async fn renew_if_due(&self) -> Result<(), BackendError> {
        let mut last = *self.last_renewal.lock();
        if !self.has_renewed.load(Ordering::Acquire) {
            last = self.lock.last_renewal().await?;
            *self.last_renewal.lock() = last;
        } else if last.is_some_and(|last| SystemTime::now() < last.due()) {
            return Ok(());
        }

        let result = self.lock.renew_after(last).await;
        let is_rejected = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Invalid);
        self.rejects_uploads.store(is_rejected, Ordering::Release);
        *self.last_renewal.lock() = Some(result?);
        self.has_renewed.store(true, Ordering::Release);
        Ok(())
    }
}

/// The [`Extension`] of an S3 backend with `lock=`, which keeps its locks renewed.
pub(crate) struct Renewal {
    state: Arc<State>,
    last_check: Mutex<Option<Check>>,
}

/// A background task that renews the locks if they are due.
struct Check {
    started: Instant,
    task: AbortHandle,
}

impl Renewal {
    pub fn new(lock: BucketLock) -> Self {
        let state = State {
            lock,
            last_renewal: Mutex::default(),
            has_renewed: AtomicBool::new(false),
            rejects_uploads: AtomicBool::new(false),
        };
        Self { state: Arc::new(state), last_check: Mutex::default() }
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if let Some(check) = self.last_check.get_mut() {
            check.task.abort();
        }
    }
}

#[async_trait]
impl Extension for Renewal {
    /// Reports no space, but starts a renewal check if one is due. The volume calls this method at
    /// every probe interval even while it is idle, so it serves as the timer.
    async fn space(&self, _: &OperationContext) -> opendal::Result<Space> {
        let mut last_check = self.last_check.lock();
        let is_due = last_check.as_ref().is_none_or(|check| {
            check.task.is_finished() && check.started.elapsed() > CHECK_INTERVAL
        });
        if is_due {
            let state = Arc::clone(&self.state);
            let task = tokio::spawn(with_request_rate(request_rate(), async move {
                let failure = state.renew_if_due().await.err().map(|error| error.message);
                state.lock.transport.inner.notices.set(Topic::LockRenewal, failure);
            }));
            *last_check = Some(Check { started: Instant::now(), task: task.abort_handle() });
        }

        Ok(Space::UNKNOWN)
    }

    /// Repeats the Object Lock test for as long as the store rejects locked uploads.
    async fn probe(&self) -> Result<(), BackendError> {
        if self.state.rejects_uploads.load(Ordering::Acquire) {
            self.state.lock.test().await?;
            self.state.rejects_uploads.store(false, Ordering::Release);
        }
        Ok(())
    }

    fn locked_until(&self) -> Option<SystemTime> {
        self.state.last_renewal.lock().map(Renewed::until)
    }
}
