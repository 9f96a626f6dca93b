//! Reads copies back.
//!
//! What was sent is `claimed`; behind everything else one thread reads it back and
//! makes it `verified`, or finds it bad and asks for a repair. The same thread is
//! the scrub: a copy whose last proof is older than the period is read again. Which
//! ones, the machine says. It has a share of the time: half of it, and while the lanes
//! work a twentieth. Before a large content, which takes longer than its turn, it rests
//! for that first: else the copies that are made meanwhile would wait for the proof of one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::audit::audit;
use super::read_back::{Found, read_back};
use super::summary::ScrubSummary;
use crate::backends::{Backend, Scrub};
use crate::metadata::{CopyRecord, CopyState, EventKind, VerifyMethod};
use crate::replication::error::ReplicationError;
use crate::replication::machine::Outcome;
use crate::replication::shared::Shared;
use crate::runtime::Worker;
use crate::telemetry;
use crate::types::{BackendId, Cid};

/// Copies that are taken up at a time.
const BATCH: usize = 512;
/// They are read for so long at a time: until the end of the one that is read then.
const SLICE: Duration = Duration::from_millis(50);
/// After a slice there is a rest of so many times as long, while the lanes work of more.
const REST_FACTOR: u32 = 1;
const BUSY_REST_FACTOR: u32 = 19;
/// A content of more bytes is a large one, and is taken to be read at so many a second.
const LARGE_BYTES: u64 = 16 << 20;
const LARGE_BYTES_PER_SECOND: u64 = 256 << 20;
/// When there is nothing to read, or nothing can be read.
const PAUSE: Duration = Duration::from_millis(50);
const LONG_PAUSE: Duration = Duration::from_secs(1);

/// Starts the thread.
pub(crate) fn start(shared: &Arc<Shared>) -> Result<(), ReplicationError> {
    let shared = Arc::clone(shared);
    Worker::new("cairn-verify").run(move || run(&shared))?;
    Ok(())
}

/// What the turns of large contents go by.
struct LargeReadPacing {
    /// Since when none was read.
    since: Instant,
    /// One was put off in this slice.
    deferred: bool,
}

impl LargeReadPacing {
    /// Whether one of so many bytes may be read while the lanes work.
    fn is_enough(&self, bytes: u64, now: Instant) -> bool {
        let rest =
            bytes.saturating_mul(1000 * u64::from(BUSY_REST_FACTOR)) / LARGE_BYTES_PER_SECOND;
        bytes <= LARGE_BYTES || now.duration_since(self.since) >= Duration::from_millis(rest)
    }
}

fn run(shared: &Shared) {
    let mut summary = ScrubSummary::new(Instant::now());
    let mut pacing = LargeReadPacing { since: Instant::now(), deferred: false };
    let (mut rest, mut read) = (PAUSE, 0);
    while pause(shared, rest, read) {
        read = 0;
        let start = Instant::now();
        let looked = verify_slice(shared, &mut summary, &mut pacing);
        for (id, text) in summary.due(Instant::now()) {
            shared.options.events.emit(EventKind::ScrubFinished, id.as_str(), &text);
        }
        rest = match looked {
            Ok((0, _)) if pacing.deferred => LONG_PAUSE,
            Ok((0, _)) if shared.registry.activity().sleep() => Duration::ZERO,
            Ok((0, _)) => PAUSE,
            Ok((_, bytes)) => {
                read = bytes;
                start.elapsed() * if shared.is_idle() { REST_FACTOR } else { BUSY_REST_FACTOR }
            }
            Err(ReplicationError::ShuttingDown) => return,
            Err(error) => {
                tracing::error!(%error, "copies cannot be verified; it is tried again");
                shared.machine.request_sweep();
                LONG_PAUSE
            }
        };
    }
}

/// Rests for so long at least, and until what was read is no more than the rate lets through,
/// which may change meanwhile. False at the end.
fn pause(shared: &Shared, least: Duration, bytes: u64) -> bool {
    let start = Instant::now();
    loop {
        let rate = shared.machine.options().scrub_bytes_per_second.max(1);
        let due = Duration::from_millis(bytes.saturating_mul(1000) / rate).max(least);
        let left = due.saturating_sub(start.elapsed());
        if left.is_zero() {
            return !shared.is_stopped();
        }
        if !shared.calls.pause(left.min(LONG_PAUSE)) {
            return false;
        }
    }
}

/// Reads copies back for a slice of time; how many, and their bytes.
fn verify_slice(
    shared: &Shared,
    summary: &mut ScrubSummary,
    pacing: &mut LargeReadPacing,
) -> Result<(usize, u64), ReplicationError> {
    let start = Instant::now();
    pacing.deferred = false;
    let mut batch = shared.machine.take_proofs(BATCH);
    batch.sort_by(|a, b| a.0.cmp(&b.0));
    let (mut count, mut all, mut left) = (0, 0, Vec::new());
    for of_one in batch.chunk_by(|a, b| a.0 == b.0) {
        let Some(id) = of_one.first().map(|(id, _)| id.clone()) else { continue };
        if shared.machine.places().get(&id).is_some_and(|place| place.paused) {
            // The next look at all contents finds them.
            continue;
        }
        let (mut outcomes, mut bytes) = (Vec::new(), 0);
        for (n, (_, root)) in of_one.iter().enumerate() {
            if start.elapsed() >= SLICE {
                left.extend_from_slice(&of_one[n..]);
                break;
            }
            if !shared.is_idle() {
                let size =
                    shared.namespace.content(root)?.map_or(0, |record| record.stored_bytes());
                if !pacing.is_enough(size, Instant::now()) {
                    shared.machine.look_again(&id, [root]);
                    pacing.deferred = true;
                    continue;
                }
            }
            let looked = if id.is_local() {
                verify_local_copy(shared, &[*root])?
            } else {
                // It is away: it is looked at when it is back.
                let Some(backend) = shared.registry.get(&id) else { break };
                let Some(looked) = verify_remote(shared, (&id, &backend), root)? else {
                    // Not by a look at all contents: a place may fail every second.
                    shared.machine.look_again(&id, of_one[n..].iter().map(|(_, root)| root));
                    break;
                };
                looked
            };
            if looked.1 > LARGE_BYTES {
                pacing.since = Instant::now();
            }
            count += 1;
            outcomes.extend(looked.0);
            bytes += looked.1;
        }
        all += bytes;
        shared.record(&id, &outcomes)?;
        summary.add(&id, &outcomes, bytes);
        let bad = outcomes.iter().filter(|(_, outcome)| matches!(outcome, Outcome::Bad(_)));
        let bad: Vec<&Cid> = bad.map(|(root, _)| root).collect();
        shared.options.events.emit_many(EventKind::ScrubMismatch, &id, bad, "");
    }
    shared.machine.put_back_proofs(left);
    Ok((count, all))
}

/// What was found, and the bytes that were read.
type Verification = (Vec<(Cid, Outcome)>, u64);

/// A copy at a backend; `None` when that does not answer.
fn verify_remote(
    shared: &Shared,
    (id, backend): (&BackendId, &Arc<dyn Backend>),
    root: &Cid,
) -> Result<Option<Verification>, ReplicationError> {
    let places = shared.registry.places();
    let audits = places.get(id).is_some_and(|place| place.settings.scrub == Scrub::Audit);
    let Some(before) = current_copy(shared, id, root)? else { return Ok(Some((Vec::new(), 0))) };
    let looked = if audits {
        audit(backend, &shared.calls, root, &mut fastrand::Rng::new())
    } else {
        read_back(backend, &shared.calls, root)
    };
    match looked {
        Ok((found, bytes)) => {
            let same = current_copy(shared, id, root)?.as_ref() == Some(&before);
            let outcome = same.then(|| (*root, outcome_of(id, root, found)));
            Ok(Some((outcome.into_iter().collect(), bytes)))
        }
        Err(ReplicationError::Backend(error)) => {
            shared.registry.unread(id, &error);
            Ok(None)
        }
        Err(ReplicationError::ShuttingDown) => Err(ReplicationError::ShuttingDown),
        Err(error) => {
            tracing::warn!(%error, cid = %root, backend = %id, "a copy cannot be read back");
            Ok(Some((Vec::new(), 0)))
        }
    }
}

/// The local store's copy: every block is read from the disk and hashed. A wrong
/// one is read from elsewhere and put in its place.
pub(crate) fn verify_local_copy(
    shared: &Shared,
    roots: &[Cid],
) -> Result<(Vec<(Cid, Outcome)>, u64), ReplicationError> {
    let (mut outcomes, mut all) = (Vec::new(), 0);
    for root in roots {
        match shared.fetcher.verify_local(root) {
            Ok((true, bytes)) => {
                all += bytes;
                outcomes.push((*root, Outcome::Verified(VerifyMethod::ReadBack)));
            }
            Ok((false, bytes)) => {
                all += bytes;
                // Else it was removed meanwhile, or is being written.
                let copy = current_copy(shared, &BackendId::local(), root)?;
                let counts =
                    |c: CopyRecord| matches!(c.state, CopyState::Claimed | CopyState::Verified);
                if copy.is_some_and(counts) && !shared.fetcher.is_here(root)? {
                    tracing::error!(cid = %root, "the local copy is gone; it is brought again");
                    outcomes.push((*root, Outcome::Bad(CopyState::Lost)));
                }
            }
            Err(ReplicationError::ShuttingDown) => return Err(ReplicationError::ShuttingDown),
            Err(error @ ReplicationError::NoGoodCopy { .. }) => {
                tracing::error!(cid = %root, %error, "the local copy is damaged and no other is in reach");
                outcomes.push((*root, Outcome::Bad(CopyState::Corrupt)));
            }
            Err(error) => {
                tracing::warn!(%error, cid = %root, "the local copy cannot be read back");
            }
        }
    }
    Ok((outcomes, all))
}

/// The copy that a verdict is of, as its row has it: none of a content that nobody
/// has, whose blocks may be collected while they are read, nor of one given up. When
/// it is another one after the reading, nothing is known.
pub(crate) fn current_copy(
    shared: &Shared,
    id: &BackendId,
    root: &Cid,
) -> Result<Option<CopyRecord>, ReplicationError> {
    let record = shared.namespace.content(root)?.filter(|record| record.refs > 0);
    let mut copies = record.into_iter().flat_map(|record| record.copies);
    Ok(copies.find(|copy| copy.backend == *id && copy.state != CopyState::Released))
}

pub(crate) fn outcome_of(id: &BackendId, root: &Cid, found: Found) -> Outcome {
    match found {
        Found::Good => Outcome::Verified(VerifyMethod::ReadBack),
        Found::Sound => Outcome::Audited,
        Found::Wrong => {
            telemetry::metrics().replication_copies_corrupt.inc();
            tracing::error!(cid = %root, backend = %id, "a copy is corrupt; it is sent again");
            Outcome::Bad(CopyState::Corrupt)
        }
        Found::Missing => {
            tracing::error!(cid = %root, backend = %id, "a copy is gone; it is sent again");
            Outcome::Bad(CopyState::Lost)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_content_waits_for_as_long_as_its_share_of_the_time_is() {
        let start = Instant::now();
        let pacing = LargeReadPacing { since: start, deferred: false };
        let after = |seconds| start + Duration::from_secs(seconds);
        assert!(pacing.is_enough(LARGE_BYTES, start), "a small one waits for nothing");
        let gibibyte = 1 << 30;
        assert!(!pacing.is_enough(gibibyte, after(75)));
        assert!(pacing.is_enough(gibibyte, after(76)));
        assert!(!pacing.is_enough(u64::MAX, after(3600)));
    }
}
