//! Reads and sets the immutable and append-only flags of chattr(1).

use crate::metadata::InodeFlags;
use crate::types::Ino;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::HandleId;
use crate::vfs::node::{Node, NodeState};

impl Vfs {
    pub(crate) fn flags(&self, ino: Ino) -> Result<InodeFlags, VfsError> {
        if !self.record(ino)?.has_xattrs {
            return Ok(InodeFlags::default());
        }
        Ok(self.namespace.flags(ino)?)
    }

    /// [`Vfs::flags`] for the write path, which reads the attribute only once.
    pub(super) fn flags_of_locked(
        &self,
        node: &Node,
        state: &mut NodeState,
    ) -> Result<InodeFlags, VfsError> {
        if state.record.has_xattrs && state.flags.is_none() {
            state.flags = Some(self.namespace.flags(node.ino)?);
        }
        Ok(state.flags.unwrap_or_default())
    }

    /// Returns whether the handle appends to a file that permits nothing else.
    pub(crate) fn may_only_append(&self, id: HandleId) -> bool {
        self.handle(id).is_ok_and(|handle| {
            handle.options.write
                && handle.options.append
                && self.flags(handle.node.ino).map_or(true, |flags| flags.append_only)
        })
    }

    /// Replaces the flags. The caller has checked the privilege.
    pub(crate) fn set_flags(&self, ino: Ino, flags: InodeFlags) -> Result<(), VfsError> {
        if self.flags(ino)? == flags {
            return Ok(());
        }
        self.refuse_read_only(&[ino])?;
        self.refuse_busy(ino)?;
        let name = InodeFlags::ATTRIBUTE.as_bytes();
        if flags.is_empty() {
            self.namespace.remove_xattr(ino, name, self.now())?;
        } else {
            self.namespace.set_xattr(ino, name, &flags.letters(), (false, false), self.now())?;
        }
        self.invalidate_attributes(ino)
    }
}
