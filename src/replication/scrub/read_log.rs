//! Records when the scrub last read each *object*: a pack, or a block that is stored separately.
//!
//! The record lets the files of one pack share a single read, and lets a file that is larger than
//! the budget be read over several months. An entry is dropped once every replica on its backend
//! has a later date.

use std::collections::{BTreeMap, BTreeSet};

use cairnfs_backends::PackHealth;
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::Note;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::fetch::pack_locks::PackLocks;
use crate::machine::ScrubLag;
use crate::shared::Shared;

/// The most packs that wait for a repair of their structure. Others are found by their next read.
const MAX_WEAK_PACKS: usize = 1024;

/// One read of a whole object.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ObjectRead {
    /// When it began.
    pub at: Timestamp,
    pub health: PackHealth,
}

/// The part of the scrub's state that is kept in memory only.
#[derive(Default)]
pub(crate) struct ScrubState {
    /// Held while a pack is read, so that concurrent verifications share that read.
    pub(super) pack_locks: PackLocks,
    /// Held while a budget is updated.
    pub(super) budget_lock: Mutex<()>,
    /// The start of the request that is verifying many files, if one is.
    pub bulk_request_start: Mutex<Option<Timestamp>>,
    /// The packs whose structure may need a repair.
    weak_packs: Mutex<BTreeSet<(BackendId, String)>>,
}

impl ScrubState {
    pub(super) fn add_weak_pack(&self, id: &BackendId, pack: &str) {
        let mut weak_packs = self.weak_packs.lock();
        if weak_packs.len() < MAX_WEAK_PACKS {
            weak_packs.insert((id.clone(), pack.to_owned()));
        }
    }

    pub fn take_weak_pack(&self, id: &BackendId) -> Option<String> {
        let mut weak_packs = self.weak_packs.lock();
        let (_, pack) = weak_packs.extract_if(.., |(backend, _)| backend == id).next()?;
        Some(pack)
    }
}

/// Returns the last read of an object, if it began after `since`.
pub(crate) fn read_after(
    shared: &Shared,
    id: &BackendId,
    object: &str,
    since: Timestamp,
) -> Result<Option<ObjectRead>> {
    let read: Option<ObjectRead> = shared.namespace.notes.read(&Note::ObjectRead(id, object))?;
    // A time in the future means that the clock was set back, and then says nothing.
    Ok(read.filter(|read| since < read.at && read.at <= shared.clock.now()))
}

pub(super) fn record(
    shared: &Shared,
    id: &BackendId,
    reads: &[(String, ObjectRead)],
) -> Result<()> {
    let notes: Vec<_> =
        reads.iter().map(|(object, read)| (Note::ObjectRead(id, object), read)).collect();
    if !notes.is_empty() {
        shared.namespace.notes.write_all(&notes)?;
    }
    Ok(())
}

/// Drops the entries that can renew the date of no replica.
pub(super) fn prune(shared: &Shared, lags: &BTreeMap<BackendId, ScrubLag>) -> Result<()> {
    let is_useful = |backend: &str, read: ObjectRead| {
        lags.iter().any(|(id, lag)| id.as_str() == backend && read.at >= lag.oldest)
    };
    Ok(shared.namespace.notes.retain_object_reads(is_useful)?)
}
