//! Creates snapshots, and copies trees out of them and out of restore points.

use rustix::io::Errno;

use super::graft::Making;
use crate::metadata::{
    MetadataError, Restoration, SetAttributes, SnapshotNote, TreeCounts, TreeNode, TreeView,
};
use crate::types::{Ino, Name, printable_path};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// A progress callback. Returning an error cancels the operation.
type Progress<'p> = &'p mut dyn FnMut(&TreeCounts) -> Result<(), MetadataError>;

impl Vfs {
    /// Takes a snapshot of a directory at one moment, which is after everything written before the
    /// call. Returns once the snapshot is durable locally.
    ///
    /// # Errors
    /// `Exists`, `NotADirectory`, or a commit error. `EROFS` if the mount is read-only or `top` is
    /// inside a snapshot.
    pub fn create_snapshot(
        &self,
        name: &Name,
        top: Ino,
        progress: Progress<'_>,
    ) -> Result<SnapshotNote, VfsError> {
        self.refuse_read_only(&[top])?;
        let cut = self.cut(top)?;
        let roots = self.keep_sealed(&cut)?;
        let path = self.namespace.path_of(top)?.ok_or(MetadataError::NotFound)?;
        let path = printable_path(&path);
        let made =
            self.namespace.create_snapshot_of(&cut.view, name, (top, &path), cut.time, progress);
        self.replicator.submit(&roots);
        self.snapshots_changed();
        let made = made?;
        self.namespace.engine().persist()?;
        Ok(made)
    }

    /// Removes a snapshot.
    ///
    /// # Errors
    /// `NotFound`, `EROFS`, or `EBUSY` while one of its files is open.
    pub fn remove_snapshot(&self, name: &Name) -> Result<(), VfsError> {
        self.refuse_read_only(&[])?;
        let top = self.namespace.lookup(Ino::SNAPSHOTS, name)?.ino;
        let in_snapshot = |ino: &Ino| ino.is_same_snapshot(top);
        if self.handles.read().values().any(|handle| in_snapshot(&handle.node.ino)) {
            return Err(Errno::BUSY.into());
        }
        let removed = self.namespace.remove_snapshot(name, self.now());
        self.inodes.remove_matching(in_snapshot);
        self.directory_cids.remove_matching(in_snapshot);
        self.snapshots_changed();
        removed?;
        Ok(self.namespace.engine().persist()?)
    }

    /// Gives a directory the mode, owner, extended attributes, policy rule and modification time of
    /// `old`, but not its flags, which would keep its entries from being restored.
    pub(crate) fn restore_attributes(&self, ino: Ino, old: &TreeNode) -> Result<(), VfsError> {
        self.refuse_read_only(&[ino])?;
        self.flags(ino)?.permit_change()?;
        if self.record(ino)?.policy != old.inode.policy {
            self.set_policy_at(ino, &old.inode.policy)?;
        }
        let (namespace, now) = (&self.namespace, self.now());
        for name in namespace.list_xattrs(ino)? {
            if old.xattrs.iter().all(|(kept, _)| *kept != name) {
                namespace.remove_xattr(ino, &name, now)?;
            }
        }
        for (name, value) in &old.without_flags().xattrs {
            namespace.set_xattr(ino, name, value, (false, false), now)?;
        }
        let attributes = SetAttributes {
            mode: Some(old.inode.mode),
            uid: Some(old.inode.uid),
            gid: Some(old.inode.gid),
            mtime: Some(old.inode.mtime),
            ctime: Some(now),
            ..SetAttributes::default()
        };
        namespace.set_attributes(ino, &attributes)?;
        self.invalidate_attributes(ino)
    }

    /// Drops the cached attributes of an inode whose row was changed directly.
    pub(crate) fn invalidate_attributes(&self, ino: Ino) -> Result<(), VfsError> {
        self.reload(&[ino])?;
        self.changed_behind(ino);
        Ok(())
    }

    fn snapshots_changed(&self) {
        self.inodes.invalidate(Ino::SNAPSHOTS);
        self.directory_cids.remove(Ino::SNAPSHOTS);
        self.names_changed_behind(Ino::SNAPSHOTS);
    }
}

impl Making {
    /// Copies the tree at `top` into the live tree. Names and attributes are copied; content is
    /// shared by reference and follows the destination's policies.
    ///
    /// # Errors
    /// `Exists` if the name is taken. A quota or metadata error may leave a partial copy.
    pub fn copy_tree(
        &self,
        top: Ino,
        (parent, name): (Ino, &Name),
        progress: Progress<'_>,
    ) -> Result<TreeCounts, VfsError> {
        let view = TreeView::of(&self.vfs.namespace)?;
        self.copy_from((&view, top), (parent, name), &mut Restoration::default(), progress)
    }

    /// Like [`Making::copy_tree`], from any view.
    pub(crate) fn copy_from(
        &self,
        source: (&TreeView<'_>, Ino),
        (parent, name): (Ino, &Name),
        restoration: &mut Restoration,
        progress: Progress<'_>,
    ) -> Result<TreeCounts, VfsError> {
        let vfs = &self.vfs;
        vfs.refuse_read_only(&[parent])?;
        let now = vfs.now();
        let copied = vfs.namespace.copy_from(source, (parent, name), restoration, now, progress);
        vfs.reload(&[parent])?;
        vfs.invalidate_directory_cids(parent)?;
        let (ino, counts) = copied?;
        vfs.follow_policies(std::iter::once(ino));
        Ok(counts)
    }
}
