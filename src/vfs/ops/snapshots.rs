//! Creates snapshots and removes them.
//!
//! A snapshot is a read-only copy of a directory tree, which shares its files' content. It is made
//! from a cut.

use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, Name, Timestamp, printable_path};
use cairnfs_metadata::{
    Database, MetadataError, PolicyRows, Sequences, SnapshotNote, SnapshotTrees, Tree, TreeCounts,
};
use cairnfs_replication::Replicator;
use rustix::io::Errno;

use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::policies::Policies;
use crate::cache::directory_cids::DirectoryCidCache;
use crate::cache::inodes::InodeCache;
use crate::cache::kernel::KernelCaches;
use crate::cut::Cut;
use crate::cut::seal::Cuts;
use crate::error::VfsError;
use crate::handle::HandleTable;
use crate::shared::Shared;

/// A progress callback. Returning an error cancels the operation.
pub type Progress<'p> = &'p mut dyn FnMut(&TreeCounts) -> Result<(), MetadataError>;

component! {
    /// Makes cuts permanent as snapshots.
    pub(crate) struct Snapshots(shared: &Shared, base: &Base, cuts: &Arc<Cuts>) {
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        snapshot_trees: Arc<SnapshotTrees> = Arc::clone(&shared.namespace.snapshots),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        handles: Arc<HandleTable> = Arc::clone(&shared.handles),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
        directory_cids: Arc<DirectoryCidCache> = Arc::clone(&shared.directory_cids),
        kernel: Arc<KernelCaches> = Arc::clone(&base.kernel),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        policy_rows: Arc<PolicyRows> = Arc::clone(&shared.namespace.policies),
        sequences: Arc<Sequences> = Arc::clone(&shared.namespace.sequences),
        cuts: Arc<Cuts> = Arc::clone(cuts),
    }
}

impl Snapshots {
    /// Takes a snapshot of a directory at one moment, which is after everything written before the
    /// call. Returns once the snapshot is durable locally.
    pub fn create_snapshot(
        &self,
        name: &Name,
        top: Ino,
        progress: Progress<'_>,
    ) -> Result<SnapshotNote, VfsError> {
        self.access.refuse_read_only(&[top])?;
        let sequence = self.sequences.issue(self.clock.now())?;
        let cut = self.cuts.cut_protected(top)?;
        let path = self.tree.path_of(top)?.ok_or(MetadataError::NotFound)?;
        let note = self.save(&cut, name, top, &printable_path(&path), progress)?;

        let copy = self.tree.lookup(Ino::SNAPSHOTS, name)?.ino;
        self.sequences.set_of_snapshot(copy, sequence)?;
        self.db.persist()?;
        Ok(note)
    }

    /// Takes a snapshot of `top`, which is a copy of the directory `path` at the time `created`.
    pub fn import_snapshot(
        &self,
        name: &Name,
        top: Ino,
        path: &str,
        created: Timestamp,
    ) -> Result<(), VfsError> {
        self.access.refuse_read_only(&[top])?;
        let mut cut = self.cuts.cut_protected(top)?;
        cut.time = created;
        self.save(&cut, name, top, path, &mut |_| Ok(()))?;
        Ok(self.db.persist()?)
    }

    /// Stores the directory `top` of a cut as a snapshot. `path` is only for display.
    fn save(
        &self,
        cut: &Cut<'_>,
        name: &Name,
        top: Ino,
        path: &str,
        progress: Progress<'_>,
    ) -> Result<SnapshotNote, VfsError> {
        // The snapshot lacks the directories above `top`, but a restore from it needs their rules.
        let rules = self.policies.rules_at(top)?.into_iter().filter(|(ino, _)| *ino != top);
        let inherited: Vec<String> = rules.map(|(_, rule)| rule).collect();

        // Make the uncommitted data in the cut durable, so that the snapshot can refer to it.
        let new_contents = self.cuts.keep_sealed(cut)?;

        let created =
            self.snapshot_trees.create_snapshot_of(&cut.view, name, top, path, cut.time, progress);
        self.replicator.submit(&new_contents);
        self.invalidate_snapshots_directory();

        let created = created?;
        if !inherited.is_empty() {
            let copy = self.tree.lookup(Ino::SNAPSHOTS, name)?.ino;
            self.policy_rows.set_inherited_rules(copy, &inherited)?;
        }
        Ok(created)
    }

    /// Removes a snapshot. Fails with `EBUSY` while one of its files is open.
    pub fn remove_snapshot(&self, name: &Name) -> Result<(), VfsError> {
        self.access.refuse_read_only(&[])?;
        let top = self.tree.lookup(Ino::SNAPSHOTS, name)?.ino;
        let in_snapshot = |ino: &Ino| ino.is_same_snapshot(top);
        if self.handles.is_any_open(in_snapshot) {
            return Err(Errno::BUSY.into());
        }

        let removed = self.snapshot_trees.remove_snapshot(name, self.clock.now());
        self.inode_cache.remove_matching(in_snapshot);
        self.directory_cids.remove_matching(in_snapshot);
        self.invalidate_snapshots_directory();
        removed?;
        Ok(self.db.persist()?)
    }

    /// Drops all that is cached about the directory that lists the snapshots.
    fn invalidate_snapshots_directory(&self) {
        self.inode_cache.invalidate(Ino::SNAPSHOTS);
        self.directory_cids.remove(Ino::SNAPSHOTS);
        self.kernel.invalidate_listing(Ino::SNAPSHOTS);
    }
}
