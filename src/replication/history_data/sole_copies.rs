//! Frees local space by uploading the earlier file versions that only the local store has.
//!
//! Such a version is a *sole copy* if a listed restore point needs it.
//!
//! A version that was superseded before its upload has left the replication queue. Uploading every
//! such version would multiply the traffic of a busy file, so it stays local while there is space.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Worker;
use cairnfs_base::types::Cid;
use cairnfs_metadata::{ContentRecord, MetadataError, Need};
use parking_lot::Mutex;

use super::rounds::{Round, copy_in_rounds, sole_destination};
use super::upload::upload;
use crate::error::ReplicationError;
use crate::machine::Locations;
use crate::replicator::Replicator;
use crate::shared::Shared;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Uploads the versions that only the local store has, in background passes that run one at a time.
pub struct SoleCopies {
    shared: Arc<Shared>,
    /// The thread of the latest pass, which may have finished.
    pass: Mutex<Option<JoinHandle<()>>>,
}

impl SoleCopies {
    pub fn new(replicator: &Replicator) -> Self {
        Self { shared: Arc::clone(&replicator.shared), pass: Mutex::default() }
    }

    /// Returns whether a listed point would lose this content with its local blocks.
    pub fn is_sole_copy(
        &self,
        root: &Cid,
        record: &ContentRecord,
        needs: &[Need<'_>],
    ) -> Result<bool, MetadataError> {
        is_sole_copy(&self.shared, root, record, needs)
    }

    /// Returns whether any backend would take a content now.
    pub fn can_upload(&self, root: &Cid, record: &ContentRecord) -> bool {
        destination(&self.shared, &self.shared.registry.locations(), root, record).is_some()
    }

    /// Starts a pass. Returns false if one is already running.
    pub fn start(&self) -> std::io::Result<bool> {
        if self.is_running() {
            return Ok(false);
        }

        let shared = Arc::clone(&self.shared);
        let work = move || match run_pass(&shared) {
            Ok(()) | Err(ReplicationError::ShuttingDown) => {}
            Err(error) => tracing::warn!(%error, "cannot upload the data of the restore points"),
        };
        *self.pass.lock() = Some(Worker::new("cairn-versions").spawn(work)?);
        Ok(true)
    }

    /// Waits for a pass that starts after this call, but for no longer than `timeout`.
    pub fn upload_within(&self, timeout: Duration) -> std::io::Result<()> {
        let start = Instant::now();
        let mut has_started = false;
        while start.elapsed() < timeout && !self.shared.is_stopped() {
            has_started = has_started || self.start()?;
            if has_started && !self.is_running() {
                break;
            }
            self.shared.calls.pause(POLL_INTERVAL);
        }
        Ok(())
    }

    fn is_running(&self) -> bool {
        self.pass.lock().as_ref().is_some_and(|pass| !pass.is_finished())
    }
}

/// Uploads each sole copy to one backend.
fn run_pass(shared: &Shared) -> Result<(), ReplicationError> {
    copy_in_rounds(|| plan(shared), |backend, roots| upload(shared, backend, roots))
}

fn is_sole_copy(
    shared: &Shared,
    root: &Cid,
    record: &ContentRecord,
    needs: &[Need<'_>],
) -> Result<bool, MetadataError> {
    // A version that is also stored as differences (*deltas*) from another content can be rebuilt
    // from them, and they are replicated like files.
    Ok(needs.contains(&Need::Listed)
        && record.refs == 0
        && !record.is_elsewhere()
        && shared.namespace.deltas.version_delta(root)?.is_none())
}

/// Returns the index in `locations` of the backend that would take a content, if this session may
/// upload at all.
fn destination(
    shared: &Shared,
    locations: &Locations,
    root: &Cid,
    record: &ContentRecord,
) -> Option<usize> {
    let is_writer = shared.registry.write_refusal().is_none() && !shared.registry.is_passive();
    if !is_writer {
        return None;
    }
    sole_destination(shared, locations, root, record, None)
}

/// Chooses a backend for each of the next sole copies.
fn plan(shared: &Shared) -> Result<Round, MetadataError> {
    let locations = shared.registry.locations();
    let mut round = Round::default();

    shared.namespace.needed.each_in_points(&mut |root, needs| {
        if !round.is_full()
            && let Some(record) = shared.namespace.content(root)?
            && is_sole_copy(shared, root, &record, needs)?
            // If the store's index cannot be read, the upload reports that.
            && shared.fetcher.is_here(root).unwrap_or(true)
            && let Some(index) = destination(shared, &locations, root, &record)
        {
            round.add(&locations.all[index].id, root);
        }

        Ok::<(), MetadataError>(())
    })?;
    Ok(round)
}
