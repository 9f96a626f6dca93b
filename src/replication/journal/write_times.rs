//! Learns from the journal's own writes which network links are too slow for uploading data twice.
//!
//! File data in the journal is uploaded again later as blocks. That saves requests, and so pays off
//! on a fast link. On a slow link the second transfer costs more than it saves.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cairnfs_base::types::BackendId;
use parking_lot::Mutex;

/// Writes up to this size say nothing about the speed of a link, and cost less than the requests
/// that would upload their data as blocks.
const SMALL_BYTES: u64 = 32 << 10;
/// A write's *transfer time* is its duration minus the latency of a request. It is slow if it
/// exceeds the latency of one more request by this much.
const TOLERANCE: Duration = Duration::from_millis(20);
/// A link is slow once consecutive slow transfers have taken this long.
const MIN_SLOW_TIME: Duration = Duration::from_secs(2);
/// A measurement expires after this time. The next large journal write provides a new one.
const MEASUREMENT_LIFETIME: Duration = Duration::from_mins(30);

/// The measurements of the connection to one backend.
struct Link {
    /// The latency of a request, estimated as the duration of the shortest write so far.
    latency: Duration,
    /// The total size of the latest consecutive slow writes.
    slow_bytes: u64,
    /// The total transfer time of those writes, which excludes `latency`.
    slow_time: Duration,
    /// The time of the last slow write.
    measured_at: Instant,
}

impl Link {
    /// Estimates the transfer time of `bytes` from the throughput of the latest slow writes.
    fn transfer_time(&self, bytes: u64) -> Duration {
        let micros =
            self.slow_time.as_micros() * u128::from(bytes) / u128::from(self.slow_bytes.max(1));
        Duration::from_micros(micros.try_into().unwrap_or(u64::MAX))
    }

    fn is_slow(&self, transfer_time: Duration) -> bool {
        transfer_time > self.latency + TOLERANCE
    }
}

/// The measured speed of the journal writes to each backend.
#[derive(Default)]
pub(super) struct WriteTimes(Mutex<HashMap<BackendId, Link>>);

impl WriteTimes {
    /// Records that a write of `bytes` took `duration`.
    pub fn record(&self, id: &BackendId, bytes: u64, duration: Duration, now: Instant) {
        let mut links = self.0.lock();
        let unmeasured =
            Link { latency: duration, slow_bytes: 0, slow_time: Duration::ZERO, measured_at: now };
        let link = links.entry(id.clone()).or_insert(unmeasured);
        link.latency = link.latency.min(duration);
        let transfer_time = duration.saturating_sub(link.latency);
        if bytes <= SMALL_BYTES {
            return;
        }

        // The sums cover only an unbroken series of recent slow writes.
        if !link.is_slow(transfer_time)
            || now.duration_since(link.measured_at) > MEASUREMENT_LIFETIME
        {
            link.slow_bytes = 0;
            link.slow_time = Duration::ZERO;
        }

        if link.is_slow(transfer_time) {
            link.slow_bytes += bytes;
            link.slow_time += transfer_time;
            link.measured_at = now;
        }
    }

    /// Returns whether sending `bytes` to a backend takes longer than one more request.
    pub fn is_slow_for(&self, id: &BackendId, bytes: u64, now: Instant) -> bool {
        self.0.lock().get(id).is_some_and(|link| {
            bytes > SMALL_BYTES
                && link.slow_time >= MIN_SLOW_TIME
                && now.duration_since(link.measured_at) <= MEASUREMENT_LIFETIME
                && link.is_slow(link.transfer_time(bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::{Clock, PausedClock};

    use super::*;

    #[test]
    fn line_is_slow_for_what_takes_longer_than_a_request() {
        let times = WriteTimes::default();
        let id: BackendId = "b".parse().unwrap();
        let now = PausedClock::default().instant();
        let write = |bytes, millis| times.record(&id, bytes, Duration::from_millis(millis), now);
        write(300, 30);
        write(1_000_000, 1000);
        write(1_000_000, 40);
        write(1_000_000, 1500);
        assert!(!times.is_slow_for(&id, 1_000_000, now), "single delays are no evidence");

        write(1_000_000, 560);
        assert!(times.is_slow_for(&id, 60_000, now) && !times.is_slow_for(&id, 40_000, now));
        assert!(!times.is_slow_for(&id, 1_000_000, now + 2 * MEASUREMENT_LIFETIME));
    }
}
