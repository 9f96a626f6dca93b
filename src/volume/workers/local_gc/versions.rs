//! Decides which earlier versions of files stay in the local store.
//!
//! A version stays if a restore point needs it and no reachable backend has it, as long as there is
//! space. Sole copies, which no backend has at all, are uploaded when space runs short. If that
//! fails and the disk is nearly full, they give way to the present files, and their points are
//! marked as incomplete.

use std::collections::HashSet;

use cairnfs_base::types::Cid;
use cairnfs_metadata::{ContentRecord, MetadataError, Namespace, Need};
use cairnfs_replication::{Retention, SoleCopies};

/// The space that the local store has for versions.
#[derive(Debug, Clone, Copy)]
pub(super) enum Space {
    Available {
        /// The space for versions. Sole copies stay even beyond it. The others, which a backend has
        /// too or only a goal needs, stay only if they fit.
        budget_bytes: u64,
        /// Sole copies are uploaded once they take more than this.
        upload_bytes: u64,
    },
    /// The disk is nearly full.
    Exhausted,
}

/// Whether a pass may drop sole copies on a full disk. Only the last one does, because the other
/// garbage or an upload may make that unnecessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    Last,
}

/// The outcome of a selection for the sole copies.
#[derive(Debug, Default)]
pub(super) struct Selection {
    /// The sole copies that are dropped.
    pub lost: HashSet<Cid>,
    /// Whether the remaining sole copies are so large that a background upload should start.
    pub is_crowded: bool,
    /// Whether some sole copies stay only because this is the first attempt.
    pub needs_second_pass: bool,
}

/// The inputs of one selection.
pub(super) struct Selector<'s> {
    pub namespace: &'s Namespace,
    pub retention: Retention<'s>,
    pub sole_copies: &'s SoleCopies,
    pub space: Space,
    pub attempt: Attempt,
}

impl Selector<'_> {
    /// Takes the versions that stay out of `droppable`, and passes each to `keep`.
    pub fn select<E: From<MetadataError>>(
        &self,
        droppable: &mut HashSet<Cid>,
        keep: &mut dyn FnMut(&Cid) -> Result<(), E>,
    ) -> Result<Selection, E> {
        let mut selection = Selection::default();
        let (mut remaining_budget, upload_bytes) = match self.space {
            Space::Available { budget_bytes, upload_bytes } => (budget_bytes, upload_bytes),
            Space::Exhausted => (0, 0),
        };
        let mut sole_bytes = 0u64;

        self.namespace.needed.each_in_points(&mut |root, needs| {
            if !droppable.contains(root) {
                return Ok(());
            }
            let Some(record) = self.namespace.content(root)? else { return Ok(()) };
            let bytes = record.stored_bytes();

            if self.sole_copies.is_sole_copy(root, &record, needs)? {
                // A version of a held restore point stays even on a full disk, as long as it can
                // still be uploaded.
                let awaits_upload =
                    || needs.contains(&Need::Held) && self.sole_copies.can_upload(root, &record);
                if matches!(self.space, Space::Exhausted) && !awaits_upload() {
                    if self.attempt == Attempt::Last {
                        selection.lost.insert(*root);
                        return Ok(());
                    }
                    selection.needs_second_pass = true;
                }
                sole_bytes = sole_bytes.saturating_add(bytes);
            } else if bytes > remaining_budget || !self.is_wanted(root, &record, needs)? {
                return Ok(());
            }

            remaining_budget = remaining_budget.saturating_sub(bytes);
            droppable.remove(root);
            keep(root)
        })?;

        // A version is visited once for each file that had it, so a later visit may have kept one
        // that an earlier visit counted as lost.
        selection.lost.retain(|root| droppable.contains(root));
        selection.is_crowded = sole_bytes > upload_bytes;
        Ok(selection)
    }

    /// Returns whether a version that is not a sole copy should stay in the local store, given
    /// space.
    fn is_wanted(
        &self,
        root: &Cid,
        record: &ContentRecord,
        needs: &[Need<'_>],
    ) -> Result<bool, MetadataError> {
        // A version that is stored as deltas is rebuilt when it is needed.
        let is_delta = !record.is_here() && self.namespace.deltas.version_delta(root)?.is_some();
        Ok(!is_delta && self.retention.is_kept_locally(record, needs))
    }
}
