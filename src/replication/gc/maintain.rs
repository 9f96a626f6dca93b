//! Maintains a backend's packs between garbage collection passes.
//!
//! Maintenance updates the stored index of the packs, deletes those that have been replaced, and
//! checks the structure of a few others at each step. A *round* checks all packs that the
//! scrub has not read whole, such as those of checkpoints. A backend with a scrub budget gets no
//! periodic rounds, which would keep its packs from going cold.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, PackHealth, Scrub};
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::Note;
use serde::{Deserialize, Serialize};

use super::collector::BackendCollector;
use crate::backend::calls::BackendCalls;
use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::machine::apart;
use crate::scrub::read_log::read_after;

/// The age of a volume from which its first scrub round begins at once. The packs of such a volume
/// may come from an earlier release, which stored no copies of their headers.
const IMMEDIATE_SCRUB_AGE: Duration = Duration::from_hours(1);
/// The most packs that one step reads, and that it considers.
const READ_PER_STEP: usize = 16;
const LISTED_PER_STEP: usize = 1024;

/// The result of [`BackendCollector::scrub_packs`].
#[derive(Debug, Default)]
pub struct ScrubStep {
    /// The number of packs that were rewritten.
    pub repaired: u64,
    /// The name after which to continue, unless no pack is left.
    pub next: Option<String>,
}

/// One pass over the packs of a backend. It is stored, so that short mounts complete it too.
#[derive(Serialize, Deserialize)]
struct ScrubRound {
    started: Timestamp,
    /// The name of the pack after which to continue, or `None` if the round is complete.
    next: Option<String>,
}

/// A backend that takes writes now.
struct WritableBackend {
    backend: Arc<dyn Backend>,
    /// Runs calls, and cancels them when the backend goes down.
    calls: BackendCalls,
}

impl BackendCollector {
    /// Returns the backend if it takes writes now.
    fn writable(&self, id: &BackendId) -> Option<WritableBackend> {
        let (backend, went_down) = self.shared.registry.get_with_cancel(id)?;
        let locations = self.shared.registry.locations();
        let takes_writes =
            locations.get(id).is_some_and(|location| location.available && !location.paused);
        if !takes_writes || backend.capabilities().read_only {
            return None;
        }
        Some(WritableBackend { backend, calls: self.shared.calls.until(went_down) })
    }

    /// Updates a backend's stored index, deletes its replaced packs and scrubs a few others, if any
    /// of that is due. Makes no request otherwise. The volume was `created` at that time.
    pub fn maintain(&self, id: &BackendId, created: Timestamp) -> Result<()> {
        let Some(WritableBackend { backend, calls }) = self.writable(id) else { return Ok(()) };
        // An error of the scrub is returned only at the end, so that it does not prevent the
        // maintenance.
        let scrubbed = self.repair_weak_packs(id).and_then(|()| self.continue_scrub(id, created));

        if let Some(layout) = backend.pack_layout()
            && layout.needs_maintenance()
        {
            self.shared.registry.activity().note();
            let source = Source { backend: &backend, bridge: &calls.bridge };
            self.checkpointer.verify_claim(id, &source)?;
            calls.wait(layout.maintain())?;
        }
        scrubbed
    }

    /// Repairs the structure of a few packs in which the scrub has found a fault.
    fn repair_weak_packs(&self, id: &BackendId) -> Result<()> {
        // A request that verifies many files ends with such repairs itself, and reports them.
        if self.shared.scrub.bulk_request_start.lock().is_some() {
            return Ok(());
        }
        let packs = std::iter::from_fn(|| self.shared.scrub.take_weak_pack(id));
        self.repair_structures(id, &packs.take(READ_PER_STEP).collect::<Vec<_>>()).map(drop)
    }

    /// Repairs the structure of every pack in which a verification has found a fault, and returns
    /// the number of repairs.
    pub fn repair_found_packs(&self, id: &BackendId) -> Result<u64> {
        let packs = std::iter::from_fn(|| self.shared.scrub.take_weak_pack(id));
        self.repair_structures(id, &packs.collect::<Vec<_>>())
    }

    /// Takes the next step of the round that begins once in each scrub period.
    fn continue_scrub(&self, id: &BackendId, created: Timestamp) -> Result<()> {
        let notes = &self.shared.namespace.notes;
        let note = Note::PackScrub(id);
        let now = self.shared.clock.now();
        let Some(mut round) = notes.read::<ScrubRound>(&note)? else {
            // No round is stored yet. A young volume records a completed one, and so waits for one
            // scrub period. An older one starts at the empty name, which sorts before every pack.
            let volume_age = apart(created, now);
            let next = (volume_age >= IMMEDIATE_SCRUB_AGE).then(String::new);
            return Ok(notes.write(&note, &ScrubRound { started: now, next })?);
        };

        let period = self.shared.machine.options().scrub_period;
        if round.next.is_none() {
            let locations = self.shared.registry.locations();
            let has_budget =
                locations.get(id).is_some_and(|location| location.settings.scrub == Scrub::Audit);
            if has_budget || apart(round.started, now) < period {
                return Ok(());
            }
            round.started = now;
        }
        let period_s = i64::try_from(period.as_secs()).unwrap_or(i64::MAX);
        let since =
            Timestamp { seconds: round.started.seconds.saturating_sub(period_s), nanoseconds: 0 };
        round.next = self.scrub_packs(id, &round.next.unwrap_or_default(), since)?.next;
        Ok(notes.write(&note, &round)?)
    }

    /// Verifies the structure of a few packs whose names sort after `after`, and repairs it. Skips
    /// the packs that were found intact after the time `since`.
    pub fn scrub_packs(&self, id: &BackendId, after: &str, since: Timestamp) -> Result<ScrubStep> {
        let WritableBackend { backend, calls } =
            self.writable(id).ok_or(ReplicationError::WentDown)?;
        // The scrub is part of the interface of backends that can store a block twice.
        let Some(copies) = backend.second_copies() else { return Ok(ScrubStep::default()) };
        self.shared.registry.activity().note();
        let listed = calls.wait(copies.packs_after(after, LISTED_PER_STEP))?;

        let mut next = listed.get(LISTED_PER_STEP - 1).cloned();
        let mut unchecked = Vec::new();
        for pack in listed {
            let read = read_after(&self.shared, id, &pack, since)?;
            if read.is_none_or(|read| read.health != PackHealth::Intact) {
                unchecked.push(pack);
            }
            if unchecked.len() == READ_PER_STEP {
                next = unchecked.last().cloned();
                break;
            }
        }
        Ok(ScrubStep { repaired: self.repair_structures(id, &unchecked)?, next })
    }

    /// Rewrites those of `packs` whose structure is damaged, and returns their number.
    fn repair_structures(&self, id: &BackendId, packs: &[String]) -> Result<u64> {
        if packs.is_empty() {
            return Ok(0);
        }
        let WritableBackend { backend, calls } =
            self.writable(id).ok_or(ReplicationError::WentDown)?;
        let Some(copies) = backend.second_copies() else { return Ok(0) };
        self.shared.registry.activity().note();
        self.checkpointer.verify_claim(id, &Source { backend: &backend, bridge: &calls.bridge })?;

        let mut repaired = 0;
        for pack in packs {
            repaired += u64::from(calls.wait(copies.repair_structure(pack))?);
        }
        Ok(repaired)
    }
}
