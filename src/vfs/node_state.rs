//! The state of an open or dirty inode, which its node's lock protects.
//!
//! A write makes the file dirty, and puts its bytes into a staging, in memory or on disk. A sync
//! may then store a staged record in the metadata, so that the data survives a crash. It may also
//! put the changes into the replicated journal, as patches. A commit hashes the data into leaves,
//! replaces the content, and makes the file clean.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use cairnfs_base::content::LeafSpan;
use cairnfs_base::types::{Cid, Timestamp};
use cairnfs_metadata::{Chain, ContentCommit, InodeFlags, InodeRecord};
use cairnfs_store::Staging;

use super::journal::dirty_ranges::DirtyRanges;
use super::write::leaf_hashes::LeafHashes;

/// The mutable state of an open or dirty inode.
pub struct NodeState {
    /// The record as readers see it, including the size and times of staged writes.
    record: InodeRecord,
    /// The size in the stored record. Quotas count the difference from `record.size` as staged.
    stored_size: u64,
    /// The flags of chattr(1), cached once a write has read them.
    flags: Option<InodeFlags>,
    /// Uncommitted data.
    staging: Option<Staging>,
    /// The patches of `staging` that this session has journaled.
    chain: Option<Chain>,
    /// The changes that came after `chain`, or after the last commit.
    unjournaled: DirtyRanges,
    /// This file's share of the dirty-memory total, in bytes.
    memory_share: u64,
    /// This file's share of the *owed* disk space: bytes that a commit will write, and that are not
    /// allocated yet.
    disk_share: u64,
    /// Set once the file is synced after opening. A second sync predicts frequent syncs.
    has_been_synced: bool,
    /// The hashes of the leaves that were hashed in the background, before the commit.
    hashes: LeafHashes,
    /// Size, mtime or ctime differ from the stored record.
    dirty: bool,
    /// Set if the metadata has a staged record of the file.
    has_staged_record: bool,
    /// The leaf list of the committed content, loaded when a read first needs it.
    leaves: Option<Arc<Vec<LeafSpan>>>,
    /// Number of reads that found no leaf list.
    reads_without_leaf_list: AtomicU32,
}

impl NodeState {
    pub fn new(record: InodeRecord) -> Self {
        Self {
            stored_size: record.size,
            record,
            flags: None,
            staging: None,
            chain: None,
            unjournaled: DirtyRanges::default(),
            memory_share: 0,
            disk_share: 0,
            hashes: LeafHashes::default(),
            has_been_synced: false,
            dirty: false,
            has_staged_record: false,
            leaves: None,
            reads_without_leaf_list: AtomicU32::new(0),
        }
    }

    pub fn record(&self) -> &InodeRecord {
        &self.record
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty
    }

    /// Returns whether the metadata has a staged record of the file, through which its staged data
    /// survives a crash.
    pub(crate) fn is_recorded(&self) -> bool {
        self.has_staged_record
    }

    pub(crate) fn staging(&self) -> Option<&Staging> {
        self.staging.as_ref()
    }

    /// Returns the staged data. A caller that changes its bytes reports that with
    /// [`Self::mark_dirty`].
    pub(crate) fn staging_mut(&mut self) -> Option<&mut Staging> {
        self.staging.as_mut()
    }

    /// Returns the staged data, and calls `create` for it if there is none yet.
    pub(crate) fn staging_or_create(&mut self, create: impl FnOnce() -> Staging) -> &mut Staging {
        self.staging.get_or_insert_with(create)
    }

    /// Takes the staging out of the state. This is for one that has been committed, has no changes,
    /// or belongs to a deleted file.
    pub(crate) fn take_staging(&mut self) -> Option<Staging> {
        self.staging.take()
    }

    pub(crate) fn hashes(&self) -> &LeafHashes {
        &self.hashes
    }

    pub(crate) fn hashes_mut(&mut self) -> &mut LeafHashes {
        &mut self.hashes
    }

    pub fn chain(&self) -> Option<&Chain> {
        self.chain.as_ref()
    }

    pub(crate) fn unjournaled(&self) -> &DirtyRanges {
        &self.unjournaled
    }

    pub(crate) fn unjournaled_mut(&mut self) -> &mut DirtyRanges {
        &mut self.unjournaled
    }

    /// Sets the file's chain, and forgets the unjournaled changes. They must all be in `chain`, or
    /// have been committed.
    pub(crate) fn set_chain(&mut self, chain: Option<Chain>) {
        self.chain = chain;
        self.unjournaled = DirtyRanges::default();
    }

    /// Returns the bytes that quotas count as staged if the file is `len` bytes long.
    pub(crate) fn growth_at(&self, len: u64) -> i64 {
        len.cast_signed() - self.stored_size.cast_signed()
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_share
    }

    /// Updates this file's shares of the volume's dirty memory and owed disk space.
    pub(crate) fn account(&mut self, memory_total: &AtomicU64, owed_total: &AtomicU64) {
        let memory_share = self.staging().map_or(0, Staging::memory_bytes);
        let disk_share = self.staging().map_or(0, Staging::owed_bytes);

        // The difference wraps around if a share shrinks, so that the addition subtracts it.
        let previous_memory =
            memory_total.fetch_add(memory_share.wrapping_sub(self.memory_share), Ordering::Relaxed);
        let previous_owed =
            owed_total.fetch_add(disk_share.wrapping_sub(self.disk_share), Ordering::Relaxed);
        debug_assert!(
            previous_memory >= self.memory_share,
            "the dirty memory lacks a file's share"
        );
        debug_assert!(previous_owed >= self.disk_share, "the owed disk space lacks a file's share");

        self.memory_share = memory_share;
        self.disk_share = disk_share;
    }

    /// Returns the file's flags, and calls `load` for them if they are not cached yet.
    pub(crate) fn flags_or<E>(
        &mut self,
        load: impl FnOnce() -> Result<InodeFlags, E>,
    ) -> Result<InodeFlags, E> {
        // The flags are stored as an extended attribute, so a file without any has no flags.
        if self.record.has_xattrs && self.flags.is_none() {
            self.flags = Some(load()?);
        }
        Ok(self.flags.unwrap_or_default())
    }

    /// Makes the file dirty, with the size of its staged data. `time` becomes its mtime and ctime.
    pub(crate) fn mark_dirty(&mut self, time: Option<Timestamp>) {
        self.record.size = self.staging().map_or(self.record.size, Staging::len);
        if let Some(time) = time {
            self.record.mtime = time;
            self.record.ctime = time;
        }
        self.dirty = true;
    }

    /// Takes over the staged data that a crash left. The file gets the staging's length, which
    /// reflects any truncation after the staged record was written.
    pub fn adopt(&mut self, staging: Staging, mtime: Timestamp) {
        self.staging = Some(staging);
        self.unjournaled.invalidate();
        self.mark_dirty(None);
        self.record.ctime = self.record.ctime_with(mtime);
        self.record.mtime = mtime;
    }

    /// Notes that the metadata has a staged record of the file; see [`Self::is_recorded`].
    pub(crate) fn note_recorded(&mut self) {
        self.has_staged_record = true;
    }

    /// Notes a sync, and returns whether the file was synced before.
    pub(crate) fn note_sync(&mut self) -> bool {
        let was_synced = self.has_been_synced;
        self.has_been_synced = true;
        was_synced
    }

    /// Marks the file as clean, after [`Self::take_staging`]. `commit` is the commit that has
    /// replaced the content, if any.
    pub(crate) fn mark_clean(&mut self, commit: Option<&ContentCommit>) {
        debug_assert!(self.staging.is_none(), "a file with staged data is marked clean");

        self.forget_leaves();
        self.dirty = false;
        self.has_staged_record = false;
        if let Some(commit) = commit {
            let InodeRecord { mtime, ctime, .. } = self.record;
            self.record = InodeRecord { mtime, ctime, ..commit.applied_to(&self.record) };
            self.stored_size = commit.size;
        }
    }

    pub(crate) fn set_mtime(&mut self, mtime: Timestamp) {
        self.record.mtime = mtime;
    }

    /// Changes the atime to `to`, if it is still `from`.
    pub(crate) fn advance_atime(&mut self, from: Timestamp, to: Timestamp) {
        if self.record.atime == from {
            self.record.atime = to;
        }
    }

    pub(crate) fn leaves(&self) -> Option<&[LeafSpan]> {
        self.leaves.as_deref().map(Vec::as_slice)
    }

    /// Keeps the leaf list of `content`, unless the file has other content by now.
    pub(crate) fn set_leaves(&mut self, content: Option<Cid>, leaves: Option<Arc<Vec<LeafSpan>>>) {
        if self.record.content == content {
            self.leaves = leaves;
        }
    }

    fn forget_leaves(&mut self) {
        self.leaves = None;
        *self.reads_without_leaf_list.get_mut() = 0;
    }

    /// Returns whether this read should try to build the leaf list. Attempts back off exponentially
    /// while DAG nodes of a large file are not available locally.
    pub(crate) fn should_list_leaves(&self) -> bool {
        if self.staging.is_some() || self.leaves.is_some() {
            return false;
        }
        let reads = self.reads_without_leaf_list.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        reads.is_power_of_two()
    }

    /// Applies a changed stored record, preserving the size and times of staged writes.
    pub(crate) fn apply_stored_record(&mut self, stored: InodeRecord) {
        if stored.content != self.record.content {
            self.forget_leaves();
        }

        self.stored_size = stored.size;
        self.flags = None;
        if self.dirty {
            let size = self.record.size;
            let mtime = self.record.mtime;
            let ctime = stored.ctime.max(self.record.ctime);
            self.record = InodeRecord { size, mtime, ctime, ..stored };
        } else {
            self.record = stored;
        }
    }
}
