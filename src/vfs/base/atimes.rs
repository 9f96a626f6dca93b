//! Maintains the access time (atime) of each inode, which `stat` reports.
//!
//! Access times follow the `relatime` rule of mount(8): a read updates atime if it is not later
//! than mtime or ctime, or is a day old.
//!
//! The kernel leaves atime to the daemon (it sets `S_NOATIME`) and requests it again after each
//! READ, READLINK and READDIR. Reads served from the page cache never reach the daemon, so opening
//! a file for reading counts as a read.
//!
//! A new time is buffered in memory and overlaid on the record, so a read costs no transaction.
//! Buffered times are written every few minutes, when the buffer is full, and at shutdown; a crash
//! loses them. The write does not mark the record as changed, so the time reaches a checkpoint only
//! with the record's next change.

use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{AccessTimes, Ino, Timestamp};
use cairnfs_metadata::{InodeEditor, InodeRecord};

use crate::cache::inodes::InodeCache;
use crate::cache::pending_atimes::{
    ATIME_BATCH_ROWS, MAX_PENDING_ATIMES, PendingAtime, PendingAtimes,
};
use crate::error::VfsError;
use crate::node::NodeTable;
use crate::options::VfsOptions;
use crate::shared::Shared;

/// Age in seconds at which an access time is always updated.
const DAY_S: i64 = 24 * 60 * 60;

/// The kernel's `relatime_need_update` (fs/inode.c), for a record whose effective access time is
/// `atime`.
fn needs_update(atime: Timestamp, record: &InodeRecord, now: Timestamp) -> bool {
    atime <= record.mtime
        || atime <= record.ctime
        || now.seconds.saturating_sub(atime.seconds) >= DAY_S
}

component! {
    /// Decides which reads update an atime, and writes the new times in batches.
    pub struct AtimeTracker(shared: &Shared) {
        pending: PendingAtimes = PendingAtimes::new(shared.options.access_times),
        inode_editor: Arc<InodeEditor> = Arc::clone(&shared.namespace.inodes),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
    }
}

impl AtimeTracker {
    /// Chooses the kinds of inode whose atime a read updates.
    pub(crate) fn set_mode(&self, mode: AccessTimes) {
        self.pending.set_mode(mode);
    }

    /// Records a read of an inode, given its stored or in-memory record. Returns true if the
    /// `relatime` rule updated its atime.
    pub(crate) fn note_read(&self, ino: Ino, record: &InodeRecord) -> bool {
        if self.options.read_only || ino.is_frozen() || !self.pending.is_enabled_for(record.kind) {
            return false;
        }

        let now = self.clock.now();
        // A pending time applies only if the record's atime has not been set since.
        let atime = match self.pending.get(ino) {
            Some(access) if access.stored == record.atime => access.accessed_at,
            _ => record.atime,
        };
        if !needs_update(atime, record, now) {
            return false;
        }

        let access = PendingAtime { stored: record.atime, accessed_at: now };
        let pending_count = self.pending.put(ino, access);
        let max_batches = 1;
        if pending_count >= MAX_PENDING_ATIMES
            && let Err(error) = self.write_batches(max_batches)
        {
            tracing::warn!(%error, "cannot write access times");
        }
        true
    }

    /// Returns the atime of `ino` that is not written yet, if any.
    pub(crate) fn pending(&self, ino: Ino) -> Option<PendingAtime> {
        self.pending.get(ino)
    }

    /// Drops the pending atime of `ino`, so that it is neither reported nor written.
    pub fn forget(&self, ino: Ino) {
        self.pending.forget(ino);
    }

    /// Writes the pending atimes if their delay has expired.
    pub(crate) fn write_due(&self) {
        let max_batches = MAX_PENDING_ATIMES.div_ceil(ATIME_BATCH_ROWS);
        if self.pending.is_due(self.clock.now())
            && let Err(error) = self.write_batches(max_batches)
        {
            tracing::warn!(%error, "cannot write access times; retrying later");
        }
    }

    /// Writes at most `max_batches` batches of pending atimes, each in one transaction.
    pub(crate) fn write_batches(&self, max_batches: usize) -> Result<(), VfsError> {
        for _ in 0..max_batches {
            let batch = self.pending.next_batch();
            if batch.is_empty() {
                break;
            }

            self.update_records(&batch)?;
            let written = self.update_memory(batch);
            if written.is_empty() {
                break;
            }
            self.pending.remove_written(&written);
        }

        Ok(())
    }

    /// Stores a batch in the inode records, except in those whose atime has changed meanwhile.
    fn update_records(&self, batch: &[(Ino, PendingAtime)]) -> Result<(), VfsError> {
        let mut updates = Vec::with_capacity(batch.len());
        for &(ino, PendingAtime { stored, accessed_at }) in batch {
            updates.push((ino, stored, accessed_at));
        }
        Ok(self.inode_editor.set_access_times(&updates)?)
    }

    /// Brings the in-memory copies of a batch's records up to date. Returns the times that need
    /// not stay pending.
    fn update_memory(&self, batch: Vec<(Ino, PendingAtime)>) -> Vec<(Ino, PendingAtime)> {
        let mut written = Vec::with_capacity(batch.len());
        for (ino, access) in batch {
            self.inode_cache.invalidate(ino);
            if let Some(node) = self.nodes.get(ino) {
                // The lock holder is committing the file, so leave this time pending.
                let Some(mut state) = node.state.try_write() else { continue };
                state.advance_atime(access.stored, access.accessed_at);
            }
            written.push((ino, access));
        }
        written
    }
}
