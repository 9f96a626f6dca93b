//! Limits on concurrency, request rate and bandwidth.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Semaphore;

use super::around::{Around, Attempt};
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::operation::Operation;
use crate::backends::pacing::{Rate, RequestRate, with_request_rate};
use crate::runtime::progress;

/// Limits concurrent calls, requests per second and bytes per second. Excess calls wait in FIFO
/// order.
pub struct Limit {
    places: Semaphore,
    requests: Option<Arc<RequestRate>>,
    bytes: Option<Rate>,
}

// Release 37b5821 had this by its fields. A panic leaves none of them inconsistent.
impl std::panic::UnwindSafe for Limit {}

impl Limit {
    /// Allows `calls` concurrent calls (at least one).
    #[must_use]
    pub fn new(calls: usize) -> Self {
        Self { places: Semaphore::new(calls.max(1)), requests: None, bytes: None }
    }

    /// Sets the request rate limit. It counts the HTTP requests of the built-in kinds, and the calls
    /// of any other backend.
    #[must_use]
    pub fn requests_per_second(mut self, requests: u32) -> Self {
        self.requests = Some(Arc::new(RequestRate::new(requests)));
        self
    }

    /// Sets the bandwidth limit, shared by uploads and downloads.
    #[must_use]
    pub fn bytes_per_second(mut self, bytes: u64) -> Self {
        self.bytes = Some(Rate::new(bytes));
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
        if let Some(requests) = &self.requests {
            requests.admit_call().await;
        }
        if let Some(rate) = &self.bytes {
            // Reads are charged in `received`, once their size is known.
            let sends = if operation == Operation::Get { 0 } else { bytes };
            rate.turn(sends).await;
        }
        // The calls that hold the permits have timeouts of their own.
        let _place = progress::paused(self.places.acquire()).await.map_err(|error| {
            BackendError::new(ErrorKind::Unavailable, "the backend was closed").caused_by(error)
        })?;
        with_request_rate(self.requests.clone(), attempt()).await
    }

    /// A long call would run at full speed and then stall later calls, defeating the bandwidth
    /// limit.
    fn takes_long_calls(&self) -> bool {
        self.bytes.is_none()
    }

    fn received(&self, bytes: Bytes) -> Bytes {
        if let Some(rate) = &self.bytes {
            rate.reserve(bytes.len() as u64);
        }
        bytes
    }
}
