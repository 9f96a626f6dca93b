//! Limits on concurrency, request rate and bandwidth.

use std::sync::Arc;

use async_trait::async_trait;
use cairnfs_base::runtime::progress;
use tokio::sync::Semaphore;

use super::around::{Around, Attempt};
use crate::error::{BackendError, ErrorKind};
use crate::operation::Operation;
use crate::pacing::{Priority, Rate, RequestRate, with_request_rate};

/// Limits concurrent calls, requests per second and bytes per second. Excess calls wait in FIFO
/// order.
pub struct Limit {
    permits: Semaphore,
    /// Further permits, so that a journal record does not queue behind transfers.
    urgent_permits: Semaphore,
    request_rate: Option<Arc<RequestRate>>,
    byte_rate: Option<Rate>,
}

impl Limit {
    /// Allows `calls` concurrent calls (at least one).
    #[must_use]
    pub fn new(calls: usize) -> Self {
        let permits = Semaphore::new(calls.max(1));
        Self { permits, urgent_permits: Semaphore::new(0), request_rate: None, byte_rate: None }
    }

    /// Allows `calls` further concurrent calls, which only those of [`Priority::Urgent`] may use.
    pub(super) fn with_urgent_calls(self, calls: usize) -> Self {
        Self { urgent_permits: Semaphore::new(calls), ..self }
    }

    /// Sets the request rate limit. It counts the HTTP requests of the built-in kinds, and the
    /// calls of any other backend.
    #[must_use]
    pub fn requests_per_second(mut self, requests: u32) -> Self {
        self.request_rate = Some(Arc::new(RequestRate::new(requests)));
        self
    }

    /// Sets the bandwidth limit, shared by uploads and downloads.
    #[must_use]
    pub fn bytes_per_second(mut self, bytes: u64) -> Self {
        self.byte_rate = Some(Rate::new(bytes));
        self
    }
}

#[async_trait]
impl Around for Limit {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        bytes: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        // Wait for the rate limits before taking a permit, so that a throttled call does not block
        // others.
        if let Some(rate) = &self.request_rate {
            rate.admit_call().await;
        }

        if let Some(rate) = &self.byte_rate {
            // Reads are charged in `received`, once their size is known.
            let sent_bytes = if operation == Operation::Get { 0 } else { bytes };
            rate.acquire(sent_bytes).await;
        }

        let priority = Priority::of(operation);
        let acquire_permit = async {
            tokio::select! {
                biased;
                permit = self.permits.acquire() => permit,
                permit = self.urgent_permits.acquire(), if priority == Priority::Urgent => permit,
            }
        };

        // Waiting for a permit does not count as a stall, because the calls that hold the permits
        // have timeouts of their own.
        let _permit = progress::paused(acquire_permit).await.map_err(|error| {
            BackendError::new(ErrorKind::Unavailable, "the backend was closed").caused_by(error)
        })?;
        priority.apply(with_request_rate(self.request_rate.clone(), attempt())).await
    }

    /// A long call would run at full speed and then stall later calls, defeating the bandwidth
    /// limit.
    fn takes_long_calls(&self) -> bool {
        self.byte_rate.is_none()
    }

    fn consumed(&self, bytes: u64) {
        if let Some(rate) = &self.byte_rate {
            rate.reserve(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::BoxFuture;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn journal_record_passes_the_calls_that_wait() {
        let limit = Limit::new(2).with_urgent_calls(1);
        let start = Instant::now();
        let call = || -> BoxFuture<'_, Result<u64, BackendError>> {
            Box::pin(async move {
                let began = start.elapsed().as_secs();
                sleep(Duration::from_secs(10)).await;
                Ok(began)
            })
        };

        let operations = [Operation::Put, Operation::Put, Operation::Put, Operation::PutName];
        let calls = operations.map(|operation| limit.around(operation, 0, &call));
        assert_eq!(futures_util::future::try_join_all(calls).await.unwrap(), [0, 0, 10, 0]);
    }
}
