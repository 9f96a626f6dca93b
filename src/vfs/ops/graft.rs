//! Creates files without a kernel request, as imports and restores do. To *graft* is to add such an
//! inode to the tree, with content whose blocks are in the store already.
//!
//! Until a new inode is complete, replies forbid the kernel to cache its attributes. Invalidating
//! them afterwards is not enough: while its first lookup is in flight, the kernel does not know the
//! inode yet (`fuse_reverse_inval_inode` finds nothing), and then instantiates it with the stale
//! attributes.

use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp, acl};
use cairnfs_metadata::{
    Catalog, ContentCommit, Created, DIRECTORY_PROFILE, Database, Entries, IgnoreRows, InodeEditor,
    InodeRecord, NewNode, Origin, Restoration, SetAttributes, SnapshotTrees, Tree, TreeCounts,
    TreeView, XattrEditor, XattrFlags,
};
use cairnfs_replication::Replicator;

use super::snapshots::Progress;
use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::inodes::Inodes;
use crate::base::policies::Policies;
use crate::cache::external_creates::CreateScope;
use crate::cache::kernel::KernelCaches;
use crate::error::Result;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::content_builder::{ContentBuilder, GraftContent};

const OWNER_BITS: u32 = 0o700;
const GROUP_AND_OTHERS: u32 = 0o077;

/// A guard for a creation that bypasses the kernel. Dropping it ends the creation.
pub struct Making {
    grafts: Arc<Grafts>,
    scope: CreateScope,
}

impl Drop for Making {
    fn drop(&mut self) {
        self.grafts.kernel.end_create(self.scope);
        self.grafts.kernel.invalidate_listing(self.scope.parent);
    }
}

impl Making {
    /// Creates an inode with extended attributes and content. The content's blocks must already be
    /// durable in the store. `times` is applied last, and may also set the mode and owner.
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
    ) -> Result<Ino> {
        let grafts = &self.grafts;
        grafts.access.refuse_read_only(&[parent])?;

        // Until it has its ACL and its group, the mode would let in the wrong users. Setting
        // the ACL restores the rest of the mode.
        let has_acl = xattrs.iter().any(|(key, _)| key == acl::ACCESS);
        let mode =
            if has_acl || times.mode.is_some() { node.mode & !GROUP_AND_OTHERS } else { node.mode };
        let created = grafts.entries.create(parent, name, &NewNode { mode, ..node.clone() })?;
        let initialized = grafts.initialize_inode(&created, node, times.gid, xattrs, content);
        // Remove the incomplete inode again.
        if let Err(error) = initialized {
            let removed = match node.kind {
                FileKind::Directory => grafts.entries.rmdir(parent, name, node.now)?,
                _ => grafts.entries.unlink(parent, name, node.now)?,
            };
            grafts.inode_editor.reap(removed.ino)?;
            grafts.inodes.reload(&[parent, created.ino])?;
            return Err(error);
        }

        grafts.inode_editor.set_attributes(created.ino, times)?;
        // A concurrent lookup may have cached the inode without its content.
        grafts.inodes.reload(&[parent, created.ino])?;
        grafts.inodes.invalidate_directory_cids(parent)?;
        Ok(created.ino)
    }

    /// Records the CID that an inode was imported with. For a directory, `blocks` is a file that
    /// holds its original DAG nodes, which must be durable in the store.
    pub fn set_origin(
        &self,
        ino: Ino,
        origin: &Origin,
        blocks: Option<GraftContent>,
    ) -> Result<()> {
        let grafts = &self.grafts;
        if let Some(blocks) = blocks {
            let blocks = GraftContent { profile: DIRECTORY_PROFILE.to_owned(), ..blocks };
            let commit = grafts.content_commit(ino, &blocks)?;
            grafts.catalog.set_directory_blocks(ino, Some(&commit))?;
            grafts.replicator.submit(&[blocks.link.cid]);
        }

        grafts.xattr_editor.set_origin(ino, origin)?;
        grafts.inodes.reload(&[ino])?;
        let inode = grafts.tree.inode(ino)?;
        let directory = if inode.kind == FileKind::Directory { ino } else { inode.parent };
        grafts.inodes.invalidate_directory_cids(directory)
    }

    /// Sets the policy of a new inode, from its text form.
    pub fn set_policy(&self, ino: Ino, policy: &str) -> Result<()> {
        self.grafts.policies.import_rule(ino, policy.trim())
    }

    /// Gives content to a file that was grafted without any, and then sets its attributes.
    pub fn fill(&self, ino: Ino, content: &GraftContent, times: &SetAttributes) -> Result<()> {
        let grafts = &self.grafts;
        let commit = grafts.content_commit(ino, content)?;
        grafts.catalog.commit_contents(&[commit])?;
        grafts.replicator.submit(&[content.link.cid]);
        grafts.inode_editor.set_attributes(ino, times)?;
        grafts.inodes.reload(&[ino])
    }

    /// Copies the owner, mode and extended attributes of `old` to the new inode that will replace
    /// it. Setuid, setgid and file capabilities are left out, just as a write by an ordinary user
    /// would clear them.
    ///
    /// # Errors
    /// Fails if the metadata cannot be read or updated.
    pub fn dress(&self, new: Ino, old: (Ino, &InodeRecord)) -> Result<()> {
        let grafts = &self.grafts;
        let (old, old_record) = old;
        let now = grafts.clock.now();
        let with_mode = |mode| SetAttributes {
            mode: Some(mode),
            uid: Some(old_record.uid),
            gid: Some(old_record.gid),
            ..SetAttributes::default()
        };

        // Only the owner has access until the ACL has been copied.
        grafts.inode_editor.set_attributes(new, &with_mode(old_record.mode & OWNER_BITS))?;
        grafts.copy_xattrs(old, new, now)?;
        let unprivileged_mode = old_record.mode & !acl::SETUID_AND_SETGID;
        grafts.inode_editor.set_attributes(new, &with_mode(unprivileged_mode))?;
        grafts.inodes.reload(&[new])
    }
}

component! {
    /// Starts creations that bypass the kernel.
    pub(crate) struct Grafts(shared: &Shared, base: &Base, write: &WritePath) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        entries: Arc<Entries> = Arc::clone(&shared.namespace.entries),
        ignore_rows: Arc<IgnoreRows> = Arc::clone(&shared.namespace.ignored),
        inode_editor: Arc<InodeEditor> = Arc::clone(&shared.namespace.inodes),
        snapshot_trees: Arc<SnapshotTrees> = Arc::clone(&shared.namespace.snapshots),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        xattr_editor: Arc<XattrEditor> = Arc::clone(&shared.namespace.xattrs),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        builder: Arc<ContentBuilder> = Arc::clone(&write.builder),
    }
}

impl Grafts {
    /// Begins creating `name` in `parent` without a kernel request. Blocks for up to 1.5 s, until
    /// any negative dentry for the name has expired.
    #[expect(
        clippy::disallowed_methods,
        reason = "a lease expires on the kernel's clock, with no notification"
    )]
    pub fn begin_making(self: &Arc<Self>, parent: Ino, name: &Name) -> Making {
        let scope = CreateScope { parent, first_ino: self.db.numbers_from() };
        std::thread::sleep(self.kernel.begin_create(scope, name.as_bytes()));
        Making { grafts: Arc::clone(self), scope }
    }

    /// Builds the commit that gives `content` to an existing inode, with the current time.
    fn content_commit(&self, ino: Ino, content: &GraftContent) -> Result<ContentCommit> {
        let record = self.tree.inode(ino)?;
        self.builder.content_commit(ino, &record, content, self.clock.now())
    }

    /// Copies the extended attributes of `source` to `target`, except for file capabilities.
    fn copy_xattrs(&self, source: Ino, target: Ino, now: Timestamp) -> Result<()> {
        let mut names = self.tree.list_xattrs(source)?;
        // The target may have inherited an ACL that the source lacks.
        if !names.iter().any(|name| name == acl::ACCESS)
            && self.tree.list_xattrs(target)?.iter().any(|name| name == acl::ACCESS)
        {
            self.xattr_editor.remove_xattr(target, acl::ACCESS, now)?;
        }

        names.retain(|name| name != acl::CAPABILITIES.as_bytes());
        for name in names {
            let value = self.tree.get_xattr(source, &name)?;
            self.xattr_editor.set_xattr(
                target,
                &name,
                &value,
                XattrFlags::CREATE_OR_REPLACE,
                now,
            )?;
        }
        Ok(())
    }

    /// Gives a new inode its group, extended attributes and content.
    fn initialize_inode(
        &self,
        created: &Created,
        node: &NewNode,
        group: Option<u32>,
        xattrs: &[(Vec<u8>, Vec<u8>)],
        content: Option<GraftContent>,
    ) -> Result<()> {
        // The inode may have inherited another group from a setgid directory.
        if group.is_some_and(|gid| gid != created.inode.gid) {
            let group = SetAttributes { gid: group, ..SetAttributes::default() };
            self.inode_editor.set_attributes(created.ino, &group)?;
        }

        for (key, value) in xattrs {
            self.xattr_editor.set_xattr(
                created.ino,
                key,
                value,
                XattrFlags::CREATE_OR_REPLACE,
                node.now,
            )?;
        }

        if let Some(content) = content.filter(|content| content.link.size > 0) {
            let commit =
                self.builder.content_commit(created.ino, &created.inode, &content, node.now)?;
            let root = commit.root;
            self.catalog.commit_contents(&[commit])?;
            self.replicator.submit(root.as_slice());
        }
        Ok(())
    }
}

impl Making {
    /// Copies the tree at `top` from `view` into the live tree. Names and attributes are copied;
    /// content is shared by reference and follows the destination's policies.
    ///
    /// # Errors
    /// `Exists` if the name is taken. A quota or metadata error may leave a partial copy.
    pub fn copy_from(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        parent: Ino,
        name: &Name,
        restoration: &mut Restoration,
        progress: Progress<'_>,
    ) -> Result<TreeCounts> {
        let grafts = &self.grafts;
        grafts.access.refuse_read_only(&[parent])?;
        let now = grafts.clock.now();
        let copied =
            grafts.snapshot_trees.copy_from(view, top, parent, name, restoration, now, progress);
        // A copy that has failed may have changed the directory too.
        grafts.inodes.reload(&[parent])?;
        grafts.inodes.invalidate_directory_cids(parent)?;
        let (ino, counts) = copied?;
        grafts.ignore_rows.request_walk(ino)?;
        grafts.policies.follow_policies(std::iter::once(ino));
        Ok(counts)
    }
}
