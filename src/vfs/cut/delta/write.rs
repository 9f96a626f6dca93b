//! Stores an open file in a restore point as a delta.
//!
//! The file has been sealed already, so its leaves are in the local store. The newest delta of a
//! chain is its *tip*.
//!
//! A delta is worth making when a few written bytes have changed many leaves. It continues the
//! file's chain of deltas from the previous restore point if it can, and otherwise starts a new
//! chain on the file's committed content.

use cairnfs_base::content::Changed;
use cairnfs_metadata::{ContentCommit, InodeRecord, MAX_DELTA_CHAIN, VersionDelta};

use super::format::{Index, LeafEdit};
use super::{Deltas, base_leaf};
use crate::cut::seal::SealedEdit;
use crate::cut::state::{ChainTip, ChainTips};
use crate::error::{Result, VfsError};
use crate::write::content_builder::Rebuild;

/// The number of files that one restore point stores as deltas. Further files are uploaded as
/// blocks.
const MAX_FILES: usize = 64;
/// A chain keeps its changed leaves in the local store. If that is a cache, they may take up at
/// most its capacity divided by this number.
const CACHE_DIVISOR: u64 = 4;

/// Stores the deltas of one restore point.
pub(in crate::cut) struct DeltaWriter<'v> {
    deltas: &'v Deltas,
    /// The newest delta of each file in the previous restore point.
    previous_tips: ChainTips,
    /// The newest delta of each file in this restore point.
    tips: ChainTips,
}

impl<'v> DeltaWriter<'v> {
    pub fn new(deltas: &'v Deltas, previous_tips: ChainTips) -> Self {
        Self { deltas, previous_tips, tips: ChainTips::new() }
    }

    pub fn into_tips(self) -> ChainTips {
        self.tips
    }

    /// Stores a delta for a sealed file, unless its leaves are worth uploading. Returns whether the
    /// restore point can do without uploading those leaves.
    pub fn add(&mut self, commit: &ContentCommit, edit: &SealedEdit) -> Result<bool> {
        let deltas = self.deltas;
        let Some(root) = commit.root else { return Ok(false) };
        if self.tips.len() >= MAX_FILES || !is_worth_a_delta(deltas, commit, edit)? {
            return Ok(false);
        }

        let tip = self.previous_tips.remove(&commit.ino);
        if let Some(existing) = deltas.delta_rows.version_delta(&root)? {
            // This version already has a delta, so the chain does not grow.
            if let Some(tip) = tip.filter(|tip| tip.root == root) {
                self.tips.insert(commit.ino, tip);
            }
            let is_complete = deltas.delta_rows.deltas_to_rebuild(&root)?.is_some();
            return Ok(is_complete && existing.ino == commit.ino);
        }

        let previous = match tip {
            Some(tip) if can_continue(deltas, &tip, edit)? => Some(tip),
            _ => None,
        };
        let data = store_delta(deltas, commit, edit, previous.as_ref())?;
        let Some(data_root) = data.root else { return Ok(false) };
        let delta = VersionDelta {
            ino: commit.ino,
            base: edit.base.content,
            base_size: edit.base_size,
            previous: previous.as_ref().map(|tip| tip.root),
            data: data_root,
            data_size: data.size,
            has_base_reference: false,
        };

        // The delta's blocks must be durable before a record refers to them.
        deltas.store.sync_appended()?;
        if !deltas.delta_rows.add_version_delta(&root, &delta, &data, deltas.clock.now())? {
            return Ok(false);
        }

        deltas.replicator.submit(&[data_root]);
        let leaves = edit.changes.leaves.clone();
        let tip = ChainTip {
            root,
            base: delta.base,
            length: previous.map_or(1, |tip| tip.length + 1),
            retained: deltas.store.retain(leaves.values().map(|link| link.cid).collect()),
            leaves,
        };
        debug_assert!(tip.length <= MAX_DELTA_CHAIN, "a chain of deltas has grown too long");
        self.tips.insert(commit.ino, tip);
        Ok(true)
    }
}

/// Returns whether the new version can be stored as a delta on top of `tip`. A delta cannot say
/// that a leaf is no longer changed, as after a truncation.
fn can_continue(deltas: &Deltas, tip: &ChainTip, edit: &SealedEdit) -> Result<bool> {
    Ok(tip.base == edit.base.content
        && tip.length < MAX_DELTA_CHAIN
        && tip.leaves.keys().all(|index| edit.changes.leaves.contains_key(index))
        && deltas.delta_rows.deltas_to_rebuild(&tip.root)?.is_some())
}

/// Returns whether a version is costly to upload as blocks, and can be stored as a delta instead.
fn is_worth_a_delta(deltas: &Deltas, commit: &ContentCommit, edit: &SealedEdit) -> Result<bool> {
    let leaf_bytes: u64 = edit.changes.leaves.values().map(|link| link.size).sum();
    let pending = deltas.nodes.get(commit.ino).and_then(|node| node.pending.get());
    let now = deltas.clock.instant();
    let is_costly = pending.is_some_and(|changes| changes.is_too_costly(leaf_bytes, now));
    // A profile is the way in which content is split into blocks. An empty name is the volume's.
    let has_volume_profile = deltas.options.profile.raw_leaves && edit.base.profile.is_empty();
    let needs_replicas = commit.enqueue;
    if !is_costly || !has_volume_profile || !needs_replicas {
        return Ok(false);
    }

    let fits =
        deltas.store.retained_capacity()?.is_none_or(|bytes| leaf_bytes <= bytes / CACHE_DIVISOR);
    let Some(root) = commit.root else { return Ok(false) };
    let is_stored_in_blocks = deltas.catalog.is_stored_in_blocks(&root)?;
    Ok(fits && !is_stored_in_blocks)
}

/// Stores the delta from `previous`, or else from the base, as a content of its own.
fn store_delta(
    deltas: &Deltas,
    commit: &ContentCommit,
    edit: &SealedEdit,
    previous: Option<&ChainTip>,
) -> Result<ContentCommit> {
    let mut content = GrowingContent { deltas, buffer: Vec::new(), stored: Changed::default() };
    let mut leaves = Vec::new();
    for (index, link) in &edit.changes.leaves {
        // Compare with the leaf as the previous delta left it, or else with that of the base.
        let old = match previous.and_then(|tip| tip.leaves.get(index)) {
            Some(old) if old == link => continue,
            Some(old) => deltas.fetch.load(&old.cid)?.to_vec(),
            None => base_leaf(deltas, edit.base.content, edit.base_size, *index)?,
        };
        let new = deltas.fetch.load(&link.cid)?;
        leaves.push(LeafEdit::between(*index, link.cid, old, &new, &mut content.buffer));
        content.store_full_leaves()?;
    }

    let index = Index { file_size: commit.size, zeros: edit.changes.zeros.clone(), leaves };
    content.buffer.extend(index.encode().map_err(|error| VfsError::Content(error.into()))?);
    content.store_remainder()?;

    // Build the DAG over the delta's leaves, as for a file that was empty before.
    let rebuild = Rebuild {
        ino: commit.ino,
        record: &InodeRecord { content: None, holes: 0, ..edit.base.clone() },
        original_size: 0,
        size: content.stored.leaves.values().map(|link| link.size).sum(),
        changes: &content.stored,
    };
    deltas.builder.store_nodes(&rebuild, commit.record.policies.clone())
}

/// A content that is stored leaf by leaf while it grows.
struct GrowingContent<'v> {
    deltas: &'v Deltas,
    /// The bytes that follow the stored leaves.
    buffer: Vec<u8>,
    /// The leaves that have been stored so far.
    stored: Changed,
}

impl GrowingContent<'_> {
    /// Stores the buffered leaves that are complete. Only the last leaf may be partial.
    fn store_full_leaves(&mut self) -> Result<()> {
        self.store_leaves(self.leaf_size())
    }

    /// Stores everything that is still buffered, which ends the content.
    fn store_remainder(&mut self) -> Result<()> {
        let min_len = 1;
        self.store_leaves(min_len)
    }

    fn leaf_size(&self) -> usize {
        self.deltas.options.profile.chunk_size as usize
    }

    /// Stores leaves from the front of the buffer while it has at least `min_len` bytes.
    fn store_leaves(&mut self, min_len: usize) -> Result<()> {
        let leaf_size = self.leaf_size();
        while self.buffer.len() >= min_len {
            let rest = self.buffer.split_off(leaf_size.min(self.buffer.len()));
            let link = self.deltas.builder.store_leaf(std::mem::replace(&mut self.buffer, rest))?;
            self.stored.leaves.insert(self.stored.leaves.len() as u64, link);
        }
        Ok(())
    }
}
