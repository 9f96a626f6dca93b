//! The token bucket behind the request and bandwidth limits.
//!
//! The bucket has no clock; its owner reports elapsed time. This lets the simulated replication
//! core, async backend calls and the HTTP server share one implementation.

use std::time::Duration;

/// Units of `level` per token. One nanosecond then adds exactly `rate` units.
const SCALE: i128 = 1_000_000_000;

/// Tokens that accrue at a fixed rate up to a capacity.
///
/// [`TokenBucket::take`] may overdraw the bucket, so that an item larger than the capacity still
/// passes at the average rate.
#[derive(Debug, Clone, Copy)]
pub struct TokenBucket {
    /// Tokens per second, at least 1.
    rate: u64,
    capacity: u64,
    /// The tokens in the bucket, times [`SCALE`]. It is negative while the bucket is overdrawn.
    level: i128,
}

impl TokenBucket {
    /// Creates a full bucket. A rate of 0 counts as 1.
    pub fn new(rate: u64, capacity: u64) -> Self {
        Self { rate: rate.max(1), capacity, level: scaled(capacity) }
    }

    /// Adds the tokens that accrued during `elapsed`.
    pub fn refill(&mut self, elapsed: Duration) {
        let nanos = i128::try_from(elapsed.as_nanos()).unwrap_or(i128::MAX);
        self.add(nanos.saturating_mul(i128::from(self.rate)));
    }

    /// Removes `tokens`, even if that overdraws the bucket.
    pub fn take(&mut self, tokens: u64) {
        self.level = self.level.saturating_sub(scaled(tokens));
    }

    /// Puts back tokens that were taken but not used.
    pub fn refund(&mut self, tokens: u64) {
        self.add(scaled(tokens));
    }

    /// Returns whether the bucket holds no tokens, not even a fraction.
    pub fn is_empty(&self) -> bool {
        self.level <= 0
    }

    pub fn is_full(&self) -> bool {
        self.level >= scaled(self.capacity)
    }

    /// Returns the time until the bucket holds `tokens`, rounded down to a nanosecond.
    pub fn time_until(&self, tokens: u64) -> Duration {
        let nanos = scaled(tokens).saturating_sub(self.level).max(0) / i128::from(self.rate);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    fn add(&mut self, units: i128) {
        self.level = self.level.saturating_add(units).min(scaled(self.capacity));
    }
}

/// Converts tokens to the unit of `level`.
fn scaled(tokens: u64) -> i128 {
    i128::from(tokens) * SCALE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debt_is_repaid_at_the_rate_and_savings_are_capped() {
        let mut bucket = TokenBucket::new(10, 20);
        bucket.take(50);
        assert!(bucket.is_empty());
        assert_eq!(bucket.time_until(0), Duration::from_secs(3));

        bucket.refund(10);
        bucket.refill(Duration::from_secs(2));
        assert_eq!(bucket.time_until(1), Duration::from_millis(100));
        bucket.refill(Duration::MAX);
        assert!(bucket.is_full());
        bucket.take(20);
        assert!(bucket.is_empty());
    }
}
