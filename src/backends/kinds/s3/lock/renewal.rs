//! Renews the locks of a volume's backend in a background task, which ends with the backend.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use opendal::OperationContext;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::{ObjectLock, Renewed};
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::kinds::object::Extension;
use crate::backends::notice::Topic;
use crate::backends::pacing::{request_rate, with_request_rate};

/// How often a failed renewal is repeated, and a due one is looked for.
const CHECK_INTERVAL: Duration = Duration::from_mins(30);

struct State {
    lock: ObjectLock,
    /// Kept here after the first read, because anyone with the keys can rewrite the stored record.
    last: Mutex<Option<Renewed>>,
    has_renewed: AtomicBool,
    /// The store rejects locked uploads, which the unlocked write of a probe does not show.
    rejects_uploads: AtomicBool,
}

impl State {
    async fn renew_if_due(&self) -> Result<(), BackendError> {
        let mut last = *self.last.lock();
        if !self.has_renewed.load(Ordering::Acquire) {
            last = self.lock.last_renewal().await?;
            *self.last.lock() = last;
        } else if last.is_some_and(|last| SystemTime::now() < last.due()) {
            return Ok(());
        }

        let renewed = self.lock.renew_after(last).await;
        let is_rejected = renewed.as_ref().is_err_and(|error| error.kind == ErrorKind::Invalid);
        self.rejects_uploads.store(is_rejected, Ordering::Release);
        *self.last.lock() = Some(renewed?);
        self.has_renewed.store(true, Ordering::Release);
        Ok(())
    }
}

pub(crate) struct Renewal {
    state: Arc<State>,
    last_check: Mutex<Option<(Instant, AbortHandle)>>,
}

impl Renewal {
    pub fn new(lock: ObjectLock) -> Self {
        let state = State {
            lock,
            last: Mutex::default(),
            has_renewed: AtomicBool::new(false),
            rejects_uploads: AtomicBool::new(false),
        };
        Self { state: Arc::new(state), last_check: Mutex::default() }
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if let Some((_, task)) = self.last_check.get_mut() {
            task.abort();
        }
    }
}

#[async_trait]
impl Extension for Renewal {
    /// Reports nothing. The volume calls this at every probe interval, so it starts the renewals.
    async fn space(&self, _: &OperationContext) -> opendal::Result<(Option<u64>, Option<u64>)> {
        let mut last = self.last_check.lock();
        let is_due = last
            .as_ref()
            .is_none_or(|(started, task)| task.is_finished() && started.elapsed() > CHECK_INTERVAL);
        if is_due {
            let state = Arc::clone(&self.state);
            let task = tokio::spawn(with_request_rate(request_rate(), async move {
                let failure = state.renew_if_due().await.err().map(|error| error.message);
                state.lock.transport.inner.notices.set(Topic::LockRenewal, failure);
            }));
            *last = Some((Instant::now(), task.abort_handle()));
        }

        Ok((None, None))
    }

    async fn probe(&self) -> Result<(), BackendError> {
        if self.state.rejects_uploads.load(Ordering::Acquire) {
            self.state.lock.test().await?;
            self.state.rejects_uploads.store(false, Ordering::Release);
        }
        Ok(())
    }

    fn locked_until(&self) -> Option<SystemTime> {
        self.state.last.lock().map(Renewed::until)
    }
}
