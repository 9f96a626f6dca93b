//! Creates and removes snapshots, and copies trees out of them.

use rustix::io::Errno;

use super::graft::Making;
use crate::metadata::{MetadataError, SnapshotNote, TreeCounts};
use crate::types::{Ino, Name, printable_path};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// Told how far it is; an error ends it.
type Progress<'p> = &'p mut dyn FnMut(&TreeCounts) -> Result<(), MetadataError>;

impl Vfs {
    /// Keeps a directory as it is now, with all that was written before the call. Returns
    /// when that is durable here.
    ///
    /// # Errors
    /// `Exists`, `NotADirectory`; EROFS, also for what is a snapshot's; of committing.
    pub fn create_snapshot(
        &self,
        name: &Name,
        top: Ino,
        progress: Progress<'_>,
    ) -> Result<SnapshotNote, VfsError> {
        self.refuse_read_only(&[top])?;
        // Nothing that a file has now may go before the snapshot refers to it.
        let _hold = self.store.hold();
        self.commit_all()?;
        let path = self.namespace.path_of(top)?.ok_or(MetadataError::NotFound)?;
        let path = printable_path(&path);
        let made = self.namespace.create_snapshot(name, (top, &path), self.now(), progress);
        self.snapshots_changed();
        let made = made?;
        self.namespace.engine().persist()?;
        Ok(made)
    }

    /// Removes a snapshot.
    ///
    /// # Errors
    /// `NotFound`; EBUSY while a file of it is open; EROFS.
    pub fn remove_snapshot(&self, name: &Name) -> Result<(), VfsError> {
        self.refuse_read_only(&[])?;
        let top = self.namespace.lookup(Ino::SNAPSHOTS, name)?.ino;
        let is_of_it = |ino: &Ino| ino.is_same_snapshot(top);
        if self.handles.read().values().any(|handle| is_of_it(&handle.node.ino)) {
            return Err(Errno::BUSY.into());
        }
        let removed = self.namespace.remove_snapshot(name, self.now());
        self.inodes.remove_matching(is_of_it);
        self.directory_cids.remove_matching(is_of_it);
        self.snapshots_changed();
        removed?;
        Ok(self.namespace.engine().persist()?)
    }

    fn snapshots_changed(&self) {
        self.inodes.invalidate(Ino::SNAPSHOTS);
        self.directory_cids.remove(Ino::SNAPSHOTS);
        self.names_changed_behind(Ino::SNAPSHOTS);
    }
}

impl Making {
    /// Copies what is at `top` into the living tree: names, attributes, and the contents
    /// that it refers to, without a byte of them. They follow the policies there.
    ///
    /// # Errors
    /// `Exists`; of quotas and of the metadata, then a part of it may be there.
    pub fn copy_tree(
        &self,
        top: Ino,
        (parent, name): (Ino, &Name),
        progress: Progress<'_>,
    ) -> Result<TreeCounts, VfsError> {
        let vfs = &self.vfs;
        vfs.refuse_read_only(&[parent])?;
        let copied = vfs.namespace.copy_tree(top, (parent, name), vfs.now(), progress);
        vfs.reload(&[parent])?;
        vfs.invalidate_directory_cids(parent)?;
        let (ino, counts) = copied?;
        vfs.follow_policies(std::iter::once(ino));
        Ok(counts)
    }
}
