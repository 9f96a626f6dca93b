//! Uploads contents that no file refers to, and that the replication queue therefore leaves alone.
//!
//! These are earlier versions of files, which restore points still need. The uploads use the same
//! executor as queued ones, but run on the caller's thread.

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::CopyState;

use crate::error::{ReplicationError, Result};
use crate::machine::{Job, Outcome, Task};
use crate::send::executor::{self, UploadClass};
use crate::shared::Shared;

/// Contents per batch, which is recorded in one transaction.
const BATCH: usize = 64;

/// A guard that registers the contents of a batch as being uploaded. Garbage collection reads that
/// list, because their replicas are not recorded yet.
struct InFlight<'s> {
    shared: &'s Shared,
    roots: &'s [Cid],
}

impl<'s> InFlight<'s> {
    fn new(shared: &'s Shared, roots: &'s [Cid]) -> Self {
        shared.unqueued_uploads.lock().extend(roots);
        Self { shared, roots }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut uploads = self.shared.unqueued_uploads.lock();
        for root in self.roots {
            // Another backend may be receiving the same content.
            let position = uploads.iter().position(|upload| upload == root);
            debug_assert!(position.is_some(), "an upload in flight was hidden from GC");
            if let Some(position) = position {
                uploads.swap_remove(position);
            }
        }
    }
}

/// Uploads contents to a backend, and records the replicas. Returns the number that were stored,
/// which is lower if the backend stops taking them or if some cannot be read.
pub(super) fn upload(shared: &Shared, id: &BackendId, roots: &[Cid]) -> Result<usize> {
    let mut stored = 0;
    for batch in roots.chunks(BATCH) {
        if shared.is_stopped() {
            return Err(ReplicationError::ShuttingDown);
        }
        let Some((_, backend_down)) = shared.registry.get_with_cancel(id) else { break };
        shared.registry.activity().note();

        let _in_flight = InFlight::new(shared, batch);
        let tasks = tasks_for(shared, id, batch)?;
        if tasks.is_empty() {
            continue;
        }
        let outcomes = executor::send(shared, id, backend_down, &tasks, UploadClass::Regular);
        shared.record(id, &outcomes)?;

        for (root, outcome) in &outcomes {
            match outcome {
                Outcome::Failed(reason) => {
                    tracing::warn!(
                        backend = %id,
                        cid = %root,
                        reason,
                        "cannot upload an earlier version"
                    );
                }
                _ => stored += 1,
            }
        }
    }

    Ok(stored)
}

/// Returns a task for each content that the backend can take now.
fn tasks_for(shared: &Shared, id: &BackendId, roots: &[Cid]) -> Result<Vec<Task>> {
    let locations = shared.registry.locations();
    let mut tasks = Vec::new();
    for root in roots {
        let Some(record) = shared.namespace.content(root)? else { continue };
        let bytes = record.stored_bytes();
        if !locations.get(id).is_some_and(|location| location.takes(bytes)) {
            continue;
        }

        // If the backend has a replica that was not released (given up for deletion), it is damaged
        // or suspect. A plain upload would trust its blocks, and a repair does not.
        let mut copies = record.copies.iter().filter(|copy| copy.backend == *id);
        let is_suspect = copies.any(|copy| copy.state != CopyState::Released);
        let job = if is_suspect { Job::Repair } else { Job::Send };
        tasks.push(Task { root: *root, bytes, job });
    }

    Ok(tasks)
}
