//! Updates content records when garbage collection deletes their blocks from a backend.
//!
//! A content's replica on a backend is first marked as released, so that nothing relies on it any
//! more. Its blocks are deleted next, and the replica's entry in the record is removed last.

use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{CopyRecord, CopyState, MetadataError};

use super::state::Machine;

/// Whether a root may be deleted from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionCheck {
    /// The content is referenced, possibly by a new write, so it must not be deleted.
    Wanted,
    /// The content may be deleted: it is unreferenced, and has no unreleased replica on the
    /// backend.
    Gone,
    /// Like `Gone`, but the replica was just released. That change must be durable before any block
    /// is deleted.
    Changed,
}

impl Machine {
    /// Releases an unreferenced content's replica on `id` before its root is deleted there, so that
    /// a later write of the same content does not rely on that replica.
    ///
    /// # Errors
    /// Fails on a metadata error, in which case nothing may be deleted.
    pub fn let_go(&self, root: &Cid, id: &BackendId) -> Result<DeletionCheck, MetadataError> {
        let Some(record) = self.namespace.content(root)? else { return Ok(DeletionCheck::Gone) };
        if record.refs > 0 {
            return Ok(DeletionCheck::Wanted);
        }

        // A write may refer to the content again at any time, so the transaction repeats the check.
        let mut check = DeletionCheck::Gone;
        let is_unreleased_replica =
            |copy: &&mut CopyRecord| copy.backend == *id && copy.state != CopyState::Released;
        self.namespace.update_contents(&[*root], &mut |_, record, _| {
            check = if record.refs > 0 { DeletionCheck::Wanted } else { DeletionCheck::Gone };
            if check == DeletionCheck::Gone
                && let Some(copy) = record.copies.iter_mut().find(is_unreleased_replica)
            {
                copy.state = CopyState::Released;
                check = DeletionCheck::Changed;
            }
        })?;

        Ok(check)
    }

    /// Removes the records of released replicas whose blocks have been deleted from `id`.
    ///
    /// # Errors
    /// Fails on a metadata error; the records remain and are found again later.
    pub fn deleted(&self, roots: &[Cid], id: &BackendId) -> Result<(), MetadataError> {
        let is_deleted =
            |copy: &CopyRecord| copy.backend == *id && copy.state == CopyState::Released;
        self.namespace.update_contents(roots, &mut |_, record, _| {
            record.copies.retain(|copy| !is_deleted(copy));
        })
    }
}
