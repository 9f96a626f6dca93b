//! Estimates a backend's read time and trust level. The caller supplies the time.
//!
//! Read time is modelled as a fixed latency plus a transfer time per byte. Small blocks measure the
//! first and large blocks the second, both as moving averages. The deviation from the estimate is
//! averaged too. A response that is more than four deviations late is an outlier, as in TCP's
//! retransmission timeout (RFC 6298).
//!
//! The trust level follows from a penalty score, which each faulty read raises and which decays
//! over time.

use std::time::Duration;

use cairnfs_base::types::Timestamp;

use crate::machine::time::since;

/// Blocks up to this size, in bytes, measure the fixed latency.
const SMALL_BLOCK_BYTES: u64 = 64 << 10;
const MIB: u64 = 1 << 20;
/// A response is an outlier once it is this many mean deviations late.
const OUTLIER_DEVIATIONS: u64 = 4;
/// A *hedged* read repeats a slow request on another backend. This is the delay before one when the
/// backend has no measurements.
const DEFAULT_HEDGE_DELAY: Duration = Duration::from_millis(300);
/// Minimum and maximum delay before a hedged read, which may cost an extra request.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(20);
const MAX_HEDGE_DELAY: Duration = Duration::from_secs(1);
/// Minimum and maximum delay before a read counts as hung and the next backend is tried regardless
/// of cost. A consistently slow backend gets up to the maximum.
const MIN_FAILOVER_DELAY: Duration = Duration::from_secs(1);
const MAX_FAILOVER_DELAY: Duration = Duration::from_secs(10);
/// Cap on a measured time in microseconds, which leaves room for sums and multiples of it.
const MAX_MICROS: u64 = u64::MAX / 8;
/// Half-life of a measured read time, so that a backend that was once slow is retried.
const SPEED_HALF_LIFE: Duration = Duration::from_mins(5);
/// Half-life of penalty points.
const PENALTY_HALF_LIFE: Duration = Duration::from_mins(10);

/// Read-time estimator for one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Speed {
    /// Fixed latency in microseconds; `None` until a small block has been read.
    latency_us: Option<u64>,
    /// Transfer time per MiB, in microseconds.
    transfer_us_per_mib: u64,
    /// Mean deviation from the estimate, in microseconds.
    deviation_us: u64,
    /// Number of reads measured.
    samples: u64,
    /// Time of the last response.
    updated_at: Timestamp,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(MAX_MICROS).min(MAX_MICROS)
}

/// Moves `from` a quarter of the way towards `to`. Dividing first avoids an overflow.
fn moving_average(from: u64, to: u64) -> u64 {
    (from / 4).saturating_mul(3).saturating_add(from % 4).saturating_add(to / 4)
}

impl Speed {
    /// Records that a block of `bytes` bytes was read in `took`.
    pub fn record_read(&mut self, bytes: u64, took: Duration, now: Timestamp) {
        let took = micros(took).max(1);
        let expected = self.expected_us(bytes);
        self.deviation_us = match expected {
            None => took / 2,
            Some(expected) => moving_average(self.deviation_us, took.abs_diff(expected)),
        };

        if bytes <= SMALL_BLOCK_BYTES {
            self.latency_us =
                Some(self.latency_us.map_or(took, |before| moving_average(before, took)));
        } else {
            let transfer = took.saturating_sub(self.latency_us.unwrap_or(0));
            let sample_us_per_mib = u128::from(transfer) * u128::from(MIB) / u128::from(bytes);
            let sample_us_per_mib = u64::try_from(sample_us_per_mib).unwrap_or(MAX_MICROS);
            let average = if self.transfer_us_per_mib == 0 {
                sample_us_per_mib
            } else {
                moving_average(self.transfer_us_per_mib, sample_us_per_mib)
            };
            // Zero stands for no measurement.
            self.transfer_us_per_mib = average.max(1);
        }

        self.samples = self.samples.saturating_add(1);
        self.updated_at = now;
    }

    /// Records that another backend responded first after `waited`, which is therefore a lower
    /// bound on this read's time. If that is longer than expected, the read counts as having taken
    /// twice as long.
    pub fn late(&mut self, bytes: u64, waited: Duration, now: Timestamp) {
        if self.expected(bytes).is_none_or(|expected| waited > expected) {
            self.record_read(bytes, waited.saturating_mul(2), now);
        }
    }

    /// Returns whether no read has been measured yet.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        self.samples == 0
    }

    fn expected_us(&self, bytes: u64) -> Option<u64> {
        if self.samples == 0 {
            return None;
        }
        let transfer = u128::from(self.transfer_us_per_mib) * u128::from(bytes) / u128::from(MIB);
        let transfer = u64::try_from(transfer).unwrap_or(MAX_MICROS);
        Some(self.latency_us.unwrap_or(0).saturating_add(transfer))
    }

    /// Returns the expected time to read `bytes` bytes, or `None` if never measured.
    #[must_use]
    pub fn expected(&self, bytes: u64) -> Option<Duration> {
        self.expected_us(bytes).map(Duration::from_micros)
    }

    /// Like [`Speed::expected`], but discounted by the age of the last measurement.
    #[must_use]
    pub fn expected_now(&self, bytes: u64, now: Timestamp) -> Option<Duration> {
        let half_lives = since(self.updated_at, now).as_secs() / SPEED_HALF_LIFE.as_secs();
        self.expected(bytes).map(|expected| expected / (1 << half_lives.min(16)))
    }

    /// Returns the unclamped delay beyond which a response is an outlier.
    fn outlier_delay(&self, bytes: u64) -> Option<Duration> {
        let expected = self.expected_us(bytes)?;
        Some(Duration::from_micros(
            expected.saturating_add(self.deviation_us.saturating_mul(OUTLIER_DEVIATIONS)),
        ))
    }

    /// Returns how long to wait before sending a hedged read to the next backend.
    #[must_use]
    pub fn hedge_after(&self, bytes: u64) -> Duration {
        self.outlier_delay(bytes)
            .map_or(DEFAULT_HEDGE_DELAY, |late| late.clamp(MIN_HEDGE_DELAY, MAX_HEDGE_DELAY))
    }

    /// Returns how long to wait before treating the read as hung and trying the next backend
    /// regardless of cost.
    #[must_use]
    pub fn patience(&self, bytes: u64) -> Duration {
        let late = self.outlier_delay(bytes).unwrap_or_default();
        late.saturating_mul(2).clamp(MIN_FAILOVER_DELAY, MAX_FAILOVER_DELAY)
    }

    /// Returns the number of reads measured.
    #[must_use]
    pub fn read_count(&self) -> u64 {
        self.samples
    }
}

/// A backend's penalty score for bad reads, which decays over time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PenaltyScore {
    /// The score at `updated_at`, before decay.
    points: u32,
    updated_at: Timestamp,
}

/// A fault that adds penalty points.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFault {
    /// The backend returned data that does not match the block's hash.
    WrongBytes,
    /// The backend lacks a block that it is recorded as holding.
    Missing,
    /// The backend failed again soon after it returned.
    Flapped,
}

/// Trust level of a backend, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Trust {
    /// No recent faults.
    Good,
    /// The backend recently lacked a block, flaps or fails intermittently.
    Doubtful,
    /// The backend recently returned corrupt data.
    Bad,
}

impl PenaltyScore {
    const WRONG_BYTES_POINTS: u32 = 8;
    const MAX_POINTS: u32 = 64;

    fn points(&self, now: Timestamp) -> u32 {
        let half_lives = since(self.updated_at, now).as_secs() / PENALTY_HALF_LIFE.as_secs();
        self.points >> half_lives.min(31)
    }

    /// Adds the penalty for a fault observed at `now`.
    pub fn add(&mut self, fault: ReadFault, now: Timestamp) {
        let penalty = match fault {
            ReadFault::WrongBytes => Self::WRONG_BYTES_POINTS,
            ReadFault::Missing | ReadFault::Flapped => 1,
        };
        // Minor faults never add up to the penalty for corrupt data.
        let limit = if penalty == Self::WRONG_BYTES_POINTS {
            Self::MAX_POINTS
        } else {
            Self::WRONG_BYTES_POINTS - 1
        };
        let points = self.points(now);
        self.points = points.max((points + penalty).min(limit));
        debug_assert!(self.points <= Self::MAX_POINTS, "the penalty exceeds its limit");
        self.updated_at = now;
    }

    /// Returns the trust level at `now`.
    #[must_use]
    pub fn trust(&self, now: Timestamp) -> Trust {
        match self.points(now) {
            0 => Trust::Good,
            points if points < Self::WRONG_BYTES_POINTS => Trust::Doubtful,
            _ => Trust::Bad,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::time::plus;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn at(minutes: u64) -> Timestamp {
        plus(Timestamp::default(), Duration::from_mins(1_000 + minutes))
    }

    #[test]
    fn read_stats_measure_small_and_large_blocks() {
        let mut speed = Speed::default();
        assert_eq!((speed.expected(MIB), speed.hedge_after(MIB)), (None, DEFAULT_HEDGE_DELAY));
        for _ in 0..40 {
            speed.record_read(4096, MS(20), at(0));
            speed.record_read(MIB, MS(120), at(0));
        }

        let near = |bytes, ms: u64| {
            let expected = speed.expected(bytes).unwrap();
            assert!(expected.abs_diff(MS(ms)) < MS(3), "{bytes}: {expected:?}, not {ms} ms");
        };
        near(0, 20);
        near(MIB / 2, 70);
        near(MIB, 120);
        near(2 * MIB, 220);
    }

    #[test]
    fn hedge_delay_is_shorter_for_fast_steady_backends() {
        let mut even = Speed::default();
        let mut uneven = Speed::default();
        let mut slow = Speed::default();
        for n in 0..100 {
            even.record_read(MIB, Duration::from_micros(900), at(0));
            uneven.record_read(MIB, MS(if n % 2 == 0 { 10 } else { 110 }), at(0));
            slow.record_read(MIB, Duration::from_secs(3), at(0));
        }
        assert_eq!(even.hedge_after(MIB), MIN_HEDGE_DELAY);

        let later = uneven.hedge_after(MIB);
        assert!(later > MS(110) && later < MS(600), "{later:?}");
        assert_eq!(slow.hedge_after(MIB), MAX_HEDGE_DELAY);
        assert_eq!(even.patience(MIB), MIN_FAILOVER_DELAY);
        assert!(slow.patience(MIB) > Duration::from_secs(5), "a slow backend gets a longer delay");
        assert!(slow.patience(MIB) <= MAX_FAILOVER_DELAY);
    }

    #[test]
    fn overtaken_backend_is_temporarily_slow() {
        let mut speed = Speed::default();
        speed.record_read(MIB, MS(2), at(0));
        speed.late(MIB, Duration::from_secs(1), at(0));
        let slow = speed.expected_now(MIB, at(1)).unwrap();
        assert!(slow > MS(400), "{slow:?}");
        assert!(speed.expected_now(MIB, at(61)).unwrap() < MS(1), "the slowdown expires");
        speed.late(MIB, MS(1), at(61));
        assert_eq!(speed.read_count(), 2, "an on-time request adds no sample");
    }

    #[test]
    fn penalties_decay_and_minor_faults_are_capped() {
        let mut doubt = PenaltyScore::default();
        assert_eq!(doubt.trust(at(0)), Trust::Good);

        for _ in 0..1000 {
            doubt.add(ReadFault::Missing, at(0));
        }
        assert_eq!(doubt.trust(at(0)), Trust::Doubtful);
        assert_eq!(doubt.trust(at(60)), Trust::Good);
        doubt.add(ReadFault::WrongBytes, at(60));
        assert_eq!(doubt.trust(at(60)), Trust::Bad);
        assert_eq!(doubt.trust(at(71)), Trust::Doubtful);
        assert_eq!(doubt.trust(at(120)), Trust::Good);

        for _ in 0..1000 {
            doubt.add(ReadFault::WrongBytes, at(120));
        }

        doubt.add(ReadFault::Flapped, at(120));
        assert_eq!(doubt.trust(at(120)), Trust::Bad);
        assert_eq!(doubt.trust(at(220)), Trust::Good, "the penalty is capped");
    }
}
