//! Returns files of an open volume to their previous content, after a recovery found the latest lost.

use crate::replication::restore_fallback;
use crate::types::{Cid, FileKind, Ino};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// The result of [`Vfs::roll_back`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rollback {
    Restored,
    /// No backend has an earlier content.
    NoFallback,
    /// The inode has newer changes, or is a directory, which loses only its imported CID.
    NotNeeded,
}

impl Vfs {
    /// Replaces the content `lost` of an inode by its previous one.
    pub(crate) fn roll_back(&self, ino: Ino, lost: &Cid) -> Result<Rollback, VfsError> {
        let node = self.node(ino)?;
        let mut state = node.state.write();
        let inode = self.namespace.inode(ino)?;
        let outcome = if state.dirty || inode.content != Some(*lost) {
            Rollback::NotNeeded
        } else if inode.kind == FileKind::Directory {
            self.namespace.set_directory_blocks(ino, None)?;
            Rollback::NotNeeded
        } else if restore_fallback(&self.namespace, ino, &inode)? {
            Rollback::Restored
        } else {
            Rollback::NoFallback
        };
        let inode = self.namespace.inode(ino)?;
        self.replicator.submit(inode.content.as_slice());
        self.inodes.invalidate(ino);
        state.leaves = None;
        state.apply_stored_record(inode);
        drop(state);
        self.nodes.retire(&node);
        self.forget_directory_cids();
        self.changed_behind(ino);
        Ok(outcome)
    }
}
