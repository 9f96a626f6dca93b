//! Test middleware that counts and delays backend reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;

use super::BackendError;
use super::wrap::{Around, Attempt, Operation};

/// Read counters and the injected delay.
#[derive(Default)]
pub struct Watch {
    /// Reads in flight.
    pub now: AtomicUsize,
    /// Peak number of concurrent reads.
    pub most: AtomicUsize,
    /// Total reads started.
    pub all: AtomicUsize,
    /// Delay added to each read.
    pub delay: Mutex<Duration>,
}

/// Middleware that applies a [`Watch`] to a backend.
pub struct Watched(pub Arc<Watch>);

/// Guard that decrements the in-flight count, even if the read is cancelled.
struct InFlightRead<'w>(&'w Watch);

impl Drop for InFlightRead<'_> {
    fn drop(&mut self) {
        self.0.now.fetch_sub(1, Ordering::SeqCst);
    }
}

#[async_trait]
impl Around for Watched {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        if operation != Operation::Get {
            return attempt().await;
        }

        self.0.all.fetch_add(1, Ordering::SeqCst);
        let in_flight = self.0.now.fetch_add(1, Ordering::SeqCst) + 1;
        self.0.most.fetch_max(in_flight, Ordering::SeqCst);
        let _read = InFlightRead(&self.0);
        let delay = *self.0.delay.lock();
        tokio::time::sleep(delay).await;
        attempt().await
    }
}
