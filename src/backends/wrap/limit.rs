//! Limits on concurrency, request rate and bandwidth.

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::around::{Around, Attempt};
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::operation::Operation;
use crate::runtime::TokenBucket;

/// Limits concurrent calls, requests per second and bytes per second. Excess calls wait in FIFO
/// order.
pub struct Limit {
    places: Semaphore,
    requests: Option<Rate>,
    bytes: Option<Rate>,
}

impl Limit {
    /// Allows `calls` concurrent calls (at least one).
    #[must_use]
    pub fn new(calls: usize) -> Self {
        Self { places: Semaphore::new(calls.max(1)), requests: None, bytes: None }
    }

    /// Sets the request rate limit.
    #[must_use]
    pub fn requests_per_second(mut self, requests: u32) -> Self {
        self.requests = Some(Rate::new(u64::from(requests)));
        self
    }

    /// Sets the bandwidth limit, shared by uploads and downloads.
    #[must_use]
    pub fn bytes_per_second(mut self, bytes: u64) -> Self {
        self.bytes = Some(Rate::new(bytes));
        self
    }
}

/// A rate limiter. A request larger than one second's allowance proceeds immediately, and later
/// requests wait correspondingly longer.
pub(crate) struct Rate {
    /// A token bucket with zero capacity, so idle time earns no burst, and the time of its last
    /// refill.
    state: Mutex<(TokenBucket, Instant)>,
}

/// A reservation that is refunded if it is dropped before its start time.
struct Reserved<'r> {
    rate: &'r Rate,
    amount: u64,
    came: bool,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        if !self.came {
            self.rate.state.lock().0.refund(self.amount);
        }
    }
}

impl Rate {
    pub(crate) fn new(per_second: u64) -> Self {
        Self { state: Mutex::new((TokenBucket::new(per_second, 0), Instant::now())) }
    }

    /// Waits until `amount` may be consumed. Cancelling the wait consumes nothing.
    pub(crate) async fn turn(&self, amount: u64) {
        let mut reserved = Reserved { rate: self, amount, came: false };
        tokio::time::sleep_until(self.reserve(amount)).await;
        reserved.came = true;
    }

    /// Reserves `amount` and returns the time at which it may be consumed.
    fn reserve(&self, amount: u64) -> Instant {
        let (bucket, refilled) = &mut *self.state.lock();
        let now = Instant::now();
        bucket.refill(now.saturating_duration_since(*refilled));
        *refilled = now;
        let start = now.checked_add(bucket.time_until(0)).unwrap_or(now);
        bucket.take(amount);
        start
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
            requests.turn(1).await;
        }
        if let Some(rate) = &self.bytes {
            // Reads are charged in `received`, once their size is known.
            let sends = if operation == Operation::Get { 0 } else { bytes };
            rate.turn(sends).await;
        }
        let _place = self.places.acquire().await.map_err(|error| {
            BackendError::new(ErrorKind::Unavailable, "the backend was closed").caused_by(error)
        })?;
        attempt().await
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
