//! The background thread that verifies new replicas and scrubs old ones.
//!
//! An uploaded replica is `claimed`. This thread reads it back at the lowest priority and marks it
//! `verified`, or else requests a repair. It also scrubs: it rereads replicas whose last
//! verification is older than the scrub period. The replication state machine (`shared.machine`)
//! keeps the queue of replicas to verify.
//!
//! The thread works for half of the time, or a twentieth while the backend queues are busy or
//! programs sync their files. It rests after each time slice. A large file overruns its slice, so
//! the thread rests before reading one instead. Otherwise new uploads would wait behind a single
//! verification.
//! No rest exceeds `MAX_REST`, so the thread works for more of the time on a slow line.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnfs_backends::Backend;
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{CopyRecord, CopyState, EventKind, VerifyMethod};

use super::audit::audit_sample;
use super::by_pack::{Finding, PackReader, Scrubbed};
use super::edits::verified_blocks;
use super::outcome::current_copy;
use super::read_back::{Inspection, read_back};
use super::return_check::check_returned_backends;
use super::summary::ScrubSummary;
use super::{budget, presence, read_log};
use crate::backend::calls::BackendCalls;
use crate::error::{ReplicationError, Result};
use crate::fetch::fetcher::LocalReplica;
use crate::machine::{Outcome, apart};
use crate::shared::Shared;

/// Number of replicas taken from the machine at a time.
const BATCH_LEN: usize = 512;
/// Length of a time slice. The replica in progress is always finished.
const SLICE_DURATION: Duration = Duration::from_millis(50);
/// Ratio of rest to work after a slice. `BUSY_REST_FACTOR` applies while the queues are busy.
const REST_FACTOR: u32 = 1;
const BUSY_REST_FACTOR: u32 = 19;
/// A slice that has waited for a slow backend must not hold up later verifications for hours.
const MAX_REST: Duration = Duration::from_secs(20);
/// Files above this size are large.
const LARGE_FILE_BYTES: u64 = 16 << 20;
/// The throughput from which the read time of a large file is estimated.
const ASSUMED_BYTES_PER_SECOND: u64 = 256 << 20;
/// Delay when there is nothing to verify. `LONG_PAUSE` applies after an error or a deferral.
const PAUSE: Duration = Duration::from_millis(50);
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// The interval at which useless entries are dropped from the log of reads.
const PRUNE_INTERVAL: Duration = Duration::from_hours(24);

/// Starts the verifier thread.
pub(crate) fn start(shared: &Arc<Shared>) -> Result<()> {
    let shared = Arc::clone(shared);
    Worker::new("cairn-verify").run(move || run(&shared))?;
    Ok(())
}

/// Paces the verification of large files.
struct LargeReadPacing {
    /// When a large file was last verified.
    last_large_read: Instant,
    /// Whether a large file was deferred in this slice.
    deferred: bool,
}

impl LargeReadPacing {
    /// Returns whether the thread has rested enough to read `bytes` while the queues are busy.
    fn has_rested_for(&self, bytes: u64, now: Instant) -> bool {
        // The expected read time, multiplied by the ratio of rest to work.
        let rest_ms =
            bytes.saturating_mul(1000 * u64::from(BUSY_REST_FACTOR)) / ASSUMED_BYTES_PER_SECOND;
        bytes <= LARGE_FILE_BYTES
            || now.duration_since(self.last_large_read) >= Duration::from_millis(rest_ms)
    }
}

/// The thread's main loop, which alternates between a rest and a time slice until shutdown.
fn run(shared: &Shared) {
    let mut summary = ScrubSummary::new(Instant::now());
    let mut pacing = LargeReadPacing { last_large_read: Instant::now(), deferred: false };
    let mut rest = PAUSE;
    let mut last_slice_bytes = 0;
    let mut pruned_at = None;
    while pause(shared, rest, last_slice_bytes) {
        last_slice_bytes = 0;
        if let Err(error) = follow_sweep(shared, &mut pruned_at)
            && !shared.is_stopped()
        {
            tracing::warn!(%error, "the scrub cannot check which copies exist; retrying later");
        }

        let start = Instant::now();
        let waits_before = shared.record_waits.load(Ordering::Relaxed);
        let verification = check_returned_backends(shared)
            .and_then(|()| verify_slice(shared, &mut summary, &mut pacing));
        for (id, text) in summary.due(Instant::now()) {
            shared.options.events.emit(EventKind::ScrubFinished, id.as_str(), &text);
        }

        rest = match verification {
            Ok(SliceTotals { replicas: 0, .. }) if pacing.deferred => LONG_PAUSE,
            // `sleep` blocks if the volume is idle, and then no further rest is needed.
            Ok(SliceTotals { replicas: 0, .. }) if shared.registry.activity().sleep() => {
                Duration::ZERO
            }
            Ok(SliceTotals { replicas: 0, .. }) => PAUSE,
            Ok(SliceTotals { bytes_read, .. }) => {
                last_slice_bytes = bytes_read;
                let has_synced = shared.record_waits.load(Ordering::Relaxed) > waits_before;
                rest_after(start.elapsed(), shared.is_idle() && !has_synced)
            }
            Err(ReplicationError::ShuttingDown) => return,
            Err(error) => {
                tracing::error!(%error, "cannot verify replicas; retrying");
                // The replicas that this slice took are no longer queued. A full scan finds them.
                shared.machine.request_sweep();
                LONG_PAUSE
            }
        };
    }
}

/// Returns the rest that follows a slice of this length.
fn rest_after(slice: Duration, is_idle: bool) -> Duration {
    let factor = if is_idle { REST_FACTOR } else { BUSY_REST_FACTOR };
    slice.saturating_mul(factor).min(MAX_REST)
}

/// After a sweep, prunes the log of reads, and lists the backends with a budget on which nothing
/// else has checked for a whole period that the replicas exist.
fn follow_sweep(shared: &Shared, pruned_at: &mut Option<Instant>) -> Result<()> {
    let Some(lags) = shared.machine.take_new_scrub_lags() else { return Ok(()) };
    if pruned_at.is_none_or(|time| time.elapsed() >= PRUNE_INTERVAL) {
        *pruned_at = Some(Instant::now());
        read_log::prune(shared, &lags)?;
    }

    // A backend that fails must not keep the others from being checked.
    let period = shared.machine.options().scrub_period;
    let mut result = Ok(());
    for (id, lag) in &lags {
        let is_paused = shared.machine.locations().get(id).is_none_or(|location| location.paused);
        let is_behind = apart(lag.oldest, shared.clock.now()) >= period;
        if is_behind && !is_paused && presence::is_check_due(shared, id, period)? {
            result = result.and(presence::list_and_check(shared, id));
        }
    }
    result
}

/// Sleeps for at least `min_duration`, and long enough that `bytes` stays within the scrub rate
/// limit, which may change meanwhile. Returns false on shutdown.
fn pause(shared: &Shared, min_duration: Duration, bytes: u64) -> bool {
    let start = Instant::now();
    loop {
        let rate = shared.machine.options().scrub_bytes_per_second.max(1);
        let due = Duration::from_millis(bytes.saturating_mul(1000) / rate).max(min_duration);
        let remaining = due.saturating_sub(start.elapsed());
        if remaining.is_zero() {
            return !shared.is_stopped();
        }
        if !shared.calls.pause(remaining.min(LONG_PAUSE)) {
            return false;
        }
    }
}

/// Verifies replicas for one time slice, and records the outcomes.
fn verify_slice(
    shared: &Shared,
    summary: &mut ScrubSummary,
    pacing: &mut LargeReadPacing,
) -> Result<SliceTotals> {
    let start = Instant::now();
    let start_time = shared.clock.now();
    pacing.deferred = false;

    // Take replicas from the verification queue, and group them by location.
    let mut batch = shared.machine.take_verifications(BATCH_LEN);
    batch.sort_by(|(a, _), (b, _)| a.cmp(b));

    let mut slice =
        Slice { shared, pacing, start, totals: SliceTotals::default(), postponed: Vec::new() };
    for replicas in batch.chunk_by(|(a, _), (b, _)| a == b) {
        let Some((id, _)) = replicas.first() else { continue };
        if shared.machine.locations().get(id).is_some_and(|location| location.paused) {
            // The next full scan finds these replicas again.
            continue;
        }

        let Verification { outcomes, bytes_read } = slice.verify_at(id, replicas)?;
        let outcomes = without_superseded(shared, id, outcomes, start_time)?;
        shared.record(id, &outcomes)?;
        summary.add(id, &outcomes, bytes_read);
        let bad = outcomes.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Bad(_)));
        let bad: Vec<&Cid> = bad.map(|(root, _)| root).collect();
        shared.options.events.emit_many(EventKind::ScrubMismatch, id, bad, "");
    }

    shared.machine.put_back_verifications(slice.postponed);
    Ok(slice.totals)
}

/// Drops the outcomes of the replicas in which someone else has found damage after `start`. A slice
/// records its outcomes at its end, and so may have read them before that damage.
fn without_superseded(
    shared: &Shared,
    id: &BackendId,
    outcomes: Vec<(Cid, Outcome)>,
    start: Timestamp,
) -> Result<Vec<(Cid, Outcome)>> {
    let is_new_damage = |copy: CopyRecord| {
        matches!(copy.state, CopyState::Corrupt | CopyState::Lost)
            && copy.at.as_nanos() > start.as_nanos()
    };

    let mut current = Vec::new();
    for (root, outcome) in outcomes {
        if !current_copy(shared, id, &root)?.is_some_and(is_new_damage) {
            current.push((root, outcome));
        }
    }
    Ok(current)
}

/// The work that one time slice has done.
#[derive(Default)]
struct SliceTotals {
    replicas: usize,
    bytes_read: u64,
}

/// A time slice in progress.
struct Slice<'s> {
    shared: &'s Shared,
    pacing: &'s mut LargeReadPacing,
    start: Instant,
    totals: SliceTotals,
    /// The replicas for which no time was left.
    postponed: Vec<(BackendId, Cid)>,
}

impl Slice<'_> {
    /// Verifies `replicas`, which are all at the location `id`, until the slice ends or a call
    /// fails.
    fn verify_at(&mut self, id: &BackendId, replicas: &[(BackendId, Cid)]) -> Result<Verification> {
        let shared = self.shared;
        let mut combined = Verification::default();
        for (index, (_, root)) in replicas.iter().enumerate() {
            let remaining = &replicas[index..];
            if self.start.elapsed() >= SLICE_DURATION {
                self.postponed.extend_from_slice(remaining);
                break;
            }
            if self.must_defer(root)? {
                // Move the replica to the back of the verification queue.
                shared.machine.retry_verification(id, [root]);
                self.pacing.deferred = true;
                continue;
            }

            let verification = if id.is_local() {
                verify_local_copy(shared, &[*root])?
            } else {
                // The backend is unreachable. Its replicas are verified when it returns.
                let Some(backend) = shared.registry.get(id) else { break };
                let Some(verification) = verify_remote(shared, id, &backend, root)? else {
                    // The call failed. Requeue the remaining replicas instead of requesting a full
                    // scan, which would be too costly for a backend that fails every second.
                    shared.machine.retry_verification(id, remaining.iter().map(|(_, root)| root));
                    break;
                };
                verification
            };
            if verification.bytes_read > LARGE_FILE_BYTES {
                self.pacing.last_large_read = Instant::now();
            }

            self.totals.replicas += 1;
            combined.outcomes.extend(verification.outcomes);
            combined.bytes_read += verification.bytes_read;
        }

        self.totals.bytes_read += combined.bytes_read;
        Ok(combined)
    }

    /// Returns whether a content is too large to read yet, because the queues are busy.
    fn must_defer(&self, root: &Cid) -> Result<bool> {
        if self.shared.is_idle() {
            return Ok(false);
        }
        let size = self.shared.namespace.content(root)?.map_or(0, |record| record.stored_bytes());
        Ok(!self.pacing.has_rested_for(size, Instant::now()))
    }
}

/// The result of verifying replicas at one location.
#[derive(Default)]
pub(crate) struct Verification {
    /// The outcome for each root. A replica about which nothing was learned has none.
    pub outcomes: Vec<(Cid, Outcome)>,
    pub bytes_read: u64,
}

/// Verifies a replica on a backend. Returns `None` if the backend call fails.
fn verify_remote(
    shared: &Shared,
    id: &BackendId,
    backend: &Arc<dyn Backend>,
    root: &Cid,
) -> Result<Option<Verification>> {
    let Some(copy_before) = current_copy(shared, id, root)? else {
        return Ok(Some(Verification::default()));
    };
    match scrub_replica(shared, backend, &shared.calls, root, &copy_before) {
        Ok(Scrubbed { finding, bytes_read }) => {
            // Discard the result if the replica's record has changed during the read.
            let is_current = current_copy(shared, id, root)?.as_ref() == Some(&copy_before);
            let outcomes =
                finding.filter(|_| is_current).map(|finding| (*root, finding.outcome(id, root)));
            Ok(Some(Verification { outcomes: Vec::from_iter(outcomes), bytes_read }))
        }
        Err(ReplicationError::Backend(error)) => {
            shared.registry.verification_failed(id, &error);
            Ok(None)
        }
        Err(ReplicationError::ShuttingDown) => Err(ReplicationError::ShuttingDown),
        Err(error) => {
            tracing::warn!(%error, cid = %root, backend = %id, "cannot verify a replica");
            Ok(Some(Verification::default()))
        }
    }
}

/// Reads a replica as far as its backend's budget allows.
pub(crate) fn scrub_replica(
    shared: &Shared,
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    copy: &CopyRecord,
) -> Result<Scrubbed> {
    // A replica that is not due belongs to the daily sample, or was queued twice.
    let is_due = shared.machine.needs_reading(copy);
    let reads_packs = is_due && backend.pack_layout().is_some();
    if !reads_packs && !budget::is_limited(shared, &copy.backend) {
        return read_blocks(shared, backend, calls, root, copy);
    }
    if !is_due {
        return Ok(Scrubbed { finding: None, bytes_read: 0 });
    }

    let mut scrubbed =
        PackReader::new(shared, backend, calls, copy).within_budget().verify(root)?;
    if scrubbed.finding.is_none() && shared.machine.needs_presence_check(copy) {
        let sampled_leaves = 0;
        let audit = audit_sample(backend, calls, root, sampled_leaves, &mut fastrand::Rng::new())?;
        scrubbed.finding = Some(Finding::Now(audit.found));
    }
    Ok(scrubbed)
}

/// Verifies a replica by downloading just its own blocks.
pub(crate) fn read_blocks(
    shared: &Shared,
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    copy: &CopyRecord,
) -> Result<Scrubbed> {
    let verified = verified_blocks(shared, root, copy);
    let Inspection { found, bytes_read } = read_back(shared, backend, calls, root, &verified)?;
    Ok(Scrubbed { finding: Some(Finding::Now(found)), bytes_read })
}

/// Verifies local replicas by reading and hashing every block from disk. Corrupt blocks are
/// replaced from a backend.
pub(crate) fn verify_local_copy(shared: &Shared, roots: &[Cid]) -> Result<Verification> {
    let mut outcomes = Vec::new();
    let mut total_bytes = 0;
    for root in roots {
        let copy_before = current_copy(shared, &BackendId::local(), root)?;
        match shared.fetcher.verify_local(root) {
            Ok(LocalReplica::Intact { bytes_read }) => {
                total_bytes += bytes_read;
                outcomes.push((*root, Outcome::Verified(VerifyMethod::ReadBack)));
            }
            Ok(LocalReplica::Absent) => {
                // The replica may just have been removed, or be in the middle of a write. It is
                // lost only if its record still counts and the root is still absent.
                let copy = current_copy(shared, &BackendId::local(), root)?;
                let counts = |copy: CopyRecord| {
                    matches!(copy.state, CopyState::Claimed | CopyState::Verified)
                };
                if copy.is_some_and(counts) && !shared.fetcher.is_here(root)? {
                    tracing::error!(cid = %root, "the local replica is missing; downloading it again");
                    outcomes.push((*root, Outcome::Bad(CopyState::Lost)));
                }
            }
            Err(ReplicationError::ShuttingDown) => return Err(ReplicationError::ShuttingDown),
            Err(error @ ReplicationError::NoGoodCopy { .. }) => {
                // A missing block is no damage if it may have been collected during the read.
                let copy_after = current_copy(shared, &BackendId::local(), root)?;
                if copy_before.is_none() || copy_after != copy_before {
                    continue;
                }

                tracing::error!(
                    cid = %root,
                    %error,
                    "the local replica is corrupt and no good replica is reachable"
                );
                outcomes.push((*root, Outcome::Bad(CopyState::Corrupt)));
            }
            Err(error) => {
                tracing::warn!(%error, cid = %root, "cannot verify the local replica");
            }
        }
    }

    Ok(Verification { outcomes, bytes_read: total_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_follows_the_slice_up_to_a_limit() {
        assert_eq!(rest_after(SLICE_DURATION, true), SLICE_DURATION);
        assert_eq!(rest_after(SLICE_DURATION, false), SLICE_DURATION * BUSY_REST_FACTOR);
        assert_eq!(rest_after(Duration::from_hours(3), false), MAX_REST);
    }

    #[test]
    fn scrub_pause_scales_with_content_size() {
        let start = Instant::now();
        let pacing = LargeReadPacing { last_large_read: start, deferred: false };
        let after = |seconds| start + Duration::from_secs(seconds);
        assert!(pacing.has_rested_for(LARGE_FILE_BYTES, start), "small content is not delayed");
        let gibibyte = 1 << 30;
        assert!(!pacing.has_rested_for(gibibyte, after(75)));
        assert!(pacing.has_rested_for(gibibyte, after(76)));
        assert!(!pacing.has_rested_for(u64::MAX, after(3600)));
    }
}
