//! Maintains a backend's packs between garbage collection passes.
//!
//! Maintenance updates the stored index of the packs, deletes those that have been replaced, and
//! checks the structure of a few others at each step. That check is the *scrub*, and a *round* is
//! one scrub of all packs.

use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{Backend, ScrubStep};
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::Note;
use serde::{Deserialize, Serialize};

use super::collector::BackendCollector;
use crate::backend::calls::BackendCalls;
use crate::checkpoint::transfer::Source;
use crate::error::{ReplicationError, Result};
use crate::machine::apart;

/// The age of a volume from which its first scrub round begins at once. The packs of such a volume
/// may come from an earlier release, which stored no copies of their headers.
const IMMEDIATE_SCRUB_AGE: Duration = Duration::from_hours(1);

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
        let scrubbed = self.continue_scrub(id, created);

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

        if round.next.is_none() {
            if apart(round.started, now) < self.shared.machine.options().scrub_period {
                return Ok(());
            }
            round.started = now;
        }
        round.next = self.scrub_packs(id, &round.next.unwrap_or_default())?.next;
        Ok(notes.write(&note, &round)?)
    }

    /// Verifies the structure of a few packs whose names sort after `after`, and repairs it.
    pub fn scrub_packs(&self, id: &BackendId, after: &str) -> Result<ScrubStep> {
        let WritableBackend { backend, calls } =
            self.writable(id).ok_or(ReplicationError::WentDown)?;
        // The scrub is part of the interface of backends that can store a block twice.
        let Some(copies) = backend.second_copies() else { return Ok(ScrubStep::default()) };

        self.shared.registry.activity().note();
        self.checkpointer.verify_claim(id, &Source { backend: &backend, bridge: &calls.bridge })?;
        calls.wait(copies.scrub_packs(after))
    }
}
