//! Estimates of how fast the backend queues drain.

use std::time::Duration;

/// A queue with more bytes than this queued or in flight counts as backlogged.
const BACKLOG_BYTES: u64 = 4 << 20;

/// Backlog and throughput of one backend queue.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Pace {
    /// Bytes queued or in flight.
    pub(super) backlog_bytes: u64,
    /// Throughput of all workers, capped at the bandwidth limit.
    pub(super) bytes_per_second: f64,
}

impl Pace {
    /// Estimates the time to finish the backlog plus `bytes` more. Returns `None` until throughput
    /// has been measured.
    #[must_use]
    pub fn until(&self, bytes: u64) -> Option<Duration> {
        #[expect(clippy::cast_precision_loss, reason = "an estimate")]
        let seconds = self.backlog_bytes.saturating_add(bytes) as f64 / self.bytes_per_second;
        // An unmeasured rate is zero, which makes the quotient infinite or NaN.
        Duration::try_from_secs_f64(seconds).ok()
    }

    /// Returns whether a new upload may have to wait for long. This goes by bytes and not by the
    /// estimated time, because throughput is measured only when an upload ends.
    pub fn is_backlogged(&self) -> bool {
        self.backlog_bytes > BACKLOG_BYTES
    }

    /// Returns the combined bytes per second of the queues that have work, and the time until the
    /// slowest is empty. If none has work, the rate is that of all queues. Returns `None` until the
    /// rates have been measured.
    pub(crate) fn overall(queues: &[Self]) -> Option<(u64, Duration)> {
        let is_idle = queues.iter().all(|queue| queue.backlog_bytes == 0);
        let mut rate = 0.0;
        let mut time_left = Duration::ZERO;
        for queue in queues.iter().filter(|queue| is_idle || queue.backlog_bytes > 0) {
            rate += queue.bytes_per_second;
            if !is_idle {
                time_left = time_left.max(queue.until(0)?);
            }
        }

        // Round up to whole seconds.
        let seconds = time_left.as_secs().saturating_add(u64::from(time_left.subsec_nanos() > 0));
        #[expect(clippy::cast_sign_loss, reason = "above zero")]
        (rate > 0.0).then(|| (rate as u64, Duration::from_secs(seconds)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_queues_do_not_inflate_the_rate() {
        let queue = |backlog_bytes, bytes_per_second| Pace { backlog_bytes, bytes_per_second };
        let idle = queue(0, 1e9);
        let slow = queue(2500, 1000.0);
        let fast = queue(4000, 4000.0);
        assert_eq!(Pace::overall(&[idle, slow, fast]), Some((5000, Duration::from_secs(3))));
        assert_eq!(Pace::overall(&[idle, queue(0, 0.0)]), Some((1_000_000_000, Duration::ZERO)));
        assert_eq!(Pace::overall(&[slow, queue(1, 0.0)]), None);
        assert_eq!(Pace::overall(&[]), None);
    }
}
