//! Turns the frozen data of a file into blocks, while its writer continues.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::capture::{CapturedFile, FrozenData};
use crate::content::{Changed, Link, leaf};
use crate::metadata::{ContentCommit, InodeRecord, TreeView};
use crate::store::StagedLeaves;
use crate::types::{Block, Ino};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::write::commit::Rebuild;
use crate::vfs::write::leaf_hashes::LeafHash;

/// Minimum number of leaves that are worth a thread.
const LEAVES_PER_THREAD: usize = 4;

/// How the sealed data of a file differs from its committed content.
pub(super) struct SealedEdit {
    pub base: InodeRecord,
    pub base_size: u64,
    pub changes: Changed,
}

pub(super) struct SealedFile {
    pub commit: ContentCommit,
    /// `None` if the file's own commit has made the content.
    pub edit: Option<SealedEdit>,
}

impl Vfs {
    /// Returns the content that a file had at a cut. `row` is its record in `view`. The blocks are
    /// readable, and become durable with [`Vfs::sync_sealed`].
    pub(super) fn seal(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        row: &InodeRecord,
        file: CapturedFile,
    ) -> Result<SealedFile, VfsError> {
        // The file may have been moved or deleted since.
        let numbers = self.policy_numbers_in(view, ino, row)?;
        match file {
            CapturedFile::Committed(commit) => {
                Ok(SealedFile { commit: self.with_policy(*commit, numbers), edit: None })
            }
            CapturedFile::Frozen(data) => self.seal_frozen(ino, numbers, *data),
        }
    }

    pub(super) fn sync_sealed(&self, sealed: &[ContentCommit]) -> Result<(), VfsError> {
        if sealed.is_empty() {
            return Ok(());
        }
        Ok(self.store.sync_appended()?)
    }

    fn seal_frozen(
        &self,
        ino: Ino,
        numbers: Vec<u32>,
        data: FrozenData,
    ) -> Result<SealedFile, VfsError> {
        let is_foreign = !data.record.profile.is_empty();
        let StagedLeaves { data: dirty, zeros } = data.staging.leaves_to_commit(is_foreign)?;
        let threads = self.options.hash_threads.min(dirty.len() / LEAVES_PER_THREAD).max(1);
        let parts: Vec<&[u64]> = dirty.chunks(dirty.len().div_ceil(threads).max(1)).collect();
        let store = |part: &&[u64]| -> Result<Vec<(u64, Link)>, VfsError> {
            part.iter().map(|index| Ok((*index, self.store_frozen_leaf(&data, *index)?))).collect()
        };
        let stored = match parts.as_slice() {
            [only] => vec![store(only)],
            parts => crate::runtime::in_parallel(parts, store),
        };
        let mut changes = Changed { leaves: BTreeMap::new(), zeros };
        for part in stored {
            changes.leaves.extend(part?);
        }
        let FrozenData { record, staging, .. } = data;
        let id = staging.id();
        let original_size = staging.original_size();
        let size = staging.len();
        let hashes: Vec<(u64, LeafHash)> = changes
            .leaves
            .iter()
            .map(|(at, link)| {
                (*at, LeafHash { generation: staging.generation(*at), link: *link, checksum: None })
            })
            .collect();
        staging.confirm()?;

        // The file's own commit need not hash these leaves again.
        if self.options.profile.raw_leaves
            && let Some(node) = self.nodes.get(ino)
            && let Some(mut state) = node.state.try_write()
            && state.staging.as_ref().is_some_and(|live| live.id() == id)
        {
            let known = state.hashes.of(id);
            for (index, hash) in hashes {
                let newest = known.entry(index).or_insert(hash);
                *newest = if newest.generation < hash.generation { hash } else { *newest };
            }
        }
        let rebuild = Rebuild { ino, record: &record, original_size, size, changes: &changes };
        let commit = self.store_nodes(&rebuild, numbers)?;
        let edit = SealedEdit { base: record, base_size: original_size, changes };
        Ok(SealedFile { commit, edit: Some(edit) })
    }

    /// Returns the commit of a changed file, and its new blocks apart from the changed leaves.
    pub(super) fn changed_nodes(
        &self,
        rebuild: &Rebuild<'_>,
        numbers: Vec<u32>,
    ) -> Result<(ContentCommit, Vec<Block>), VfsError> {
        let (commit, mut nodes) = self.rebuild_content(rebuild, numbers)?;
        let zero_leaf = self.zeros.full(0).filter(|_| !rebuild.changes.zeros.is_empty());
        nodes.extend(zero_leaf.map(|link| Block { cid: link.cid, data: self.zeros.leaf_block() }));
        Ok((commit, nodes))
    }

    pub(super) fn store_nodes(
        &self,
        rebuild: &Rebuild<'_>,
        numbers: Vec<u32>,
    ) -> Result<ContentCommit, VfsError> {
        let (commit, nodes) = self.changed_nodes(rebuild, numbers)?;
        self.store.append(&nodes)?;
        Ok(commit)
    }

    fn store_frozen_leaf(&self, data: &FrozenData, index: u64) -> Result<Link, VfsError> {
        if let Some(link) = data.known.get(&index)
            && self.store.contains(&link.cid)?
        {
            return Ok(*link);
        }
        let base = self.base_of(&data.record, data.staging.original_size());
        self.store_leaf(data.staging.read_leaf(index, &base)?)
    }

    pub(super) fn store_leaf(&self, bytes: Vec<u8>) -> Result<Link, VfsError> {
        self.store.admit(bytes.len() as u64, self.owed_bytes())?;
        self.count_hashed(bytes.len() as u64);
        let (link, block) = leaf(&self.options.profile, &bytes);
        let data = block.unwrap_or_else(|| Bytes::from(bytes));
        self.store.append(&[Block { cid: link.cid, data }])?;
        Ok(link)
    }

    fn owed_bytes(&self) -> u64 {
        self.owed_bytes.load(std::sync::atomic::Ordering::Relaxed)
    }
}
