//! Takes cuts of the tree. Snapshots, restore points and directory CIDs all start from a cut.
//!
//! Writers are not stopped. Instead, a *capture* freezes each dirty file's data before its first
//! change after the moment of the cut. The cut then seals the file, which gives that version a root
//! CID. The live file stays dirty, and is committed later as usual.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_base::content::{Changed, Link};
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino, SegmentId};
use cairnfs_metadata::{Catalog, ContentCommit, Database, InodeRecord, TreeView, Views};
use cairnfs_store::{LocalStore, StagedLeaves};

use super::capture::{Capture, CapturedFile, Captures, FrozenData};
use super::delta::Deltas;
use super::followed::FollowerCuts;
use super::{Cut, record_below, roots_of};
use crate::base::Base;
use crate::base::ignoring::Ignoring;
use crate::base::inodes::Inodes;
use crate::base::policies::Policies;
use crate::error::{Result, VfsError};
use crate::node::NodeTable;
use crate::options::VfsOptions;
use crate::read::content::ContentReader;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::awaited::AwaitedChains;
use crate::write::commit::{ClosedFiles, Committer};
use crate::write::content_builder::{ContentBuilder, Rebuild};
use crate::write::leaf_hashes::LeafHash;
use crate::write::stranded::StrandedFiles;

/// Minimum number of leaves (blocks of file data) that are worth a thread.
const LEAVES_PER_THREAD: usize = 4;

/// The difference between the sealed data of a file and its committed content.
pub(super) struct SealedEdit {
    /// The file's record, which names the committed content.
    pub base: InodeRecord,
    /// The size of the committed content.
    pub base_size: u64,
    pub changes: Changed,
}

/// The content that a file had at a cut.
pub(super) struct SealedFile {
    pub commit: ContentCommit,
    /// The difference from the committed content, or `None` if the file's own commit has made the
    /// content.
    pub edit: Option<SealedEdit>,
}

component! {
    /// Takes cuts of the tree. Several may be in progress.
    pub(crate) struct Cuts(shared: &Shared, base: &Base, write: &WritePath, deltas: &Arc<Deltas>) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        views: Arc<Views> = Arc::clone(&shared.namespace.views),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        captures: Arc<Captures> = Arc::clone(&shared.captures),
        stranded: Arc<StrandedFiles> = Arc::clone(&shared.stranded),
        awaited: Arc<AwaitedChains> = Arc::clone(&shared.awaited),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        ignoring: Arc<Ignoring> = Arc::clone(&base.ignoring),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        builder: Arc<ContentBuilder> = Arc::clone(&write.builder),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        deltas: Arc<Deltas> = Arc::clone(deltas),
        /// Takes the cuts on a mount that shows the changes of another machine. `None` on a writer.
        follower: Option<Arc<FollowerCuts>> =
            base.following.is_following().then(|| FollowerCuts::new(shared, base, write)),
    }
}

impl Cuts {
    /// Takes a cut of `top` and everything below it. It has every change that ended before the
    /// call.
    pub fn cut(&self, top: Ino) -> Result<Cut<'_>> {
        self.committer.commit_closed_files(ClosedFiles::All);
        self.cut_now(top)
    }

    /// Like [`Self::cut`], for a snapshot, a backup or an export. It fails if a file at or below
    /// `top` may have newer synced writes on an unreachable backend, since the cut would lack them.
    pub fn cut_to_save(&self, top: Ino) -> Result<Cut<'_>> {
        let awaited_files = self.awaited.files();
        let cut = self.cut(top)?;

        for ino in awaited_files {
            if record_below(&cut.view, ino, top)?.is_some() {
                self.awaited.refuse(ino).map_err(|error| self.unreadable_file(ino, &error))?;
            }
        }
        Ok(cut)
    }

    /// Like [`Self::cut_to_save`], for a snapshot or a backup, which has no ignored files.
    pub fn cut_protected(&self, top: Ino) -> Result<Cut<'_>> {
        self.ignoring.settle()?;
        let Cut { view, time, sealed: all_sealed, hold } = self.cut_to_save(top)?;
        if view.inode(top)?.is_ignored {
            return Err(VfsError::Ignored);
        }

        let mut sealed = Vec::new();
        for commit in all_sealed {
            if !view.inode(commit.ino)?.is_ignored {
                sealed.push(commit);
            }
        }
        Ok(Cut { view: self.views.protected_part(view), time, sealed, hold })
    }

    /// Like [`Self::cut`], after the caller has called [`Committer::commit_closed_files`].
    pub fn cut_now(&self, top: Ino) -> Result<Cut<'_>> {
        if let Some(follower) = &self.follower
            && !top.is_in_restore_points()
        {
            return follower.cut(top);
        }

        // While any file awaits repair after a crash, a cut would lack that file's synced data.
        let any_file = None;
        self.stranded.refuse_held(any_file)?;

        // The hold keeps garbage collection from deleting the content that the view refers to.
        let hold = self.store.hold();
        let capture = Capture::new(&self.captures);
        // The callback runs at the moment of the cut, while no metadata can be committed. It
        // replaces this initial value with the time of that moment.
        let mut time = self.clock.now();
        let view = self.views.at_cut(|| {
            capture.begin(self.db.numbers_from());
            time = self.clock.now();
        })?;

        let mut sealed = self.seal_below(&view, top, capture)?;
        if top.is_in_restore_points() {
            // A restore point stores some files only as deltas, so their blocks must be recreated.
            let never_cancelled = || false;
            sealed.extend(self.deltas.rebuild_below(&view, top, &never_cancelled)?);
        }
        Ok(Cut { view: view.with_contents(&sealed)?, time, sealed, hold })
    }

    /// Ends the capture, and seals the dirty files that are at or below `top`.
    fn seal_below(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        capture: Capture,
    ) -> Result<Vec<ContentCommit>> {
        let mut commits = Vec::new();
        for (ino, captured) in self.end_capture(capture) {
            let Some(record) = record_below(view, ino, top)? else { continue };
            let sealed = self
                .seal(view, ino, &record, captured)
                .map_err(|error| self.unreadable_file(ino, &error))?;
            commits.push(sealed.commit);
        }
        Ok(commits)
    }

    /// Returns the content that a file had at a cut. `record` must come from `view`. The blocks are
    /// readable, and become durable with [`Self::sync_sealed`].
    pub(super) fn seal(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        record: &InodeRecord,
        file: CapturedFile,
    ) -> Result<SealedFile> {
        // The policy comes from the view, since the live file may have been moved or deleted.
        let policy_numbers = self.policies.policy_numbers_in(view, ino, record)?;
        match file {
            CapturedFile::Committed(commit) => Ok(SealedFile {
                commit: self.builder.with_policy(*commit, policy_numbers),
                edit: None,
            }),
            CapturedFile::Frozen(data) => self.seal_frozen(ino, policy_numbers, *data),
        }
    }

    /// Makes the blocks that [`Self::seal`] has stored durable.
    pub fn sync_sealed(&self, sealed: &[ContentCommit]) -> Result<()> {
        if sealed.is_empty() {
            return Ok(());
        }
        Ok(self.store.sync_appended()?)
    }

    /// Stores the leaves and nodes of a file that was dirty at the cut.
    fn seal_frozen(
        &self,
        ino: Ino,
        policy_numbers: Vec<u32>,
        data: FrozenData,
    ) -> Result<SealedFile> {
        let changes = self.store_frozen_leaves(&data)?;

        let FrozenData { record, staging, .. } = data;
        let staging_id = staging.id();
        let original_size = staging.original_size();
        let size = staging.len();
        let mut hashes = Vec::with_capacity(changes.leaves.len());
        for (&index, &link) in &changes.leaves {
            let generation = staging.generation(index);
            hashes.push((index, LeafHash { generation, link, checksums: None }));
        }

        // This fails if the bytes that were hashed may differ from those that were written.
        staging.confirm()?;
        self.share_hashes(ino, staging_id, hashes);

        let rebuild = Rebuild { ino, record: &record, original_size, size, changes: &changes };
        let commit = self.builder.store_nodes(&rebuild, policy_numbers)?;
        let edit = SealedEdit { base: record, base_size: original_size, changes };
        Ok(SealedFile { commit, edit: Some(edit) })
    }

    /// Gives the hashes to the live file, so that its own commit need not hash these leaves again.
    /// This is only an optimization, and is skipped if the file is locked or has a new staging.
    fn share_hashes(&self, ino: Ino, staging: SegmentId, hashes: Vec<(u64, LeafHash)>) {
        if self.options.profile.raw_leaves
            && let Some(node) = self.nodes.get(ino)
            && let Some(mut state) = node.state.try_write()
            && state.staging().is_some_and(|live| live.id() == staging)
        {
            let live_hashes = state.hashes_mut().for_staging(staging);
            // A leaf's generation rises when it is written. Keep the hash of the newer data.
            for (index, hash) in hashes {
                if live_hashes.get(&index).is_none_or(|newest| newest.generation < hash.generation)
                {
                    live_hashes.insert(index, hash);
                }
            }
        }
    }

    /// Hashes and stores the changed leaves, in parallel when there are many.
    fn store_frozen_leaves(&self, data: &FrozenData) -> Result<Changed> {
        // An imported file may be split into blocks differently from the volume's own files.
        let has_other_profile = !data.record.profile.is_empty();
        let StagedLeaves { data: dirty, zeros } =
            data.staging.leaves_to_commit(has_other_profile)?;

        let threads = self.options.hash_threads.min(dirty.len() / LEAVES_PER_THREAD).max(1);
        let parts: Vec<&[u64]> = dirty.chunks(dirty.len().div_ceil(threads).max(1)).collect();
        let store = |part: &&[u64]| -> Result<Vec<(u64, Link)>> {
            part.iter().map(|index| Ok((*index, self.store_frozen_leaf(data, *index)?))).collect()
        };
        let stored = match parts.as_slice() {
            [only] => vec![store(only)],
            parts => cairnfs_base::runtime::in_parallel(parts, store),
        };

        let mut changes = Changed { leaves: BTreeMap::new(), zeros };
        for part in stored {
            changes.leaves.extend(part?);
        }
        Ok(changes)
    }

    /// Hashes and stores one leaf, unless its hash is known and the store has its block.
    fn store_frozen_leaf(&self, data: &FrozenData, index: u64) -> Result<Link> {
        if let Some(link) = data.hashed_leaves.get(&index)
            && self.store.contains(&link.cid)?
        {
            return Ok(*link);
        }
        let base = self.reader.base_of(&data.record, data.staging.original_size());
        self.builder.store_leaf(data.staging.read_leaf(index, &base)?)
    }

    /// Freezes the files that have not changed since the cut, and returns all that were dirty.
    pub(super) fn end_capture(&self, capture: Capture) -> Vec<(Ino, CapturedFile)> {
        for node in self.nodes.all() {
            // The lock also waits for a change that began before the cut.
            self.captures.before_change(node.ino, &mut node.state.write());
            // Drop the node from memory if the file is closed and clean.
            self.nodes.retire(&node);
        }
        capture.into_files()
    }

    /// Adds the path of a file to the error that has kept it from being sealed.
    fn unreadable_file(&self, ino: Ino, error: &VfsError) -> VfsError {
        let text = format!("cannot read {}: {error}", self.inodes.event_subject(ino));
        VfsError::Latched(error.errno(), text)
    }

    /// Makes the content that a cut has sealed durable and adds it to the catalog, so that files
    /// can refer to it. Returns the root CIDs that the caller must submit for replication.
    pub fn keep_sealed(&self, cut: &Cut<'_>) -> Result<Vec<Cid>> {
        self.sync_sealed(&cut.sealed)?;
        self.catalog.record_unreferenced(&cut.sealed)?;
        Ok(roots_of(&cut.sealed))
    }
}
