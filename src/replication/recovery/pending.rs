//! Remembers that a tree was loaded while some backends could not be asked for its contents.
//!
//! Such a backend may hold the newest version of a file, even one that no record mentions. The
//! rollback therefore waits until each backend has answered or has been removed.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::availability::find_unrecorded_copies;
use super::survey::Survey;
use crate::content::inline_block;
use crate::metadata::{MetadataError, Namespace, Note};
use crate::replication::error::ReplicationError;
use crate::types::{Cid, Timestamp};

/// Bounds the note. Files with further unrecorded contents keep their names.
const MAX_UNRECORDED: usize = 10_000;

/// A rollback that waits for backends.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PendingRollback {
    /// The contents for which the loaded tree recorded no replica.
    unrecorded: BTreeSet<String>,
}

impl PendingRollback {
    pub(super) fn begin(namespace: &Namespace) -> Result<(), MetadataError> {
        let roots = unplaced_contents(namespace)?;
        let unrecorded = roots.iter().take(MAX_UNRECORDED).map(Cid::to_string).collect();
        namespace.write_note(&Note::PendingRollback, &Self { unrecorded })
    }

    pub fn load(namespace: &Namespace) -> Result<Option<Self>, MetadataError> {
        namespace.read_note(&Note::PendingRollback)
    }

    pub fn end(namespace: &Namespace) -> Result<(), MetadataError> {
        namespace.remove_notes(&[Note::PendingRollback])
    }

    /// Returns whether the previous writer had recorded no upload of `root`.
    pub fn was_unrecorded(&self, root: &Cid) -> bool {
        self.unrecorded.contains(&root.to_string())
    }

    /// Returns the contents that none of the surveyed backends has, or `None` if one of them failed.
    /// The caller must exclude those that only the local store has.
    pub fn find_lost(
        namespace: &Namespace,
        survey: &Survey,
        now: Timestamp,
    ) -> Result<Option<HashSet<Cid>>, ReplicationError> {
        let found = find_unrecorded_copies(namespace, survey, now)?;
        let unplaced = unplaced_contents(namespace)?;
        Ok(found.is_conclusive.then(|| &found.unsent & &unplaced))
    }
}

/// Returns the referenced contents that have no good replica, and no record of one on a backend.
pub(super) fn unplaced_contents(namespace: &Namespace) -> Result<HashSet<Cid>, MetadataError> {
    let mut roots = HashSet::new();
    namespace.each_content(&mut |root, record| {
        let is_placed =
            record.is_here() || record.copies.iter().any(|copy| !copy.backend.is_local());
        if record.refs > 0 && !is_placed && inline_block(root).is_none() {
            roots.insert(*root);
        }
        ControlFlow::Continue(())
    })?;
    Ok(roots)
}
