//! Exponential backoff, for retries and polls.

use std::time::Duration;

/// A delay that doubles up to a limit.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    delay: Duration,
    max: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { delay: first, max }
    }

    /// Returns the current delay without advancing it.
    pub fn delay(self) -> Duration {
        self.delay
    }

    /// Returns the delay, and doubles the next one.
    pub fn advance(&mut self) -> Duration {
        let delay = self.delay;
        self.delay = delay.saturating_mul(2).min(self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_limit() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.advance().as_secs()), [1, 2, 4, 5, 5]);
    }
}
