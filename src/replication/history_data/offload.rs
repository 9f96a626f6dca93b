//! Releases the local replicas of contents that only snapshots need, to make space for new files.
//!
//! The condition is that of eviction from a cache: the backends must have verified replicas, and
//! confirm them now. A replica that would be the last one is also read back first, because only the
//! local one could still repair it. An offloaded content stays a pin, so its other replicas are still
//! scrubbed and repaired. The next local garbage collection removes its blocks.

use std::collections::{HashMap, HashSet};

use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{ContentRecord, HistoryContent};

use crate::cache::evictor::Evictor;
use crate::error::Result;
use crate::machine::Content;
use crate::replicator::Replicator;
use crate::shared::Shared;

/// The data whose verification one call requests. A writer may be waiting for it.
const MAX_VERIFIED_BYTES: u64 = 1 << 30;
const MAX_VERIFICATIONS: usize = 4096;
const CONTENTS_PER_TRANSACTION: usize = 1024;

/// The result of [`offload_history`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Offloaded {
    /// The size of the contents that were offloaded.
    pub bytes: u64,
    /// Whether others are being uploaded or verified, after which they can follow.
    pub is_pending: bool,
}

/// Returns the only good replica on a backend, unless that has been checked at `since` or later.
fn unchecked_last_replica(record: &ContentRecord, since: Timestamp) -> Option<&BackendId> {
    let mut replicas = record.good_copies().filter(|copy| !copy.backend.is_local());
    let only = replicas.next().filter(|_| replicas.next().is_none())?;
    (record.is_here() && only.at < since).then_some(&only.backend)
}

/// Offloads about `wanted_bytes` of `contents`, the least recently used first. A check of a last
/// replica counts if it is not older than `checked_since`.
pub fn offload_history(
    replicator: &Replicator,
    evictor: &Evictor,
    mut contents: Vec<HistoryContent>,
    wanted_bytes: u64,
    checked_since: Timestamp,
) -> Result<Offloaded> {
    let shared = &*replicator.shared;
    let machine = &shared.machine;
    let locations = machine.locations();
    let moment = machine.moment(&locations);
    contents.sort_by_key(|content| content.record.accessed_s.max(content.record.created_s));

    let mut offloaded = Offloaded::default();
    let mut chosen = HashMap::new();
    let mut chosen_bytes = 0;
    let mut unverified = Vec::new();
    for HistoryContent { root, record, .. } in &contents {
        if chosen_bytes >= wanted_bytes {
            break;
        }

        let policy = machine.policy_of(record);
        let is_safe = Content { root, record, policy: &policy }.is_safe_on_backends(None, &moment);
        let unchecked = unchecked_last_replica(record, checked_since).filter(|_| is_safe);
        if machine.queues().lock().is_busy(root) {
            offloaded.is_pending = true;
        } else if is_safe && unchecked.is_none() {
            chosen.insert(*root, record.refs);
            // One that is not local frees nothing, but is not downloaded any more.
            chosen_bytes += if record.is_here() { record.stored_bytes() } else { 0 };
        } else if record.is_here() && unverified.len() < MAX_VERIFICATIONS {
            unverified.push((root, record, unchecked));
        }
    }
    offloaded.bytes = release_local_replicas(shared, evictor, &chosen)?;

    let mut missing_bytes = wanted_bytes.saturating_sub(offloaded.bytes).min(MAX_VERIFIED_BYTES);
    for (root, record, unchecked) in unverified {
        if missing_bytes == 0 {
            break;
        }
        match unchecked {
            Some(backend) => machine.verify_replicas(root, record, vec![backend.clone()]),
            None => machine.verify_for_eviction(root, record),
        }
        if machine.queues().lock().is_busy(root) {
            offloaded.is_pending = true;
            missing_bytes = missing_bytes.saturating_sub(record.stored_bytes());
        }
    }
    shared.wake_workers();
    Ok(offloaded)
}

/// Offloads those of `chosen` whose replicas the backends confirm, and returns their local size.
/// `chosen` has the reference count of each, which changes if a file refers to it again.
fn release_local_replicas(
    shared: &Shared,
    evictor: &Evictor,
    chosen: &HashMap<Cid, u64>,
) -> Result<u64> {
    let machine = &shared.machine;
    let locations = machine.locations();
    let moment = machine.moment(&locations);
    let holders = |root: &Cid, record: &ContentRecord| {
        let policy = machine.policy_of(record);
        let mut holders = Content { root, record, policy: &policy }.readable_holders(&moment);
        holders.retain(|id| !id.is_local());
        holders
    };
    let roots: HashSet<Cid> = chosen.keys().copied().collect();
    let confirmed = evictor.confirm_replicas(&roots, holders)?;

    let mut freed = HashMap::new();
    for batch in Vec::from_iter(roots).chunks(CONTENTS_PER_TRANSACTION) {
        // The closure may run again after a conflict, so it also undoes an earlier decision.
        shared.namespace.update_contents(batch, &mut |root, record, _| {
            freed.remove(root);
            let policy = machine.policy_of(record);
            let content = Content { root, record, policy: &policy };
            let confirming = confirmed.get(root).map_or(&[][..], Vec::as_slice);
            if chosen.get(root) == Some(&record.refs)
                && content.is_safe_on_backends(Some(confirming), &moment)
            {
                freed.insert(*root, if record.is_here() { record.stored_bytes() } else { 0 });
                record.offload(moment.now);
            }
        })?;
    }
    Ok(freed.values().sum())
}
