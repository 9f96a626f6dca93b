//! What is made behind the kernel's back: until it is whole, the kernel is told to
//! keep none of its attributes. To invalidate them afterwards is not enough: an inode
//! whose first look-up is on its way is not known yet (`fuse_reverse_inval_inode`
//! finds none), and comes to be with the attributes from before.

use std::sync::Arc;
use std::time::Duration;

use crate::content::Link;
use crate::metadata::{Created, InodeRecord, NewNode, SNAPSHOTS_FOLDER, SetAttributes};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::cache::external_creates::CreateScope;
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// A content that an import has put into the store.
#[derive(Debug, Clone)]
pub struct GraftContent {
    /// Root, size, tsize.
    pub link: Link,
    /// Blocks in the DAG.
    pub blocks: u64,
    /// Profile name (empty: the volume's).
    pub profile: String,
}

/// What an import makes has a name that begins so until it is whole. No kernel
/// keeps such a name: it goes behind its back.
pub const HIDDEN: &str = ".cairn-import-";

/// Something is made behind the kernel's back until this is dropped.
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
    /// Makes a node with xattrs and content. The content's blocks are in the store
    /// and durable.
    ///
    /// # Errors
    /// `Exists`; of the metadata.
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
        // Who looked while it was made saw it without its content.
        vfs.reload(&[parent, created.ino])?;
        vfs.invalidate_directory_cids(parent)?;
        Ok(created.ino)
    }

    /// Gives what was just made the owner, mode and xattrs of what it is to replace.
    ///
    /// # Errors
    /// Of the metadata.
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
    /// Begins to make `name` in a directory behind the kernel's back. Blocks, for 1.5 s at most,
    /// while the kernel may say that there is no such name.
    #[expect(
        clippy::disallowed_methods,
        reason = "a lease ends by the kernel's clock, without a word"
    )]
    pub fn begin_making(self: &Arc<Self>, parent: Ino, name: &Name) -> Making {
        let scope = CreateScope { parent, first_ino: self.namespace.numbers_from() };
        std::thread::sleep(self.external_creates.begin(scope, name.as_bytes()));
        Making { vfs: Arc::clone(self), scope }
    }

    /// To be taken before attributes are read that the kernel may keep.
    pub fn seen(&self) -> u64 {
        self.external_creates.version()
    }

    /// Whether the kernel may keep attributes that were read after `seen`.
    pub fn may_keep(&self, ino: Ino, seen: u64) -> bool {
        self.external_creates.may_cache(ino, seen)
    }

    /// For how long the kernel may keep that a name was not found after `seen`, if at all.
    pub fn lease_absence(&self, directory: Ino, name: &[u8], seen: u64) -> Option<Duration> {
        // It comes with the first snapshot.
        if directory == Ino::ROOT && name == SNAPSHOTS_FOLDER {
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
