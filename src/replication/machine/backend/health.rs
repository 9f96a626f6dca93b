//! Tracks whether a backend is reachable, as a circuit breaker. The caller supplies the time.
//!
//! A backend moves from `up` to `degraded` at the first transient error, and to `down` after
//! several in a row. A successful probe restores it. A *flapping* backend, which goes down again
//! soon after it has returned, must pass more probes before it is used again.
//!
//! The replicas on an unreachable backend keep counting as copies for a *grace period*. After that,
//! the backend is presumed lost (`given_up`), and they stop counting.
//!
//! If such a backend returns, it is *distrusted*: each replica counts again only once it has been
//! verified. Where a verifier runs, it first checks the backend as a whole (the *return check*, in
//! `scrub::return_check`), and the backend is distrusted only if that finds damage.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_backends::{BackendError, Condition, ErrorKind};
use cairnfs_base::types::Timestamp;
use cairnfs_metadata::BackendRecord;
use serde::{Deserialize, Serialize};

use super::read_stats::{PenaltyScore, ReadFault, Speed, Trust};
use crate::backend::status::BackendState;
use crate::machine::time::{plus, since};

/// Consecutive transient failures after which a backend is marked down.
const FAILURES_TO_DOWN: u32 = 5;
/// Number of failures that one timeout counts as. A timeout has already cost a long wait, so two in
/// a row mark the backend down; one of them may be a probe.
const FAILURES_PER_TIMEOUT: u32 = 3;
/// A backend that throttles requests is up, unless none has succeeded for this long.
const MAX_THROTTLED_TIME: Duration = Duration::from_mins(1);
/// A backend that fails again within this window needs more successful probes to return.
const FLAP_WINDOW: Duration = Duration::from_mins(15);
/// Verification failures at least this far apart are treated as separate outages.
const VERIFY_FAILURE_GAP: Duration = Duration::from_hours(1);
/// Maximum successful probes required to return, so that a backend that occasionally rejects a
/// request stays usable.
pub const MAX_PROBES_TO_RECOVER: u32 = 4;
/// Number of latency histogram buckets. Their upper bounds are 1, 2, 4, ... milliseconds; the last
/// bucket is unbounded.
pub const BUCKETS: usize = 18;

/// Health of one backend.
#[derive(Debug, Clone)]
pub struct Health {
    /// Current state.
    pub state: BackendState,
    /// Start of the current outage, if any.
    pub away_since: Option<Timestamp>,
    /// Whether the backend has been unreachable for longer than the grace period.
    pub given_up: bool,
    /// Verifications before this time do not count.
    pub trusted_since: Timestamp,
    /// Time of the latest known verification of a replica on this backend.
    pub newest_proof: Timestamp,
    /// Human-readable text of the last error; empty if there is none.
    pub last_error: String,
    /// Moving average of the read latency; zero before the first measurement.
    pub latency: Duration,
    /// Read time as a function of block size.
    pub speed: Speed,
    /// Moving average of the time to upload 1 MiB; zero before the first measurement.
    pub send_mib: Duration,
    /// Penalty for corrupt blocks, missing blocks and flapping.
    pub doubt: PenaltyScore,
    /// Bytes of valid blocks read since startup.
    pub read_bytes: u64,
    /// Latency histogram of successful requests; see [`BUCKETS`].
    pub latencies: [u64; BUCKETS],
    /// Error counts by kind since startup.
    pub errors: BTreeMap<ErrorKind, u64>,
    /// The specific cause of `last_error`, if it has one. Meaningless while `last_error` is empty.
    condition: Option<Condition>,
    /// Consecutive transient failures, with a timeout counted several times.
    failures: u32,
    /// The time of the first of these failures.
    failing_since: Timestamp,
    /// Successful responses minus failures since the backend was marked down.
    successes: u32,
    /// Number of repeated outages; reset after a `FLAP_WINDOW` without one.
    flaps: u32,
    /// The time at which the backend was last marked down.
    last_down: Timestamp,
    /// The verification failures since the last successful read.
    verify_failures: Option<FailureSpan>,
    pub(super) return_check: ReturnCheck,
}

/// The times of the first and the last of consecutive verification failures.
#[derive(Debug, Clone, Copy)]
struct FailureSpan {
    first: Timestamp,
    last: Timestamp,
}

/// The part of a backend's health that the planner sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlannerView {
    state: BackendState,
    given_up: bool,
    trusted_since: Timestamp,
    latency: Duration,
    time_per_mib: Duration,
}

/// Whether a backend that has returned after the grace period still has to be checked as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReturnCheck {
    /// No verifier runs such checks, so each replica is verified after a return instead.
    Disabled,
    NotNeeded,
    /// The backend has returned, and its check has not passed yet.
    Pending,
}

/// A health transition that affects planning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthChange {
    /// The backend stopped accepting writes.
    Lost,
    /// The backend started or resumed accepting writes.
    Back,
    /// The backend's replicas stopped counting.
    GivenUp,
}

/// Moves `average` an eighth of the way towards `sample`. Zero stands for no measurement yet.
fn moving_average(average: Duration, sample: Duration) -> Duration {
    if average.is_zero() { sample } else { (average * 7 + sample) / 8 }
}

fn takes_writes(state: BackendState) -> bool {
    matches!(state, BackendState::Up | BackendState::Degraded)
}

impl Health {
    /// Returns the health of a backend that has not been reached yet. Its outage starts at `now`,
    /// unless `record` holds a start time from an earlier session.
    #[must_use]
    pub fn unknown(record: &BackendRecord, now: Timestamp) -> Self {
        Self {
            state: BackendState::Down,
            away_since: Some(record.away_since.map_or(now, |since| since.min(now))),
            given_up: record.given_up,
            trusted_since: record.trusted_since,
            newest_proof: record.trusted_since,
            last_error: String::new(),
            condition: None,
            latency: Duration::ZERO,
            speed: Speed::default(),
            doubt: PenaltyScore::default(),
            read_bytes: 0,
            latencies: [0; BUCKETS],
            send_mib: Duration::ZERO,
            errors: BTreeMap::new(),
            failures: 0,
            failing_since: now,
            successes: 0,
            flaps: 0,
            last_down: Timestamp::default(),
            verify_failures: None,
            return_check: ReturnCheck::Disabled,
        }
    }

    /// Returns the values that the planner sees in [`crate::machine::Locations`].
    /// Callers compare two results to find out whether that snapshot is outdated.
    pub(crate) fn planner_view(&self) -> PlannerView {
        let (latency, time_per_mib) = self.pace();
        PlannerView {
            state: self.state,
            given_up: self.given_up,
            trusted_since: self.trusted_since,
            latency,
            time_per_mib,
        }
    }

    /// Returns the request latency and the additional time per MiB. Zero means unknown.
    #[must_use]
    pub fn pace(&self) -> (Duration, Duration) {
        let read_time_per_mib =
            self.speed.expected(1 << 20).map(|total| total.saturating_sub(self.latency));
        (self.latency, self.send_mib.max(read_time_per_mib.unwrap_or_default()))
    }

    /// Returns the trust level used to order reads.
    #[must_use]
    pub fn trust(&self, now: Timestamp) -> Trust {
        let failing =
            if self.state == BackendState::Degraded { Trust::Doubtful } else { Trust::Good };
        self.doubt.trust(now).max(failing)
    }

    /// Records a successful read of `bytes` bytes.
    pub fn record_read(&mut self, bytes: u64, took: Duration, now: Timestamp) {
        self.speed.record_read(bytes, took, now);
        self.latency = moving_average(self.latency, took);
        self.record_latency(took);
        if self.state == BackendState::Degraded {
            self.state = BackendState::Up;
        }
        self.failures = 0;
        self.verify_failures = None;
    }

    /// Records a successful probe. Probes update the latency only until the first read is measured.
    pub fn probed(&mut self, took: Duration) {
        if self.speed.is_unknown() {
            self.latency = moving_average(self.latency, took);
        }
        self.record_latency(took);
    }

    /// Records that `bytes` bytes were uploaded and made durable in `took`.
    pub fn sent(&mut self, bytes: u64, took: Duration) {
        const MIB: u64 = 1 << 20;
        // Smaller uploads are dominated by latency.
        if bytes >= MIB {
            let micros = took.as_micros().saturating_mul(MIB.into()) / u128::from(bytes);
            let time_per_mib = Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX));
            self.send_mib = moving_average(self.send_mib, time_per_mib);
        }
    }

    fn record_latency(&mut self, took: Duration) {
        // The bucket is the base-2 logarithm of the milliseconds, rounded up.
        let bucket = took.as_millis().max(1).next_power_of_two().trailing_zeros() as usize;
        if let Some(count) = self.latencies.get_mut(bucket.min(BUCKETS - 1)) {
            *count += 1;
        }
    }

    fn note_error(&mut self, error: &BackendError) {
        self.last_error.clone_from(&error.message);
        self.condition = error.source_as().copied();
    }

    /// Returns whether the last error was a missing encryption key.
    pub fn lacks_key(&self) -> bool {
        !self.last_error.is_empty() && self.condition == Some(Condition::MissingKey)
    }

    /// Records a failed request. Errors that do not reflect on the backend's health, such as a
    /// missing block or an invalid request, do not change its state.
    pub fn failed(&mut self, error: &BackendError, now: Timestamp) -> Option<HealthChange> {
        *self.errors.entry(error.kind).or_default() += 1;
        if Condition::DeletionRefused.is_cause_of(error) {
            return None;
        }

        let previous_state = self.state;
        if previous_state == BackendState::Down {
            return self.failed_while_down(error, now);
        }

        let new_state = match error.kind {
            ErrorKind::NotFound
            | ErrorKind::Corrupt
            | ErrorKind::Invalid
            | ErrorKind::Unsupported => return None,
            ErrorKind::Unavailable => BackendState::Down,
            ErrorKind::ReadOnly | ErrorKind::Denied => BackendState::ReadOnly,
            ErrorKind::Full => BackendState::Full,
            ErrorKind::Timeout | ErrorKind::Throttled | ErrorKind::Other => {
                self.count_failure(error.kind, now);
                match previous_state {
                    _ if self.failures >= FAILURES_TO_DOWN => BackendState::Down,
                    BackendState::ReadOnly | BackendState::Full => previous_state,
                    _ => BackendState::Degraded,
                }
            }
        };

        self.successes = 0;
        self.note_error(error);
        self.state = new_state;
        if new_state == BackendState::Down {
            self.begin_outage(now);
        }

        (takes_writes(previous_state) && !takes_writes(new_state)).then_some(HealthChange::Lost)
    }

    /// Records a failed request to a backend that is down. A refusal to write shows that the
    /// backend is reachable, and so counts as a successful probe.
    fn failed_while_down(&mut self, error: &BackendError, now: Timestamp) -> Option<HealthChange> {
        self.note_error(error);
        let state = match error.kind {
            // The backend responded, so its data is readable.
            ErrorKind::ReadOnly | ErrorKind::Denied => BackendState::ReadOnly,
            ErrorKind::Full => BackendState::Full,
            _ => {
                self.successes = self.successes.saturating_sub(1);
                return None;
            }
        };

        // Returning to service clears the error, which still applies.
        let change = self.reached(state, now);
        self.note_error(error);
        change
    }

    /// Records the start of an outage. One that follows the last within [`FLAP_WINDOW`] is a flap.
    fn begin_outage(&mut self, now: Timestamp) {
        let is_repeated = since(self.last_down, now) < FLAP_WINDOW;
        self.flaps = if is_repeated { self.flaps.saturating_add(1) } else { 0 };
        if self.flaps > 0 {
            self.doubt.add(ReadFault::Flapped, now);
        }
        self.last_down = now;
        self.away_since = Some(now);
    }

    /// Counts a transient failure. Throttling reaches the limit only after [`MAX_THROTTLED_TIME`].
    fn count_failure(&mut self, kind: ErrorKind, now: Timestamp) {
        if self.failures == 0 {
            self.failing_since = now;
        }
        self.failures += if kind == ErrorKind::Timeout { FAILURES_PER_TIMEOUT } else { 1 };
        if kind == ErrorKind::Throttled && since(self.failing_since, now) < MAX_THROTTLED_TIME {
            self.failures = self.failures.min(FAILURES_TO_DOWN - 1);
        }
    }

    /// Records that a backend fault prevented reading a replica.
    ///
    /// A backend that passes probes but serves no data would otherwise keep returning within the
    /// grace period. Once verifications have failed for the whole grace period without a success,
    /// the backend counts as unreachable since the first failure.
    pub fn unread(&mut self, grace: Duration, now: Timestamp) {
        let first = match self.verify_failures {
            Some(FailureSpan { first, last })
                if first <= now && last <= now && since(last, now) < VERIFY_FAILURE_GAP =>
            {
                first
            }
            _ => now,
        };
        self.verify_failures = Some(FailureSpan { first, last: now });
        if since(first, now) >= grace {
            self.state = BackendState::Down;
            self.successes = 0;
            self.last_down = now;
            self.away_since = Some(first);
        }
    }

    /// Records that a replica was read, whether valid or corrupt.
    pub fn read(&mut self) {
        self.verify_failures = None;
    }

    /// Records a successful probe or write. `state` is the state that the backend can now enter.
    pub fn reached(&mut self, state: BackendState, now: Timestamp) -> Option<HealthChange> {
        let previous_state = self.state;
        if previous_state == BackendState::Down {
            self.successes = self.successes.saturating_add(1);
            if self.successes < self.probes_to_recover() {
                return None;
            }
            self.away_since = None;
            if std::mem::take(&mut self.given_up) {
                self.require_return_check(now);
            }
        }

        self.successes = 0;
        self.failures = 0;
        self.state = state;
        if state != BackendState::Full {
            self.last_error.clear();
        }
        (takes_writes(state) && !takes_writes(previous_state)).then_some(HealthChange::Back)
    }

    /// Clears the failure and flap history at the user's request. All replicas must be verified
    /// again, because the backend may have changed during the outage.
    pub fn recovered(&mut self, state: BackendState, now: Timestamp) {
        self.away_since = None;
        self.given_up = false;
        self.distrust(now);
        self.successes = 0;
        self.failures = 0;
        self.flaps = 0;
        self.doubt = PenaltyScore::default();
        self.last_down = Timestamp::default();
        self.verify_failures = None;
        self.state = state;
        self.last_error.clear();
    }

    /// Invalidates every earlier verification, even if the clock has since been set back.
    pub fn distrust(&mut self, now: Timestamp) {
        self.trusted_since = now.max(plus(self.newest_proof, Duration::from_nanos(1)));
        self.end_return_check();
    }

    /// Requests a return check, or distrusts all replicas if such checks are disabled.
    pub(super) fn require_return_check(&mut self, now: Timestamp) {
        match self.return_check {
            ReturnCheck::Disabled => self.distrust(now),
            _ => self.return_check = ReturnCheck::Pending,
        }
    }

    /// Lets the backend return after one probe. Unplugging a disk is no sign that it is unreliable.
    pub(super) fn forget_flaps(&mut self) {
        self.flaps = 0;
    }

    /// Ends a pending return check, because it has passed or is no longer needed.
    pub(super) fn end_return_check(&mut self) {
        if self.return_check == ReturnCheck::Pending {
            self.return_check = ReturnCheck::NotNeeded;
        }
    }

    /// Returns the number of successful probes needed to leave the `down` state.
    #[must_use]
    pub fn probes_to_recover(&self) -> u32 {
        // The number doubles with each flap. Limiting the shift prevents an overflow.
        (1 << self.flaps.min(8)).min(MAX_PROBES_TO_RECOVER)
    }

    /// Marks the backend as presumed lost if its grace period has expired.
    pub fn tick(&mut self, grace: Duration, now: Timestamp) -> Option<HealthChange> {
        let away_since = self.away_since?;
        if away_since > now {
            // The clock was set back, so restart the grace period.
            self.away_since = Some(now);
            return None;
        }
        if self.given_up || since(away_since, now) < grace {
            return None;
        }

        self.given_up = true;
        Some(HealthChange::GivenUp)
    }

    /// Returns the time at which [`Health::tick`] will next report a change.
    #[must_use]
    pub fn due(&self, grace: Duration) -> Option<Timestamp> {
        if self.given_up {
            return None;
        }
        self.away_since.map(|since| plus(since, grace))
    }

    /// Records that a replica was verified at `at`.
    pub fn record_verification(&mut self, at: Timestamp) {
        self.newest_proof = self.newest_proof.max(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_mins(15);

    fn at(seconds: u64) -> Timestamp {
        plus(Timestamp::default(), Duration::from_secs(1_000_000 + seconds))
    }

    fn up() -> Health {
        let mut health = Health::unknown(&BackendRecord::default(), at(0));
        assert_eq!(health.reached(BackendState::Up, at(0)), Some(HealthChange::Back));
        health
    }

    fn fail(health: &mut Health, kind: ErrorKind, seconds: u64) -> Option<HealthChange> {
        health.failed(&BackendError::new(kind, "no"), at(seconds))
    }

    #[test]
    fn copies_stop_counting_after_grace_period() {
        let mut health = up();
        assert_eq!(fail(&mut health, ErrorKind::Unavailable, 10), Some(HealthChange::Lost));
        assert_eq!(health.due(GRACE), Some(at(910)));
        assert_eq!(health.tick(GRACE, at(909)), None);
        assert_eq!(health.tick(GRACE, at(910)), Some(HealthChange::GivenUp));
        assert_eq!(health.tick(GRACE, at(2000)), None, "the transition is reported once");
        health.record_verification(at(5000));
        assert_eq!(health.reached(BackendState::Up, at(2001)), Some(HealthChange::Back));
        assert!(health.trusted_since > at(5000), "future-dated verifications do not count");
        assert!(!health.given_up && health.away_since.is_none());
    }

    #[test]
    fn backend_returning_in_time_keeps_its_copies() {
        let mut health = up();
        let trusted = health.trusted_since;
        fail(&mut health, ErrorKind::Unavailable, 10);
        health.reached(BackendState::Up, at(600));
        assert_eq!((health.tick(GRACE, at(5000)), health.trusted_since), (None, trusted));
    }

    #[test]
    fn probes_and_uploads_measure_unread_backend() {
        let mut health = up();
        health.probed(Duration::from_millis(8));
        health.sent(1000, Duration::from_secs(1));
        assert_eq!(health.pace(), (Duration::from_millis(8), Duration::ZERO));
        health.sent(4 << 20, Duration::from_millis(400));
        assert_eq!(health.pace(), (Duration::from_millis(8), Duration::from_millis(100)));
        assert_eq!(health.latencies[3], 1, "the latency is recorded");

        // Read measurements take precedence over probes.
        health.record_read(100, Duration::from_millis(2), at(1));
        let read = health.latency;
        health.probed(Duration::from_secs(9));
        assert_eq!(health.latency, read);
    }

    #[test]
    fn unreadable_backend_expires_despite_probes() {
        let mut health = up();
        let back = |health: &mut Health, seconds| {
            for answer in 1..=u64::from(MAX_PROBES_TO_RECOVER) {
                health.reached(BackendState::Up, at(seconds + answer));
            }
            assert_eq!(health.state, BackendState::Up);
        };
        for seconds in [0, 300, 600, 899] {
            fail(&mut health, ErrorKind::Unavailable, seconds);
            health.unread(GRACE, at(seconds));
            assert_eq!(health.tick(GRACE, at(seconds + 1)), None);
            back(&mut health, seconds);
        }

        health.unread(GRACE, at(950));
        assert_eq!((health.state, health.away_since), (BackendState::Down, Some(at(0))));
        assert_eq!(health.tick(GRACE, at(950)), Some(HealthChange::GivenUp));

        // After it returns no replica is trusted, and the next failed verification gives it up
        // again.
        back(&mut health, 960);
        assert!(health.trusted_since >= at(960));
        health.unread(GRACE, at(990));
        assert_eq!(health.tick(GRACE, at(990)), Some(HealthChange::GivenUp));
        back(&mut health, 1000);
        health.read();
        health.unread(GRACE, at(1010));
        assert_eq!((health.state, health.tick(GRACE, at(1010))), (BackendState::Up, None));
    }

    #[test]
    fn flapping_backend_does_not_expire_without_reads() {
        let mut health = up();
        for seconds in (0..9000).step_by(300) {
            fail(&mut health, ErrorKind::Unavailable, seconds);
            assert_eq!(health.tick(GRACE, at(seconds + 1)), None);
            for answer in 1..=u64::from(MAX_PROBES_TO_RECOVER) {
                health.reached(BackendState::Up, at(seconds + answer));
            }
        }

        // Failures far apart are separate outages.
        health.unread(GRACE, at(10_000));
        health.unread(GRACE, at(14_000));
        assert_eq!(health.state, BackendState::Up);
    }

    #[test]
    fn grace_period_handles_restart_and_clock_rollback() {
        let mut record = BackendRecord { away_since: Some(at(0)), ..BackendRecord::default() };
        let mut health = Health::unknown(&record, at(800));
        assert_eq!(health.tick(GRACE, at(900)), Some(HealthChange::GivenUp));
        record.away_since = Some(at(9000));
        let mut health = Health::unknown(&record, at(100));
        assert_eq!(health.tick(GRACE, at(999)), None);
        assert_eq!(health.tick(GRACE, at(1000)), Some(HealthChange::GivenUp));
    }

    #[test]
    fn flapping_backend_needs_more_successes() {
        let mut health = up();
        for (round, wanted) in [1, 2, 4, 4, 4].into_iter().enumerate() {
            let now = 100 * round as u64;
            fail(&mut health, ErrorKind::Unavailable, now);
            assert_eq!(health.probes_to_recover(), wanted);
            for _ in 1..wanted {
                assert_eq!(health.reached(BackendState::Up, at(now + 1)), None);
            }
            assert_eq!(health.reached(BackendState::Up, at(now + 2)), Some(HealthChange::Back));
        }

        fail(&mut health, ErrorKind::Unavailable, 10_000);
        assert_eq!(health.probes_to_recover(), 1, "a stable period resets the threshold");
    }

    #[test]
    fn manual_recovery_resets_health_and_distrusts_copies() {
        let mut health = up();
        for now in [10, 20, 30] {
            fail(&mut health, ErrorKind::Unavailable, now);
            for _ in 0..4 {
                health.reached(BackendState::Up, at(now + 1));
            }
        }

        fail(&mut health, ErrorKind::Unavailable, 40);
        health.tick(GRACE, at(5000));
        health.record_verification(at(9000));
        health.recovered(BackendState::Up, at(6000));
        assert!(health.trusted_since > at(9000), "future-dated verifications do not count");
        assert!(!health.given_up && health.away_since.is_none());
        fail(&mut health, ErrorKind::Unavailable, 6001);
        assert_eq!(health.probes_to_recover(), 1, "recovery resets the threshold");
    }

    #[test]
    fn throttling_is_an_outage_only_if_nothing_succeeds() {
        let mut health = up();
        for second in 0..200 {
            assert_eq!(fail(&mut health, ErrorKind::Throttled, second), None);
            if second % 50 == 49 {
                health.reached(BackendState::Up, at(second));
            }
        }
        assert_eq!(fail(&mut health, ErrorKind::Throttled, 200), None);

        let lost =
            (201..300).find(|second| fail(&mut health, ErrorKind::Throttled, *second).is_some());
        assert_eq!(lost, Some(260));
    }

    #[test]
    fn success_resets_consecutive_errors() {
        let mut health = up();
        for _ in 0..4 {
            assert_eq!(fail(&mut health, ErrorKind::Other, 1), None);
            assert_eq!(health.state, BackendState::Degraded);
        }

        health.record_read(10, Duration::from_millis(3), at(2));
        assert_eq!(health.state, BackendState::Up);
        assert_eq!(health.latencies[2], 1);

        for _ in 0..4 {
            fail(&mut health, ErrorKind::Throttled, 2);
        }
        assert_eq!(fail(&mut health, ErrorKind::Other, 3), Some(HealthChange::Lost));
        assert_eq!(health.errors[&ErrorKind::Throttled], 4);
    }
}
