//! Waits until files are *protected*: a backend could restore them if the volume's disk were lost.
//!
//! That takes a verified copy of their data, and a checkpoint with their names. `cairn adopt` and
//! `cairn leave` free the space of a file only after both, except that `cairn leave --force` does
//! not wait.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use cairnfs_base::content::inline_block;
use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::CopyRecord;
use cairnfs_replication::machine::{Job, Locations, Standing};
use cairnfs_replication::{Level, Policy};
use cairnfs_volume::Volume;
use cairnfs_volume::safety::{Assessor, same_disk_backends};

use crate::status::summary::Diagnosis;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A pause lasts at least this many times as long as the scan before it, which bounds the CPU use.
const PAUSE_PER_SCAN: u32 = 4;
/// Maximum number of verifications that are requested for one content.
const MAX_VERIFICATIONS: u32 = 3;

/// Returns whether a backend is reachable, and would survive the loss of the volume's disk.
fn can_protect(locations: &Locations, id: &BackendId) -> bool {
    !id.is_local()
        && locations.get(id).is_some_and(|backend| backend.readable && backend.durable)
        && same_disk_backends(locations).all(|backend| backend.id != *id)
}

/// Returns the error for data that no backend protects, with the cause that `cairn status` gives.
fn unprotected_error(volume: &Volume, missing: &str) -> Error {
    let stats = volume.namespace.stats();
    let backends = volume.registry.statuses();
    let safety = Assessor::new(volume).assess();
    let cache_over_budget = None;
    let verdict = Diagnosis::new(volume, &stats, &backends).verdict(&safety, cache_over_budget);

    let problem = format!("no reachable backend on another disk has {missing}");
    match verdict.next_step {
        Some(step) => Error::new(ErrorCode::Degraded, format!("{problem}. {}", verdict.summary))
            .with_hint(step),
        None => Error::new(ErrorCode::Degraded, problem),
    }
}

/// A content that has no verified copy on a backend yet.
struct PendingContent {
    root: Cid,
    /// The time at which no backend confirmed having the content, if that happened. Verifications
    /// from before that time do not count.
    absent_at: Option<Timestamp>,
    /// The number of verifications that have been requested.
    verifications: u32,
}

impl PendingContent {
    /// Returns whether a verified copy exists, and otherwise requests a verification.
    fn check_or_request_verification(
        &mut self,
        volume: &Volume,
        locations: &Locations,
    ) -> Result<bool> {
        let Some(record) = volume.namespace.content(&self.root)? else {
            return Ok(false);
        };

        // A stale copy does not count until it is verified again, so it is a candidate for that.
        let is_protecting = |copy: &&CopyRecord| {
            can_protect(locations, &copy.backend)
                && matches!(locations.standing(copy), Some((_, Standing::Good | Standing::Stale)))
        };
        let is_verified = |copy: &CopyRecord| {
            copy.is_fully_verified()
                && Some(copy.at) >= self.absent_at
                && matches!(locations.standing(copy), Some((_, Standing::Good)))
        };

        if record.copies.iter().filter(is_protecting).any(is_verified) {
            return Ok(true);
        }

        // Verify the copy on the backend that responds fastest.
        let latency =
            |copy: &&CopyRecord| locations.get(&copy.backend).map(|backend| backend.latency);
        if let Some(copy) = record.copies.iter().filter(is_protecting).min_by_key(latency)
            && self.verifications < MAX_VERIFICATIONS
        {
            let backends = std::slice::from_ref(&copy.backend);
            let machine = volume.replicator.machine();
            let watches_outcome = false;
            let is_requested =
                machine.request_jobs(backends, Job::Verify, (&self.root, &record), watches_outcome);
            self.verifications += u32::from(is_requested);
        }

        Ok(false)
    }
}

/// Waits until each content has a verified copy on a backend. Fails at a shutdown, and after
/// `replication.level_deadline_s` seconds in which no work on them ran and none became verified.
pub(super) fn wait_for_verified_contents(volume: &Volume, roots: &[Cid]) -> Result<()> {
    // An inline content is contained in its CID, so it needs no copy on a backend.
    let stored: HashSet<Cid> =
        roots.iter().filter(|root| inline_block(root).is_none()).copied().collect();
    let now = volume.clock.now();
    let confirmed = volume.evictor.on_backends(&stored)?;
    let new_pending = |root: Cid| PendingContent {
        root,
        absent_at: (!confirmed.contains(&root)).then_some(now),
        verifications: 0,
    };

    let mut pending: Vec<_> = stored.into_iter().map(new_pending).collect();
    let idle_timeout = Duration::from_secs(volume.config.replication.level_deadline_s.max(1));
    let machine = volume.replicator.machine();
    let mut idle = Duration::ZERO;
    loop {
        let start = Instant::now();
        let locations = machine.locations();
        for mut content in std::mem::take(&mut pending) {
            if content.check_or_request_verification(volume, &locations)? {
                idle = Duration::ZERO;
            } else {
                pending.push(content);
            }
        }

        if pending.is_empty() {
            return Ok(());
        }

        volume.replicator.flush_batches();
        let is_reachable = locations.all.iter().any(|backend| can_protect(&locations, &backend.id));
        let is_working =
            is_reachable && pending.iter().any(|content| machine.is_busy(&content.root));
        if idle >= idle_timeout
            || volume.shutdown.wait(POLL_INTERVAL.max(start.elapsed() * PAUSE_PER_SCAN))
        {
            return Err(unprotected_error(volume, "a verified copy of every file"));
        }

        if !is_working {
            idle += start.elapsed();
        }
    }
}

/// Waits until a backend has a checkpoint of the present names and attributes. Returns that
/// backend.
pub(super) fn wait_for_checkpoint(volume: &Volume) -> Result<BackendId> {
    let checkpointer = &volume.checkpointer;
    let sequence = checkpointer.write_local()?;
    let policy = Policy { level: Level::All, ..Policy::default() };
    checkpointer.acknowledge(&policy)?;
    let locations = volume.replicator.machine().locations();
    let has_checkpoint = |id: &&BackendId| {
        can_protect(&locations, id) && checkpointer.sequence_held_by(id) >= sequence
    };
    let holder = locations.all.iter().map(|backend| &backend.id).find(has_checkpoint);
    holder.cloned().ok_or_else(|| unprotected_error(volume, "the names of the files"))
}
