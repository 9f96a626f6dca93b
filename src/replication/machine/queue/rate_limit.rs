//! Per-backend rate limiting. The caller supplies the time.

use std::time::Duration;

use cairnfs_base::runtime::TokenBucket;
use cairnfs_base::types::Timestamp;

use crate::machine::time::{plus, since};

/// The longest time that one refill accounts for, about 12 days.
const MAX_REFILL_TIME: Duration = Duration::from_secs(1 << 20);

/// A token bucket with a burst of one second. It can be overdrawn, so that a content larger than
/// the burst still passes at the configured rate.
#[derive(Debug, Clone, Copy)]
pub struct Bucket {
    tokens: TokenBucket,
    refilled_at: Timestamp,
}

impl Bucket {
    /// Creates a full bucket that refills at `rate` tokens per second.
    #[must_use]
    pub fn new(rate: u64, now: Timestamp) -> Self {
        let rate = rate.max(1);
        Self { tokens: TokenBucket::new(rate, rate), refilled_at: now }
    }

    fn refill(&mut self, now: Timestamp) {
        let elapsed = since(self.refilled_at, now).min(MAX_REFILL_TIME);
        // The core keeps time in whole microseconds.
        self.tokens.refill(Duration::from_micros(elapsed.as_micros() as u64));
        self.refilled_at = now;
    }

    /// Returns the time at which tokens become available, or `None` if they are available now.
    pub fn wait(&mut self, now: Timestamp) -> Option<Timestamp> {
        self.refill(now);
        if !self.tokens.is_empty() {
            return None;
        }
        // One more microsecond takes the balance from zero to positive.
        let micros = self.tokens.time_until(0).as_micros() + 1;
        Some(plus(now, Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))))
    }

    /// Consumes `tokens`, overdrawing the bucket if necessary.
    pub fn take(&mut self, tokens: u64) {
        self.tokens.take(tokens);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_holds_for_any_sizes() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let rate = random.u64(1..1_000_000);
            let start = Timestamp { seconds: 1000, nanoseconds: 0 };
            let mut now = start;
            let mut taken = 0;
            let mut last = 0;
            let mut bucket = Bucket::new(rate, start);
            while since(start, now) < Duration::from_secs(100) {
                if let Some(until) = bucket.wait(now) {
                    assert!(until > now, "seed {seed}: the wait must end in the future");
                    now = until;
                    continue;
                }
                last = random.u64(0..rate * 3);
                taken += last;
                bucket.take(last);
                now = plus(now, Duration::from_millis(random.u64(0..20)));
            }

            let most = rate * (since(start, now).as_secs() + 2) + last;
            assert!(taken <= most, "seed {seed}: {taken} of {most}");
            assert!(taken >= rate * 90, "seed {seed}: {taken} is below the configured rate");
        }
    }
}
