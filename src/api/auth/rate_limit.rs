//! Per-caller rate limiting, so that a runaway script cannot starve other clients.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::TokenBucket;
use parking_lot::Mutex;

/// Burst allowance of an idle caller, in seconds at the sustained rate.
const BURST_S: u64 = 10;
/// Number of tracked callers at which idle ones are evicted.
const MAX_CALLERS: usize = 1024;

/// The state of one caller's bucket after its last accepted request.
struct CallerBucket {
    bucket: TokenBucket,
    /// The time up to which the bucket has been refilled.
    updated: Instant,
}

impl CallerBucket {
    /// Returns the bucket as it is at `now`.
    fn refilled(&self, now: Instant) -> TokenBucket {
        let mut bucket = self.bucket;
        bucket.refill(now.saturating_duration_since(self.updated));
        bucket
    }
}

/// One token bucket per caller.
pub(crate) struct RateLimiter {
    /// Sustained requests per second per caller; 0 disables the limit.
    per_second: u64,
    /// The buckets by caller name.
    buckets: Mutex<HashMap<String, CallerBucket>>,
}

impl RateLimiter {
    pub fn new(per_second: u32) -> Self {
        Self { per_second: u64::from(per_second), buckets: Mutex::default() }
    }

    /// Counts a request, or returns how long to wait if the caller is over its limit.
    pub fn acquire(&self, caller: &str, now: Instant) -> Result<(), Duration> {
        if self.per_second == 0 {
            return Ok(());
        }

        let mut buckets = self.buckets.lock();
        if buckets.len() >= MAX_CALLERS && !buckets.contains_key(caller) {
            buckets.retain(|_, entry| !entry.refilled(now).is_full());
        }

        let mut bucket = match buckets.get(caller) {
            Some(entry) => entry.refilled(now),
            None => TokenBucket::new(self.per_second, self.per_second * BURST_S),
        };
        let wait = bucket.time_until(1);
        if !wait.is_zero() {
            return Err(wait);
        }

        bucket.take(1);
        buckets.insert(caller.to_owned(), CallerBucket { bucket, updated: now });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_is_per_caller_and_refills() {
        let rate_limiter = RateLimiter::new(5);
        let start = Instant::now();
        let admitted = |caller: &str, after: Duration| {
            (0..1000).take_while(|_| rate_limiter.acquire(caller, start + after).is_ok()).count()
        };
        assert_eq!(admitted("a", Duration::ZERO), 50);
        assert_eq!(rate_limiter.acquire("a", start), Err(Duration::from_millis(200)));
        assert_eq!(admitted("b", Duration::ZERO), 50);
        assert_eq!(admitted("a", Duration::from_secs(2)), 10);
        assert_eq!(admitted("a", Duration::from_hours(2)), 50);

        let endless = RateLimiter::new(0);
        assert!((0..10_000).all(|_| endless.acquire("a", start).is_ok()));
    }

    #[test]
    fn idle_callers_are_evicted() {
        let rate_limiter = RateLimiter::new(1);
        let start = Instant::now();
        for n in 0..3 * MAX_CALLERS {
            let now = start + Duration::from_secs(n as u64);
            rate_limiter.acquire(&n.to_string(), now).unwrap();
        }
        assert!(rate_limiter.buckets.lock().len() <= MAX_CALLERS);
    }
}
