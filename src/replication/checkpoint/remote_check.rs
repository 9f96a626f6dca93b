//! Checks periodically that backends still hold the checkpoint that was uploaded to them.
//!
//! A disk can be replaced, wiped while the daemon runs, or suffer bit rot. Verification detects
//! this for file data. Without this check, a backend would keep receiving deltas for a base that it
//! has lost until the next base is written, which can take years on a volume that does not change.
//!
//! A backend stores a name that points to the checkpoint's manifest. An hourly check confirms that
//! the name and the checkpoint's files exist, and a daily *read-back* verifies every block.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::wrap::discard_damaged;
use cairnfs_backends::{ErrorKind, Presence};
use cairnfs_base::content::parse_node;
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{BackendId, Block, Cid, Timestamp, cid};
use cairnfs_metadata::checkpoint::Manifest;
use parking_lot::Mutex;

use super::transfer::{Source, is_full, repair_marker};
use crate::backend::registry::Registry;
use crate::error::{ReplicationError, Result};
use crate::history::{manifest_name, manifest_names, manifest_prefix, second_name};
use crate::machine::{apart, plus};

/// Interval between presence checks of a continuously reachable backend.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// Interval between full read-backs. A checkpoint takes under 100 bytes per file.
const READ_BACK_INTERVAL: Duration = Duration::from_hours(24);
/// Delay before another read-back after damage, since a node's children can only be checked once
/// the node is repaired.
const READ_BACK_RETRY: Duration = Duration::from_mins(1);

/// The check schedule of one backend.
#[derive(Debug, Clone, Copy)]
struct CheckTimes {
    /// Time of the last check, or `None` to check as soon as the backend is reachable.
    last_check: Option<Timestamp>,
    /// When the next full read-back is due.
    next_read_back: Timestamp,
}

/// The depth to which a backend's checkpoint is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// Its name and the roots of its files exist.
    Presence,
    /// In addition, every block matches its CID.
    ReadBack,
}

/// The check schedules of all backends.
#[derive(Debug, Default)]
pub(crate) struct RemoteChecks {
    schedules: Mutex<BTreeMap<BackendId, CheckTimes>>,
}

impl RemoteChecks {
    /// Schedules an immediate check of a backend that was unreachable or has been recovered.
    pub fn check_soon(&self, id: &BackendId) {
        let initial = CheckTimes { last_check: None, next_read_back: Timestamp::default() };
        self.schedules.lock().entry(id.clone()).or_insert(initial).last_check = None;
    }

    /// Returns the check that is due, if any. For a backend seen for the first time, the upload
    /// counts as its last check.
    fn due_check(&self, id: &BackendId, now: Timestamp) -> Option<Check> {
        let initial =
            || CheckTimes { last_check: Some(now), next_read_back: plus(now, CHECK_INTERVAL) };
        let times = *self.schedules.lock().entry(id.clone()).or_insert_with(initial);

        // A time that is too far ahead means that the clock was set back.
        if now >= times.next_read_back || apart(now, times.next_read_back) > READ_BACK_INTERVAL {
            return Some(Check::ReadBack);
        }
        let is_due = times.last_check.is_none_or(|last| apart(last, now) >= CHECK_INTERVAL);
        is_due.then_some(Check::Presence)
    }

    /// Checks the backend if a check is due. Returns true if part of the checkpoint is missing or
    /// damaged.
    pub fn check_for_loss(
        &self,
        id: &BackendId,
        registry: &Registry,
        bridge: &Bridge,
        manifest: &Manifest,
        manifest_cid: &Cid,
        now: Timestamp,
    ) -> bool {
        let Some(backend) = registry.get(id) else {
            self.check_soon(id);
            return false;
        };
        let Some(check) = self.due_check(id, now) else { return false };

        let source = Source { backend: &backend, bridge };
        match passes_check(check, &source, manifest, manifest_cid) {
            Ok(is_intact) => {
                self.reschedule(id, check, is_intact, now);
                if !is_intact {
                    tracing::warn!(
                        backend = %id,
                        "the backend's checkpoint is incomplete; uploading it again"
                    );
                }
                !is_intact
            }
            Err(error) => {
                tracing::debug!(%error, backend = %id, "cannot check the backend's checkpoint");
                if let ReplicationError::Backend(error) = &error {
                    registry.failed(id, error);
                }
                false
            }
        }
    }

    /// Records that `check` has completed at `now`.
    fn reschedule(&self, id: &BackendId, check: Check, is_intact: bool, now: Timestamp) {
        let mut schedules = self.schedules.lock();
        let Some(times) = schedules.get_mut(id) else { return };
        times.last_check = Some(now);
        if check == Check::ReadBack {
            let delay = if is_intact { READ_BACK_INTERVAL } else { READ_BACK_RETRY };
            times.next_read_back = plus(now, delay);
        }
    }
}

/// Runs `check`, and returns whether it found the checkpoint intact.
fn passes_check(
    check: Check,
    source: &Source<'_>,
    manifest: &Manifest,
    manifest_cid: &Cid,
) -> Result<bool> {
    if !has_checkpoint(source, manifest, manifest_cid)? {
        return Ok(false);
    }
    Ok(check == Check::Presence || read_back(source, manifest, manifest_cid)? == 0)
}

/// Returns whether a backend has a checkpoint's name and the roots of all its files. Children are
/// always uploaded before their root.
fn has_checkpoint(source: &Source<'_>, manifest: &Manifest, manifest_cid: &Cid) -> Result<bool> {
    if !has_files(source, manifest, manifest_cid)? {
        return Ok(false);
    }
    let names = source.call(source.backend.names(&manifest_prefix(&manifest.volume)))?;
    Ok(names.iter().any(|(_, id)| id == manifest_cid))
}

/// Returns whether a backend has a manifest and the roots of its files.
pub(crate) fn has_files(
    source: &Source<'_>,
    manifest: &Manifest,
    manifest_cid: &Cid,
) -> Result<bool> {
    let presences = source.call(source.backend.presence(&roots(manifest, manifest_cid)?))?;
    Ok(presences.iter().all(|presence| matches!(presence, Presence::Present(_))))
}

/// Returns the CIDs of a manifest and of the root blocks of its files.
fn roots(manifest: &Manifest, manifest_cid: &Cid) -> Result<Vec<Cid>> {
    let mut roots = vec![*manifest_cid];
    for file in manifest.files() {
        roots.push(file.cid.parse().map_err(std::io::Error::other)?);
    }
    Ok(roots)
}

/// Returns whether the newest manifest has lost one of its names, on a backend that stores a second
/// copy of the metadata and so has two names for it.
fn lacks_a_name(source: &Source<'_>, manifest: &Manifest, manifest_cid: &Cid) -> Result<bool> {
    if source.backend.second_copies().is_none() {
        return Ok(false);
    }

    let Manifest { volume, sequence, .. } = manifest;
    let listed = source.call(source.backend.names(&manifest_prefix(volume)))?;
    let is_replaced = manifest_names(volume, &listed).iter().any(|(other, _)| other > sequence);
    let names = [manifest_name(volume, *sequence), second_name(volume, *sequence, manifest_cid)];
    Ok(!is_replaced && names.into_iter().any(|name| !listed.contains(&(name, *manifest_cid))))
}

/// The verified data of a block.
struct VerifiedBlock {
    data: Bytes,
    /// Whether one of the block's copies was rewritten from the other.
    was_repaired: bool,
}

/// Reads and verifies a block. If the backend stores metadata twice and one copy is missing or
/// damaged, rewrites it from the other.
fn read_and_repair(source: &Source<'_>, id: &Cid) -> Result<VerifiedBlock> {
    let unrepaired = |data| VerifiedBlock { data, was_repaired: false };
    let Some(copies) = source.backend.second_copies() else {
        return source.block(id).map(unrepaired);
    };
    let found = source.call(copies.read_copies(id))?;
    let intact = found.intact.map(|data| Block { cid: *id, data }).filter(Block::is_intact);
    let Some(block) = intact else { return source.block(id).map(unrepaired) };
    if !found.needs_repair {
        return Ok(unrepaired(block.data));
    }

    match source.call(copies.repair_copies(&block)) {
        Ok(()) => Ok(VerifiedBlock { data: block.data, was_repaired: true }),
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, cid = %id, "a checkpoint block has only one copy");
            Ok(unrepaired(block.data))
        }
        Err(error) => Err(error),
    }
}

/// Verifies every copy of each block of a checkpoint against its CID. Blocks without an intact copy
/// are deleted, because a re-upload would otherwise treat them as present.
///
/// Returns the number of damaged blocks, markers and names. The descendants of a lost block are not
/// checked.
pub(crate) fn read_back(
    source: &Source<'_>,
    manifest: &Manifest,
    manifest_cid: &Cid,
) -> Result<u64> {
    let mut damaged = u64::from(repair_marker(source)?);
    damaged += u64::from(lacks_a_name(source, manifest, manifest_cid)?);

    let mut stack = roots(manifest, manifest_cid)?;
    while let Some(id) = stack.pop() {
        match read_and_repair(source, &id) {
            Ok(VerifiedBlock { data, was_repaired }) => {
                damaged += u64::from(was_repaired);
                if id.codec() == cid::DAG_PB {
                    let node = parse_node(&id, &data)
                        .map_err(|error| std::io::Error::other(error.to_string()))?;
                    stack.extend(node.children());
                }
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                tracing::error!(%error, "a checkpoint block is corrupt; uploading it again");
                source.call(discard_damaged(&**source.backend, &id))?;
                damaged += 1;
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
                damaged += 1;
            }
            // Deleted blocks must be re-uploaded, so report them despite this error.
            Err(_) if damaged > 0 => break,
            Err(error) => return Err(error),
        }
    }

    Ok(damaged)
}
