//! Retries with exponential backoff and jitter.

use std::time::Duration;

use async_trait::async_trait;

use super::around::{Around, Attempt};
use crate::error::{BackendError, ErrorKind};
use crate::operation::Operation;

/// The most times that the bound on the delay doubles, which keeps the shift from overflowing.
const MAX_DOUBLINGS: u32 = 16;

/// Retries transient failures with full jitter: each delay is random up to a bound that doubles, so
/// that callers do not retry in lockstep.
pub struct Retry {
    /// Maximum number of attempts, including the first.
    pub attempts: u32,
    /// Initial bound on the delay.
    pub first: Duration,
    /// Maximum bound on the delay.
    pub longest: Duration,
}

impl Default for Retry {
    fn default() -> Self {
        Self { attempts: 3, first: Duration::from_millis(50), longest: Duration::from_secs(2) }
    }
}

impl Retry {
    /// Returns the delay before the next attempt, or `None` if the backend requests a delay above
    /// `longest`. The caller's queue handles such long waits.
    fn next_delay(&self, earlier_retries: u32, error: &BackendError) -> Option<Duration> {
        let factor = 1 << earlier_retries.min(MAX_DOUBLINGS);
        let bound = self.first.saturating_mul(factor).min(self.longest);
        let jitter = bound.mul_f64(fastrand::f64());
        match error.retry_after_ms.map(Duration::from_millis) {
            Some(requested) if requested > self.longest => None,
            Some(requested) => Some(requested + jitter),
            None => Some(jitter),
        }
    }

    fn should_retry(error: &BackendError) -> bool {
        // An unreachable, full or hung backend is unlikely to recover within these short delays, so
        // the caller requeues the work instead.
        error.is_temporary()
            && !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Full | ErrorKind::Timeout)
    }
}

#[async_trait]
impl Around for Retry {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let mut tries = 0;
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !Self::should_retry(&error) || tries + 1 >= self.attempts {
                return Err(error);
            }
            let Some(pause) = self.next_delay(tries, &error) else { return Err(error) };

            tracing::debug!(operation = operation.as_str(), %error, tries, ?pause, "retrying");
            tokio::time::sleep(pause).await;
            tries += 1;
        }
    }
}
