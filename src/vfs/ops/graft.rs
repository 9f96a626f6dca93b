//! Creates files without a kernel request, as imports and restores do.
//!
//! Until a new inode is complete, replies forbid the kernel to cache its attributes. Invalidating
//! them afterwards is not enough: while its first lookup is in flight, the kernel does not know the
//! inode yet (`fuse_reverse_inval_inode` finds nothing), and then instantiates it with the stale
//! attributes.

use std::sync::Arc;
use std::time::Duration;

use crate::content::Link;
use crate::metadata::{
    Created, DIRECTORY_PROFILE, InodeRecord, NewNode, Origin, RESTORE_POINTS_FOLDER,
    SNAPSHOTS_FOLDER, SetAttributes,
};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::cache::external_creates::CreateScope;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// File content that an import has already written to the store.
#[derive(Debug, Clone)]
pub struct GraftContent {
    /// The root CID, file size and total DAG size.
    pub link: Link,
    /// Number of blocks in the DAG.
    pub blocks: u64,
    /// The name of the content profile, or empty for the volume's own.
    pub profile: String,
}

/// Name prefix of an incomplete import. The kernel must not cache such names, because they are
/// removed without its knowledge.
pub const HIDDEN: &str = ".cairn-import-";

/// A guard for a creation that bypasses the kernel. Dropping it ends the creation.
pub struct Making {
    pub(crate) vfs: Arc<Vfs>,
    scope: CreateScope,
}

impl Drop for Making {
    fn drop(&mut self) {
        self.vfs.external_creates.end(self.scope);
        self.vfs.names_changed_behind(self.scope.parent);
    }
}

impl Making {
    /// Creates an inode with extended attributes and content. The content's blocks must already be
    /// durable in the store.
    ///
    /// # Errors
    /// `Exists` if the name is taken, or a metadata error.
    pub fn graft(
        &self,
        parent: Ino,
        name: &Name,
        node: &NewNode,
        times: &SetAttributes,
        xattrs: &[(Vec<u8>, Vec<u8>)],
        content: Option<GraftContent>,
    ) -> Result<Ino, VfsError> {
        let vfs = &self.vfs;
        vfs.refuse_read_only(&[parent])?;
        let created = vfs.namespace.create(parent, name, node)?;
        let filled = vfs.fill_graft(&created, node, xattrs, content);
        if let Err(error) = filled {
            let removed = match node.kind {
                FileKind::Directory => vfs.namespace.rmdir(parent, name, node.now)?,
                _ => vfs.namespace.unlink(parent, name, node.now)?,
            };
            vfs.namespace.reap(removed.ino)?;
            vfs.reload(&[parent, created.ino])?;
            return Err(error);
        }
        vfs.namespace.set_attributes(created.ino, times)?;
        // A concurrent lookup may have cached the inode without its content.
        vfs.reload(&[parent, created.ino])?;
        vfs.invalidate_directory_cids(parent)?;
        Ok(created.ino)
    }

    /// Records the CID that an inode was imported with. A directory also gets the block file of
    /// its own nodes, which must be durable in the store.
    pub(crate) fn set_origin(
        &self,
        ino: Ino,
        origin: &Origin,
        blocks: Option<GraftContent>,
    ) -> Result<(), VfsError> {
        let vfs = &self.vfs;
        if let Some(blocks) = blocks {
            let blocks = GraftContent { profile: DIRECTORY_PROFILE.to_owned(), ..blocks };
            let commit = vfs.content_commit(ino, &vfs.namespace.inode(ino)?, &blocks, vfs.now())?;
            vfs.namespace.set_directory_blocks(ino, Some(&commit))?;
            vfs.replicator.submit(&[blocks.link.cid]);
        }
        vfs.namespace.set_origin(ino, origin)?;
        vfs.reload(&[ino])?;
        let inode = vfs.namespace.inode(ino)?;
        vfs.invalidate_directory_cids(if inode.kind == FileKind::Directory {
            ino
        } else {
            inode.parent
        })
    }

    /// Sets the policy of a new inode, from its text form.
    pub(crate) fn set_policy(&self, ino: Ino, policy: &str) -> Result<(), VfsError> {
        self.vfs.set_policy_text(ino, policy.as_bytes())
    }

    /// Gives content to a file that was grafted without, and then sets its attributes.
    pub(crate) fn fill(
        &self,
        ino: Ino,
        content: &GraftContent,
        times: &SetAttributes,
    ) -> Result<(), VfsError> {
        let vfs = &self.vfs;
        let commit = vfs.content_commit(ino, &vfs.namespace.inode(ino)?, content, vfs.now())?;
        vfs.namespace.commit_contents(&[commit])?;
        vfs.replicator.submit(&[content.link.cid]);
        vfs.namespace.set_attributes(ino, times)?;
        vfs.reload(&[ino])
    }

    /// Copies the owner, mode and extended attributes of `old` to the new inode that will replace
    /// it.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read or updated.
    pub fn dress(&self, new: Ino, old: (Ino, &InodeRecord)) -> Result<(), VfsError> {
        let (vfs, (old, row)) = (&self.vfs, old);
        let now = vfs.clock.now();
        for name in vfs.namespace.list_xattrs(old)? {
            let value = vfs.namespace.get_xattr(old, &name)?;
            vfs.namespace.set_xattr(new, &name, &value, (false, false), now)?;
        }
        let like = SetAttributes {
            mode: Some(row.mode),
            uid: Some(row.uid),
            gid: Some(row.gid),
            ..SetAttributes::default()
        };
        vfs.namespace.set_attributes(new, &like)?;
        vfs.reload(&[new])
    }
}

impl Vfs {
    /// Begins creating `name` in `parent` without a kernel request. Blocks for up to 1.5 s, until
    /// any negative dentry for the name has expired.
    #[expect(
        clippy::disallowed_methods,
        reason = "a lease expires on the kernel's clock, with no notification"
    )]
    pub fn begin_making(self: &Arc<Self>, parent: Ino, name: &Name) -> Making {
        let scope = CreateScope { parent, first_ino: self.namespace.numbers_from() };
        std::thread::sleep(self.external_creates.begin(scope, name.as_bytes()));
        Making { vfs: Arc::clone(self), scope }
    }

    /// Returns the version to take before reading attributes that the kernel may cache.
    pub fn seen(&self) -> u64 {
        self.external_creates.version()
    }

    /// Returns whether the kernel may cache attributes that were read after version `seen`.
    pub fn may_keep(&self, ino: Ino, seen: u64) -> bool {
        self.external_creates.may_cache(ino, seen)
    }

    /// Returns how long the kernel may cache a lookup that failed after version `seen`, if at all.
    pub fn lease_absence(&self, directory: Ino, name: &[u8], seen: u64) -> Option<Duration> {
        // These appear with the first snapshot or restore point.
        if directory == Ino::ROOT && [SNAPSHOTS_FOLDER, RESTORE_POINTS_FOLDER].contains(&name) {
            return None;
        }
        self.external_creates.negative_lease(directory, name, seen)
    }

    fn fill_graft(
        &self,
        created: &Created,
        node: &NewNode,
        xattrs: &[(Vec<u8>, Vec<u8>)],
        content: Option<GraftContent>,
    ) -> Result<(), VfsError> {
        for (key, value) in xattrs {
            self.namespace.set_xattr(created.ino, key, value, (false, false), node.now)?;
        }
        if let Some(content) = content.filter(|content| content.link.size > 0) {
            let commit = self.content_commit(created.ino, &created.inode, &content, node.now)?;
            let root = commit.root;
            self.namespace.commit_contents(&[commit])?;
            self.replicator.submit(root.as_slice());
        }
        Ok(())
    }
}
