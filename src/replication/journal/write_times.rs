//! Learns from the journal's own writes which lines are too slow for uploading data twice.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::BackendId;

/// Smaller writes say nothing about a line, and cost less than the requests for a pack.
const SMALL_BYTES: u64 = 32 << 10;
/// A transfer is slow if it takes this much longer than two of the shortest writes.
const TOLERANCE: Duration = Duration::from_millis(20);
/// A line is slow once consecutive slow transfers have taken this long.
const EVIDENCE: Duration = Duration::from_secs(2);
/// A measurement expires after this time. The next large journal write provides a new one.
const VALIDITY: Duration = Duration::from_mins(30);

struct Line {
    shortest: Duration,
    /// The sums over the latest slow writes. The time excludes `shortest`.
    slow_bytes: u64,
    slow_time: Duration,
    measured_at: Instant,
}

impl Line {
    fn transfer_time(&self, bytes: u64) -> Duration {
        let micros =
            self.slow_time.as_micros() * u128::from(bytes) / u128::from(self.slow_bytes.max(1));
        Duration::from_micros(micros.try_into().unwrap_or(u64::MAX))
    }

    fn is_slow(&self, transfer_time: Duration) -> bool {
        transfer_time > self.shortest + TOLERANCE
    }
}

#[derive(Default)]
pub(super) struct WriteTimes(Mutex<HashMap<BackendId, Line>>);

impl WriteTimes {
    pub fn note(&self, id: &BackendId, bytes: u64, took: Duration, now: Instant) {
        let mut lines = self.0.lock();
        let new =
            Line { shortest: took, slow_bytes: 0, slow_time: Duration::ZERO, measured_at: now };
        let line = lines.entry(id.clone()).or_insert(new);
        line.shortest = line.shortest.min(took);
        let transfer_time = took.saturating_sub(line.shortest);
        if bytes <= SMALL_BYTES {
            return;
        }

        if !line.is_slow(transfer_time) || now.duration_since(line.measured_at) > VALIDITY {
            line.slow_bytes = 0;
            line.slow_time = Duration::ZERO;
        }

        if line.is_slow(transfer_time) {
            line.slow_bytes += bytes;
            line.slow_time += transfer_time;
            line.measured_at = now;
        }
    }

    /// Returns whether sending `bytes` to a backend takes longer than one more request.
    pub fn is_slow_for(&self, id: &BackendId, bytes: u64, now: Instant) -> bool {
        self.0.lock().get(id).is_some_and(|line| {
            bytes > SMALL_BYTES
                && line.slow_time >= EVIDENCE
                && now.duration_since(line.measured_at) <= VALIDITY
                && line.is_slow(line.transfer_time(bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_slow_for_what_takes_longer_than_a_request() {
        let times = WriteTimes::default();
        let id: BackendId = "b".parse().unwrap();
        let now = Instant::now();
        let write = |bytes, millis| times.note(&id, bytes, Duration::from_millis(millis), now);
        write(300, 30);
        write(1_000_000, 1000);
        write(1_000_000, 40);
        write(1_000_000, 1500);
        assert!(!times.is_slow_for(&id, 1_000_000, now), "single delays are no evidence");

        write(1_000_000, 560);
        assert!(times.is_slow_for(&id, 60_000, now) && !times.is_slow_for(&id, 40_000, now));
        assert!(!times.is_slow_for(&id, 1_000_000, now + 2 * VALIDITY));
    }
}
