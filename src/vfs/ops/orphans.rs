//! The lifetime of inodes without a name: unlinked ones, and those made by `O_TMPFILE`.
//!
//! An orphan is deleted when it has neither an open handle nor a kernel reference. Whichever of
//! the two goes last calls [`Vfs::release_orphan`]. The next mount deletes what a crash left.

use std::sync::atomic::Ordering;

use crate::metadata::{InodeRecord, MetadataError, NewNode, Removed};
use crate::runtime::failpoint;
use crate::store::space_reserve;
use crate::types::{FileKind, Ino, Name};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::handle::{HandleId, OpenOptions};

/// How often a lookup restarts because the name was replaced while it ran.
const LOOKUP_ATTEMPTS: usize = 64;

impl Vfs {
    /// Finds a name and takes a kernel reference to its inode.
    pub(crate) fn lookup_referenced(
        &self,
        parent: Ino,
        name: &Name,
    ) -> Result<(Ino, InodeRecord), VfsError> {
        for _ in 0..LOOKUP_ATTEMPTS {
            let ino = self.namespace.lookup(parent, name)?.ino;
            if let Some(record) = self.reference(ino)? {
                return Ok((ino, record));
            }
        }
        Err(MetadataError::NotFound.into())
    }

    /// Takes a kernel reference to an inode and returns its attributes, unless it has no name.
    pub(crate) fn reference(&self, ino: Ino) -> Result<Option<InodeRecord>, VfsError> {
        // In this order, a concurrent removal either sees the reference or is seen here.
        self.references.add(ino);
        let result = match self.attributes(ino) {
            Ok(record) if record.nlink > 0 => return Ok(Some(record)),
            Ok(_) | Err(VfsError::Metadata(MetadataError::NotFound)) => Ok(None),
            Err(error) => Err(error),
        };
        self.forget(ino, 1);
        result
    }

    /// Takes a kernel reference to an inode that the current request has created or linked.
    pub(crate) fn add_reference(&self, ino: Ino) {
        self.references.add(ino);
    }

    /// Drops kernel references (FORGET).
    pub(crate) fn forget(&self, ino: Ino, references: u64) {
        if self.references.remove(ino, references) {
            self.release_forgotten(ino);
        }
    }

    /// Drops all kernel references; an unmount sends no FORGET.
    pub(crate) fn forget_all(&self) {
        self.references.clear().into_iter().for_each(|ino| self.release_forgotten(ino));
    }

    /// Removes a file or an empty directory without the kernel's knowledge. The kernel would keep
    /// its references until it needs the memory, so they do not keep the inode alive.
    pub(crate) fn remove_unannounced(&self, parent: Ino, name: &Name) -> Result<(), VfsError> {
        let entry = self.namespace.lookup(parent, name)?;
        match entry.kind {
            FileKind::Directory => self.remove_directory(parent, name)?,
            _ => self.unlink(parent, name)?,
        }
        self.forget(entry.ino, u64::MAX);
        Ok(())
    }

    /// FORGET has no reply that could carry an error.
    fn release_forgotten(&self, ino: Ino) {
        if let Err(error) = self.release_orphan(ino) {
            tracing::warn!(%ino, %error, "cannot delete an unlinked inode; the next mount retries");
        }
    }

    /// Creates and opens a file without a name (`O_TMPFILE`), with one kernel reference.
    pub(crate) fn open_unnamed(
        &self,
        parent: Ino,
        (mode, umask): (u32, u32),
        (uid, gid): (u32, u32),
        options: OpenOptions,
        linkable: bool,
    ) -> Result<(Ino, InodeRecord, HandleId), VfsError> {
        self.refuse_read_only(&[parent])?;
        let (kind, umask, now) = (FileKind::File, Some(umask), self.now());
        let node = NewNode { kind, mode, umask, uid, gid, rdev: 0, target: Vec::new(), now };
        let created = self.namespace.create_unnamed(parent, &node)?;
        let ino = created.ino;
        let id = self.open_file(ino, options).inspect_err(|_| self.release_forgotten(ino))?;
        self.handle(id)?.node.linkable.store(linkable, Ordering::Release);
        self.references.add(ino);
        Ok((ino, created.inode, id))
    }

    /// Called after an inode has lost a name.
    pub(crate) fn after_unlink(&self, removed: Removed) -> Result<(), VfsError> {
        self.reload(&[removed.ino])?;
        if removed.inode.nlink > 0 {
            return Ok(());
        }
        self.release_orphan(removed.ino)
    }

    /// Frees the reserved space if the disk is full. The removal's own commit may succeed without
    /// it, but not the garbage collection that returns the space.
    pub(super) fn make_room_for_removal(&self) {
        space_reserve(self.store.root()).release_if_full();
    }

    /// Deletes an inode if it has no name, no open handle and no kernel reference.
    pub(crate) fn release_orphan(&self, ino: Ino) -> Result<(), VfsError> {
        let node = self.nodes.get(ino);
        if node.as_ref().is_some_and(|node| node.opens.load(Ordering::Acquire) > 0) {
            return Ok(());
        }
        if self.references.retain_orphan(ino) {
            // FORGET is asynchronous, but a program expects the space back when `unlink` returns.
            return Ok(self.namespace.charge_orphan(ino, false)?);
        }
        if let Some(node) = &node {
            let mut state = node.state.write();
            if state.record.nlink > 0 {
                // An `O_TMPFILE` file that was linked after it had been retained.
                return Ok(());
            }
            self.cuts.captures.before_change(ino, &mut state);
            if let Some(staging) = state.staging.take() {
                self.account_dirty_bytes(&mut state);
                staging.discard()?;
            }
            state.dirty = false;
            node.pending.clear();
        }
        self.make_room_for_removal();
        self.namespace.reap(ino)?;
        self.inodes.invalidate(ino);
        if node.is_some() {
            failpoint::reach("vfs.orphan.reaped");
            self.nodes.remove(ino);
        }
        Ok(())
    }
}
