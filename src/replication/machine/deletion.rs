//! Rows of contents whose blocks are to be deleted at a place.

use super::state::Machine;
use crate::metadata::{CopyRecord, CopyState, MetadataError};
use crate::types::{BackendId, Cid};

/// Whether a root may be deleted at a place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LetGo {
    /// Somebody has the content (again).
    Wanted,
    /// Nobody has it, and no row says that it has a copy there.
    Gone,
    /// As `Gone`, and a row said so until now: it is to be durable before anything goes.
    Changed,
}

impl Machine {
    /// A content that nobody has loses its copy at a place before its root goes there: who
    /// writes it again must not count on that copy.
    ///
    /// # Errors
    /// Of the metadata: then nothing may go.
    pub fn let_go(&self, root: &Cid, id: &BackendId) -> Result<LetGo, MetadataError> {
        let Some(record) = self.namespace.content(root)? else { return Ok(LetGo::Gone) };
        if record.refs > 0 {
            return Ok(LetGo::Wanted);
        }
        let mut found = LetGo::Gone;
        let held =
            |copy: &&mut CopyRecord| copy.backend == *id && copy.state != CopyState::Released;
        self.namespace.update_contents(&[*root], &mut |_, record, _| {
            found = if record.refs > 0 { LetGo::Wanted } else { LetGo::Gone };
            if found == LetGo::Gone
                && let Some(copy) = record.copies.iter_mut().find(held)
            {
                copy.state = CopyState::Released;
                found = LetGo::Changed;
            }
        })?;
        Ok(found)
    }

    /// The blocks of copies that were given up are gone: nothing of them is left to tell.
    ///
    /// # Errors
    /// Of the metadata; they are found again then.
    pub fn deleted(&self, roots: &[Cid], id: &BackendId) -> Result<(), MetadataError> {
        let gone = |copy: &CopyRecord| copy.backend == *id && copy.state == CopyState::Released;
        self.namespace.update_contents(roots, &mut |_, record, _| {
            record.copies.retain(|copy| !gone(copy));
        })
    }
}
