//! Tells a former leader's unacknowledged changes, its *leftovers*, from a conflict.
//!
//! A former leader may have changes that its successor lacks. If it has acknowledged any of them to
//! a program, that is a conflict for the user to resolve. Otherwise they may simply expire.
//!
//! The successor has all acknowledged changes if every acknowledgement has waited for the journal
//! of a backend. A leader keeps a marker file for as long as that holds.

use std::fs;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Ino, WriterId};
use cairnfs_replication::{Conflict, Level, Policy, Quorum, Survey};

use super::election::require_backends;
use crate::handle::Volume;

/// This file exists only while the backends have every change that the leader has acknowledged.
const MARKER: &str = "cluster/replicated";
/// The number of leftovers that are kept. Beyond it, the oldest one expires early.
const MAX_LEFTOVERS: usize = 16;

/// Durably removes the marker, because the folder may get acknowledged changes that no backend has.
pub(crate) fn remove_marker(dir: &Path) -> Result<()> {
    let path = dir.join(MARKER);
    if path.exists() {
        fs::remove_file(&path).and_then(|()| File::open(path.with_file_name(""))?.sync_all())?;
    }
    Ok(())
}

/// Returns every policy that a file of the volume can have.
fn possible_policies(volume: &Volume) -> Result<Vec<Arc<Policy>>> {
    let mut policies = volume.replicator.policies().all();
    policies.push(Arc::new(volume.vfs.policy_of(Ino::ROOT)?));
    Ok(policies)
}

/// Returns whether a write under `policy` is acknowledged only once a backend has it.
fn waits_for_backend(volume: &Volume, policy: &Policy) -> bool {
    if volume.registry.voting.has_voters() {
        return policy.level != Level::LocalDurability;
    }
    let is_local_replica = !volume.registry.is_local_cache();
    let locations = volume.registry.specs().len() + usize::from(is_local_replica);
    // The write waits for a backend if it needs more copies than the local store provides.
    policy.copies_to_wait_for(locations, is_local_replica) > usize::from(is_local_replica)
}

/// Creates or removes a leader's marker, according to whether the backends have every acknowledged
/// change. `is_freshly_loaded` means that the leader's tree has just been loaded from the backends.
pub fn update_marker(volume: &Volume, is_freshly_loaded: bool) -> Result<()> {
    // Without a writable backend, nothing is acknowledged.
    let has_no_available_backend = || {
        let locations = volume.registry.locations();
        locations.all.iter().all(|location| location.id.is_local() || !location.available)
    };
    let is_replicated = |policy: &Arc<Policy>| {
        let quorum = Quorum { policy: Policy::clone(policy), with_metadata: false };
        waits_for_backend(volume, policy)
            && (volume.vfs.journal().serves(&quorum) || has_no_available_backend())
    };
    if !possible_policies(volume)?.iter().all(is_replicated) {
        return remove_marker(&volume.dir);
    }

    let path = volume.dir.join(MARKER);
    if !path.exists() && (is_freshly_loaded || have_backends_caught_up(volume)) {
        fs::write(path, "")?;
    }
    Ok(())
}

/// Returns whether the backends have received all changes that were acknowledged so far.
fn have_backends_caught_up(volume: &Volume) -> bool {
    let metadata = volume.checkpointer.metadata_state();
    volume.local_only_files() == 0
        && !metadata.local_syncs
        && !metadata.holders.is_empty()
        && (volume.registry.voting.has_voters()
            || (volume.vfs.uncommitted().files == 0 && volume.vfs.journal().lag().is_zero()))
}

/// Returns whether the successor of a standby has every change that the standby has acknowledged.
pub(super) fn has_only_leftovers(volume: &Volume, survey: &Survey) -> Result<bool> {
    let history = volume.checkpointer.history();
    let acknowledged_only_replicated = volume.dir.join(MARKER).exists()
        && possible_policies(volume)?.iter().all(|policy| waits_for_backend(volume, policy));
    if !acknowledged_only_replicated {
        return Ok(false);
    }

    // The successor has those changes if the voters have kept this standby's journal, or else if
    // every backend is reachable and they have taken over its history.
    let mut writers = history.vector.keys().filter_map(|writer| WriterId::parse(writer));
    if writers.any(|writer| volume.registry.voting.covers(writer)) {
        return Ok(true);
    }
    let force = false;
    Ok(require_backends(survey, &volume.registry.specs(), force).is_ok()
        && survey.has_adopted(&history))
}

/// Returns the oldest leftover if it should be discarded, because it is older than the grace period
/// of garbage collection or there are more than [`MAX_LEFTOVERS`].
pub fn expired(volume: &Volume) -> Option<Conflict> {
    let diverged = volume.checkpointer.diverged_heads();
    // Discarding a leftover would also resolve a conflict that is its ancestor.
    if !diverged.iter().all(|conflict| conflict.is_leftover) {
        return None;
    }

    let oldest = diverged.first()?;
    let age_s = volume.clock.now().seconds.saturating_sub(oldest.head.manifest.created.seconds);
    let is_old = age_s > volume.runtime_settings.read().replication.collect_grace_s.cast_signed();
    (is_old || diverged.len() > MAX_LEFTOVERS).then(|| oldest.clone())
}
