//! Defers the rollback of a recovery that could not query every backend.
//!
//! A *rollback* returns each file whose newest content is on no backend to an earlier content. An
//! unreachable backend may hold that newest content, even if no replica of it is recorded. The
//! rollback therefore waits until each backend has responded or has been removed.
//!
//! The state is stored in notes. `Note::PendingRollback` holds a number of pages, and each
//! `Note::UnrecordedContents` holds one page of root CIDs.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;

use cairnfs_base::content::inline_block;
use cairnfs_base::types::{Cid, Timestamp};
use cairnfs_metadata::{MetadataError, Namespace, Note};

use super::availability::find_unrecorded_copies;
use super::survey::Survey;
use crate::error::ReplicationError;

/// Number of contents that are stored in one metadata note.
const CONTENTS_PER_PAGE: usize = 10_000;

/// A deferred rollback. It is stored in the metadata, so that it survives a restart.
#[derive(Debug)]
pub struct PendingRollback {
    /// The number of notes over which `unrecorded` is stored.
    pages: usize,
    /// The contents for which the loaded tree recorded no replica.
    unrecorded: BTreeSet<String>,
}

impl PendingRollback {
    /// Records that a rollback is pending, with the contents that have no recorded replica now.
    pub(super) fn begin(namespace: &Namespace) -> Result<(), MetadataError> {
        let roots: Vec<_> =
            contents_without_replica(namespace)?.iter().map(Cid::to_string).collect();
        for (page, roots) in roots.chunks(CONTENTS_PER_PAGE).enumerate() {
            namespace.notes.write(&Note::UnrecordedContents(page), &roots)?;
        }
        namespace.notes.write(&Note::PendingRollback, &roots.len().div_ceil(CONTENTS_PER_PAGE))
    }

    pub fn exists(namespace: &Namespace) -> Result<bool, MetadataError> {
        Ok(namespace.notes.read::<usize>(&Note::PendingRollback)?.is_some())
    }

    /// Returns the pending rollback, if there is one.
    pub fn load(namespace: &Namespace) -> Result<Option<Self>, MetadataError> {
        let Some(pages) = namespace.notes.read(&Note::PendingRollback)? else { return Ok(None) };
        let mut unrecorded = BTreeSet::new();
        for page in 0..pages {
            let roots = namespace.notes.read::<Vec<String>>(&Note::UnrecordedContents(page))?;
            unrecorded.extend(roots.into_iter().flatten());
        }
        Ok(Some(Self { pages, unrecorded }))
    }

    /// Removes the record of the pending rollback.
    pub fn end(self, namespace: &Namespace) -> Result<(), MetadataError> {
        let pages = (0..self.pages).map(Note::UnrecordedContents);
        namespace.notes.remove(&pages.chain([Note::PendingRollback]).collect::<Vec<_>>())
    }

    /// Returns whether the previous writer had recorded no upload of `root`.
    pub fn was_unrecorded(&self, root: &Cid) -> bool {
        self.unrecorded.contains(&root.to_string())
    }

    /// Returns the contents that none of the surveyed backends has, or `None` if one of them
    /// failed. The caller must exclude those that only the local store has.
    pub fn find_lost(
        namespace: &Namespace,
        survey: &Survey,
        now: Timestamp,
    ) -> Result<Option<HashSet<Cid>>, ReplicationError> {
        let found = find_unrecorded_copies(namespace, survey, now)?;
        let without_replica = contents_without_replica(namespace)?;
        if !found.is_conclusive {
            return Ok(None);
        }
        Ok(Some(found.unsent.intersection(&without_replica).copied().collect()))
    }
}

/// Returns the referenced contents that have no good replica, and no record of one on a backend.
pub(super) fn contents_without_replica(
    namespace: &Namespace,
) -> Result<HashSet<Cid>, MetadataError> {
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
