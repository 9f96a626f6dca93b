//! Rebuilds the blocks of a version from its base and its deltas.
//!
//! The changed leaves of such a version were never uploaded. What is stored is its base, and a
//! chain of deltas with the bytes that changed from one point to the next. The leaves are recreated
//! in the local store by applying each delta's edits, oldest first.

use std::collections::BTreeMap;
use std::io;

use cairnfs_base::content::{Changed, Link};
use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::{
    Availability, ContentCommit, ContentRecord, InodeRecord, Sources, TreeView, VersionDelta,
};
use cairnfs_store::{BaseReader, RetainedBlocks};
use rustix::io::Errno;

use super::format::{Index, LeafEdit, TRAILER_LEN, damaged};
use super::{Deltas, base_leaf};
use crate::cut::record_below;
use crate::error::{Result, VfsError};
use crate::write::content_builder::{BuiltContent, NewContent, Rebuild};

/// Returns true once the caller of a rebuild no longer waits.
type IsCancelled<'c> = &'c dyn Fn() -> bool;

fn content_error(error: io::Error) -> VfsError {
    VfsError::Content(error.into())
}

/// An edit of a leaf, and where its bytes are.
struct StoredEdit {
    edit: LeafEdit,
    /// The position in the chain of the delta that has the edit.
    delta: usize,
    /// The offset of the edit's bytes in that delta.
    offset: u64,
}

/// The combined effect of all deltas of a chain.
struct ChainChanges {
    /// The difference between the version and its base.
    changes: Changed,
    /// The edits of each changed leaf, oldest first, by the leaf's index.
    edits: BTreeMap<u64, Vec<StoredEdit>>,
}

/// A version whose blocks are in the local store again.
struct RebuiltVersion {
    commit: ContentCommit,
    /// Keeps the rebuilt blocks in the store until it is dropped.
    retained: RetainedBlocks,
}

/// A file that is shown below `.restore-points`, and has content.
struct RestorePointFile {
    root: Cid,
    record: InodeRecord,
}

/// The deltas of one version, oldest first.
struct Chain<'c> {
    /// Gives access to the store and to the content that the deltas are read from.
    deltas: &'c Deltas,
    /// The record of each delta, which names the content that has its bytes.
    records: &'c [VersionDelta],
    is_cancelled: IsCancelled<'c>,
}

impl Chain<'_> {
    /// Reads a range of the delta at position `delta` in the chain.
    fn read(&self, delta: usize, offset: u64, len: u64) -> Result<Vec<u8>> {
        if (self.is_cancelled)() {
            return Err(Errno::INTR.into());
        }

        let VersionDelta { data, data_size, .. } = self.records[delta];
        if offset.saturating_add(len) > data_size {
            return Err(content_error(damaged("is too short")));
        }

        let mut bytes = vec![0; len as usize];
        self.deltas.reader.content_of(Some(data), data_size).read_at(offset, &mut bytes)?;
        Ok(bytes)
    }

    /// Reads the index of a delta, whose length is in the delta's trailer.
    fn read_index(&self, delta: usize) -> Result<Index> {
        let end = self.records[delta].data_size.saturating_sub(TRAILER_LEN as u64);
        let mut trailer = [0; TRAILER_LEN];
        trailer.copy_from_slice(&self.read(delta, end, TRAILER_LEN as u64)?);
        let len = Index::len_in(trailer).map_err(content_error)?;
        let bytes = self.read(delta, end.saturating_sub(len), len)?;
        Index::decode(&bytes, self.deltas.options.profile.chunk_size).map_err(content_error)
    }

    /// Reads the index of every delta, and merges them.
    fn changes(&self) -> Result<ChainChanges> {
        let mut changes = Changed::default();
        let mut edits: BTreeMap<u64, Vec<StoredEdit>> = BTreeMap::new();
        for delta in 0..self.records.len() {
            let index = self.read_index(delta)?;
            // Each index lists all runs of zeros, so only the newest list counts.
            changes.zeros = index.zeros;
            let mut next_offset = 0;
            for edit in index.leaves {
                let size = u64::from(edit.size);
                changes.leaves.insert(edit.index, Link { cid: edit.cid, size, tsize: size });
                let offset = next_offset;
                next_offset += edit.data_len() as u64;
                edits.entry(edit.index).or_default().push(StoredEdit { edit, delta, offset });
            }
        }

        Ok(ChainChanges { changes, edits })
    }

    /// Applies the edits of one leaf to it, reading their bytes from the deltas.
    fn apply_edits(&self, leaf: &mut Vec<u8>, edits: &[StoredEdit]) -> Result<()> {
        for StoredEdit { edit, delta, offset } in edits {
            let data = self.read(*delta, *offset, edit.data_len() as u64)?;
            edit.apply(leaf, &data).map_err(content_error)?;
        }
        Ok(())
    }

    /// Stores the missing blocks of the version `record`.
    fn rebuild(&self, ino: Ino, record: &InodeRecord) -> Result<RebuiltVersion> {
        let deltas = self.deltas;
        let Some(&VersionDelta { base, base_size, .. }) = self.records.first() else {
            return Err(content_error(damaged("is missing")));
        };

        // The deltas name the CID of each leaf, so the root can be verified before any data is
        // read.
        let ChainChanges { changes, edits } = self.changes()?;
        let base_record = InodeRecord { content: base, holes: 0, ..record.clone() };
        let rebuild = Rebuild {
            ino,
            record: &base_record,
            original_size: base_size,
            size: record.size,
            changes: &changes,
        };
        let BuiltContent { commit, nodes } = deltas.builder.changed_nodes(&rebuild, Vec::new())?;
        if commit.root != record.content {
            return Err(content_error(damaged("does not match the file's CID")));
        }

        // Retain the blocks before storing them, so that none is deleted in the meantime.
        let leaves = changes.leaves.values().map(|link| link.cid);
        let retained =
            deltas.store.retain(leaves.chain(nodes.iter().map(|node| node.cid)).collect());
        // Both maps have the same keys, the indexes of the changed leaves.
        for ((index, link), edits) in changes.leaves.iter().zip(edits.values()) {
            if deltas.store.contains(&link.cid)? {
                continue;
            }

            let mut leaf = base_leaf(deltas, base, base_size, *index)?;
            self.apply_edits(&mut leaf, edits)?;
            if deltas.builder.store_leaf(leaf)? != *link {
                return Err(content_error(damaged("does not match a block's CID")));
            }
        }

        deltas.store.append(&nodes)?;
        deltas.store.sync_appended()?;
        let record = ContentRecord { holes: record.holes, ..commit.record };
        Ok(RebuiltVersion { commit: ContentCommit { record, ..commit }, retained })
    }
}

impl Deltas {
    /// Returns the file `ino` if it is in a restore point and has content.
    fn restore_point_file(&self, ino: Ino) -> Result<Option<RestorePointFile>> {
        if !ino.is_in_restore_points() {
            return Ok(None);
        }
        let record = self.inodes.record(ino)?;
        Ok(record.content.map(|root| RestorePointFile { root, record }))
    }

    /// Returns whether opening a file may download its deltas. The open itself reports any error.
    pub fn opens_by_rebuilding(&self, ino: Ino) -> bool {
        let Ok(Some(RestorePointFile { root, .. })) = self.restore_point_file(ino) else {
            return false;
        };
        self.delta_rows.deltas_to_rebuild(&root).is_ok_and(|deltas| deltas.is_some())
    }

    /// Makes a file readable for as long as the result is kept, if it is stored as deltas.
    pub fn rebuild_browsed(
        &self,
        ino: Ino,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Option<RetainedBlocks>> {
        let Some(RestorePointFile { root, record }) = self.restore_point_file(ino)? else {
            return Ok(None);
        };
        let Some(deltas) = self.delta_rows.deltas_to_rebuild(&root)? else { return Ok(None) };
        let chain = Chain { deltas: self, records: &deltas, is_cancelled };
        Ok(Some(chain.rebuild(ino, &record)?.retained))
    }

    /// Rebuilds the files at or below `top` that are stored as deltas. `view` is a restore point,
    /// or `top` is shown in one. The caller must have a `Hold` on the store, which keeps garbage
    /// collection from deleting the rebuilt blocks.
    pub fn rebuild_below(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Vec<ContentCommit>> {
        let chain_of = |root: &Cid| Ok(self.delta_rows.deltas_to_rebuild(root)?);
        self.rebuild_chosen(view, top, &chain_of, is_cancelled)
    }

    /// Rebuilds the files at or below `top` for whose content `chain_of` returns deltas.
    fn rebuild_chosen(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        chain_of: &dyn Fn(&Cid) -> Result<Option<Vec<VersionDelta>>>,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Vec<ContentCommit>> {
        let mut commits = Vec::new();
        for (root, delta) in self.delta_rows.version_deltas()? {
            // Below `.restore-points`, a file has another inode number in each point. If `top` is
            // there, translate the file's number into that of the same point.
            let ino = top.point_slot().map_or(delta.ino, |slot| delta.ino.in_point(slot));
            if view.find_inode(ino)?.is_some_and(|record| record.content == Some(root))
                && let Some(record) = record_below(view, ino, top)?
                && let Some(deltas) = chain_of(&root)?
            {
                let chain = Chain { deltas: self, records: &deltas, is_cancelled };
                let RebuiltVersion { commit, .. } = chain.rebuild(ino, &record)?;
                commits.push(commit);
            }
        }

        Ok(commits)
    }

    /// Like [`Self::rebuild_below`], for the versions that `sources` can supply as deltas.
    pub fn rebuild_readable(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        sources: &dyn Sources,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<Vec<ContentCommit>> {
        let rows = &self.delta_rows;
        // A version is rebuilt only if it cannot be read as blocks, but can as deltas.
        let chain_of = |root: &Cid| {
            let has_blocks = self.catalog.is_stored_in_blocks(root)?
                && rows.block_availability(root, sources)? == Availability::Readable;
            if has_blocks || rows.availability(root, sources)? != Availability::Readable {
                return Ok(None);
            }
            Ok(rows.chain(root)?)
        };
        self.rebuild_chosen(view, top, &chain_of, is_cancelled)
    }

    /// Like [`Self::rebuild_readable`], and records the contents, so that files can refer to them.
    pub fn rebuild_for_restore(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        sources: &dyn Sources,
        is_cancelled: IsCancelled<'_>,
    ) -> Result<()> {
        for mut commit in self.rebuild_readable(view, top, sources, is_cancelled)? {
            let Some(cid) = commit.root else { continue };
            if self.store.budget().is_none() && !commit.record.is_here() {
                // The local store is a replica, not a cache, so give it the whole content.
                // Otherwise the restored file would have no replica until its upload.
                self.replicator.fetch_all(&[cid])?;
                let link = Link { cid, size: commit.size, tsize: commit.record.tsize };
                let blocks = commit.record.blocks;
                let content = NewContent { link, blocks, is_all_local: true, profile: "" };
                commit.record.copies = self.builder.new_record(Vec::new(), &content).copies;
            }

            let numbers =
                self.policies.policy_numbers_in(view, commit.ino, &view.inode(commit.ino)?)?;
            self.catalog.record_unreferenced(&[self.builder.with_policy(commit, numbers)])?;
        }

        Ok(())
    }
}
