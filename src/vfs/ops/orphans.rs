//! The lifetime of inodes without a name: unlinked ones, and those made by `O_TMPFILE`.
//!
//! An orphan is deleted when it has neither an open handle nor a kernel reference. Whichever of the
//! two goes last calls [`Orphans::release_orphan`]. The next mount deletes what a crash left. In a
//! cluster, an orphan that another node has open is kept: the metadata lists it, so that it is not
//! deleted and that node can reopen it on the next leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::{
    ClientRows, Entries, InodeEditor, InodeRecord, MetadataError, Removed, Tree,
};
use cairnfs_store::{LocalStore, space_reserve};

use super::attr::Attributes;
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::inodes::Inodes;
use crate::cache::inodes::InodeCache;
use crate::cache::references::References;
use crate::cut::capture::Captures;
use crate::error::{Result, VfsError};
use crate::node::NodeTable;
use crate::shared::Shared;

/// The limit on the attempts of a lookup whose name is replaced while it runs.
const LOOKUP_ATTEMPTS: usize = 64;

/// An inode to which a kernel reference has been taken.
pub(crate) struct ReferencedInode {
    pub ino: Ino,
    pub record: InodeRecord,
}

component! {
    /// Counts the kernel's references, and deletes the inodes that nothing refers to.
    pub(crate) struct Orphans(shared: &Shared, base: &Base, attributes: &Arc<Attributes>) {
        references: References = References::default(),
        clients: Arc<ClientRows> = Arc::clone(&shared.namespace.clients),
        entries: Arc<Entries> = Arc::clone(&shared.namespace.entries),
        inode_editor: Arc<InodeEditor> = Arc::clone(&shared.namespace.inodes),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        captures: Arc<Captures> = Arc::clone(&shared.captures),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        attributes: Arc<Attributes> = Arc::clone(attributes),
    }
}

impl Orphans {
    /// Finds a name and takes a kernel reference to its inode.
    pub fn lookup_referenced(&self, parent: Ino, name: &Name) -> Result<ReferencedInode> {
        for _ in 0..LOOKUP_ATTEMPTS {
            let ino = self.tree.lookup(parent, name)?.ino;
            // If the inode has lost its name since the lookup, the name may belong to another one
            // now.
            if let Some(record) = self.reference(ino)? {
                return Ok(ReferencedInode { ino, record });
            }
        }
        Err(MetadataError::NotFound.into())
    }

    /// Takes a kernel reference to an inode and returns its attributes, unless it has no name.
    pub fn reference(&self, ino: Ino) -> Result<Option<InodeRecord>> {
        // Take the reference before reading the record. A concurrent removal then either sees the
        // reference, or is seen here.
        self.references.add(ino);
        let result = match self.attributes.get(ino) {
            Ok(record) if record.nlink > 0 => return Ok(Some(record)),
            Ok(_) | Err(VfsError::Metadata(MetadataError::NotFound)) => Ok(None),
            Err(error) => Err(error),
        };
        self.forget(ino, 1);
        result
    }

    /// Takes a kernel reference to an inode that the current request has created or linked.
    pub fn add_reference(&self, ino: Ino) {
        self.references.add(ino);
    }

    /// Drops kernel references (FORGET).
    pub fn forget(&self, ino: Ino, references: u64) {
        if self.references.remove(ino, references) {
            self.release_orphan_or_log(ino);
        }
    }

    /// Drops all kernel references; an unmount sends no FORGET.
    pub fn forget_all(&self) {
        for ino in self.references.clear() {
            self.release_orphan_or_log(ino);
        }
    }

    /// Calls [`Self::release_orphan`] and only logs a failure, because FORGET has no reply that
    /// could carry an error.
    pub fn release_orphan_or_log(&self, ino: Ino) {
        if let Err(error) = self.release_orphan(ino) {
            tracing::warn!(%ino, %error, "cannot delete an unlinked inode; the next mount retries");
        }
    }

    /// Reloads an inode that has lost a name, and releases it if that was its last one.
    pub fn after_unlink(&self, removed: Removed) -> Result<()> {
        self.inodes.reload(&[removed.ino])?;
        if removed.inode.nlink > 0 {
            return Ok(());
        }
        self.release_orphan(removed.ino)
    }

    /// Frees the disk space that is held in reserve, if the disk is full. Call it before a removal.
    /// The removal itself may succeed without that space, but the garbage collection that reclaims
    /// its blocks would not.
    pub fn release_reserve_if_full(&self) {
        space_reserve(self.store.root()).release_if_full();
    }

    /// Deletes an inode if it has no name, no open handle and no kernel reference.
    pub fn release_orphan(&self, ino: Ino) -> Result<()> {
        let node = self.nodes.get(ino);
        if node.as_ref().is_some_and(|node| node.opens.load(Ordering::Acquire) > 0) {
            return Ok(());
        }
        if self.references.retain_orphan(ino) {
            // The inode stays until the kernel's FORGET, which may come much later. A program
            // expects the space back when `unlink` returns, so the quotas stop counting it now.
            return Ok(self.entries.release_orphan_charge(ino)?);
        }
        if self.clients.is_kept(ino)? {
            return Ok(());
        }

        if let Some(node) = &node {
            let mut state = node.state.write();
            if state.record().nlink > 0 {
                // An `O_TMPFILE` file that was linked after it had been retained.
                return Ok(());
            }

            // A snapshot or restore point in progress may still need the uncommitted data.
            self.captures.before_change(ino, &mut state);
            if let Some(staging) = state.take_staging() {
                self.budget.account_dirty_bytes(&mut state);
                staging.discard()?;
            }
            state.mark_clean(None);
            node.pending.clear();
        }

        self.release_reserve_if_full();
        self.inode_editor.reap(ino)?;
        self.inode_cache.invalidate(ino);
        if node.is_some() {
            failpoint::reach("vfs.orphan.reaped");
            self.nodes.remove(ino);
        }
        Ok(())
    }

    /// Forgets the other nodes of a cluster, and deletes the orphans that were kept for them. A
    /// writer that does not serve their mounts calls this first, because they cannot resume after
    /// its changes.
    pub fn forget_clients(&self) -> Result<()> {
        let kept = self.clients.kept_files()?;
        self.clients.clear()?;
        kept.into_iter().try_for_each(|ino| self.release_orphan(ino))
    }

    /// Returns whether a kernel has ever taken a reference to any inode.
    pub fn has_ever_had_references(&self) -> bool {
        self.references.in_use()
    }

    /// Takes over the kernel's references from the filesystem that this one replaces.
    pub fn take_references(&self, old: &Self) {
        self.references.take_from(&old.references);
    }
}
