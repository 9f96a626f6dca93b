//! Records when files were read: the access time of each inode, and the last read of each content.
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
//!
//! Last reads are tracked per *pin*, the content that identical files share. They serve policies
//! with a tier that moves replicas by access time (`by=access`), and are not tracked otherwise.
//!
//! As with atime, opening a file for reading counts as a read. One time per pin is buffered in
//! memory and written to its record after a few minutes and at shutdown, at most once an hour. A
//! crash loses the buffered times. A time reaches a checkpoint with the record's next other change,
//! or with the next base checkpoint.

use std::sync::Arc;

use crate::metadata::{Catalog, InodeEditor, InodeRecord};
use crate::replication::Replicator;
use crate::runtime::Clock;
use crate::types::macros::component;
use crate::types::{AccessTimes, Ino, Timestamp};
use crate::vfs::cache::inodes::InodeCache;
use crate::vfs::cache::pending_atimes::{
    ATIME_BATCH_ROWS, MAX_PENDING_ATIMES, PendingAtime, PendingAtimes,
};
use crate::vfs::cache::pending_reads::{
    MAX_PENDING_READS, PendingReads, READ_BATCH_ROWS, READ_RESOLUTION_S, ReadThrottle,
};
use crate::vfs::error::VfsError;
use crate::vfs::node::NodeTable;
use crate::vfs::node_state::NodeState;
use crate::vfs::options::VfsOptions;
use crate::vfs::shared::Shared;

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
    /// The times of reads that are not written to the metadata yet.
    pub(crate) struct ReadTimes(shared: &Shared) {
        pending_atimes: PendingAtimes = PendingAtimes::new(shared.options.access_times),
        pending_reads: PendingReads = PendingReads::default(),
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        inode_editor: Arc<InodeEditor> = Arc::clone(&shared.namespace.inodes),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        inode_cache: Arc<InodeCache> = Arc::clone(&shared.inode_cache),
    }
}

impl ReadTimes {
    pub fn set_access_times(&self, mode: AccessTimes) {
        self.pending_atimes.set_mode(mode);
    }

    /// Records a read of an inode, given its stored or in-memory record. Returns true if the
    /// `relatime` rule updated its access time.
    pub fn note_access(&self, ino: Ino, record: &InodeRecord) -> bool {
        if self.options.read_only
            || ino.is_frozen()
            || !self.pending_atimes.is_enabled_for(record.kind)
        {
            return false;
        }

        let now = self.clock.now();
        let pending = self.pending_atimes.get(ino).filter(|access| access.stored == record.atime);
        if !needs_update(pending.map_or(record.atime, |access| access.now), record, now) {
            return false;
        }

        let pending_count =
            self.pending_atimes.put(ino, PendingAtime { stored: record.atime, now });
        let max_batches = 1;
        if pending_count >= MAX_PENDING_ATIMES
            && let Err(error) = self.write_access_times(max_batches)
        {
            tracing::warn!(%error, "cannot write access times");
        }
        true
    }

    /// Writes the pending access times if their delay has expired.
    pub fn write_due_access_times(&self) {
        if self.pending_atimes.is_due(self.clock.now())
            && let Err(error) =
                self.write_access_times(MAX_PENDING_ATIMES.div_ceil(ATIME_BATCH_ROWS))
        {
            tracing::warn!(%error, "cannot write access times; retrying later");
        }
    }

    /// Writes at most `max_batches` batches of pending access times.
    pub fn write_access_times(&self, max_batches: usize) -> Result<(), VfsError> {
        for _ in 0..max_batches {
            let batch = self.pending_atimes.next_batch();
            if batch.is_empty() {
                return Ok(());
            }

            let rows: Vec<_> =
                batch.iter().map(|(ino, access)| (*ino, access.stored, access.now)).collect();
            self.inode_editor.set_access_times(&rows)?;
            let mut written = Vec::with_capacity(batch.len());
            for (ino, access) in batch {
                self.inode_cache.invalidate(ino);
                if let Some(node) = self.nodes.get(ino) {
                    // The lock holder is committing the file, so leave this time pending.
                    let Some(mut state) = node.state.try_write() else { continue };
                    state.advance_atime(access.stored, access.now);
                }
                written.push((ino, access));
            }

            if written.is_empty() {
                return Ok(());
            }
            self.pending_atimes.remove_written(&written);
        }

        Ok(())
    }

    /// Records a read of the file's content.
    pub fn note_content_read(&self, throttle: &ReadThrottle, state: &NodeState) {
        let Some(root) = state.record().content else { return };
        let now_s = self.clock.now().seconds;
        if !throttle.should_report(now_s) {
            return;
        }
        if !self.options.read_only && self.replicator.policies().counts_access() {
            self.pending_reads.put(root, now_s);
        }
    }

    /// Writes the pending last-read times if they are due.
    pub fn write_due_reads(&self) {
        if self.pending_reads.is_due(self.clock.now())
            && let Err(error) = self.write_reads()
        {
            tracing::warn!(%error, "cannot write last-read times; retrying later");
            self.pending_reads.postpone(self.clock.now());
        }
    }

    /// Writes all pending last-read times.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn write_reads(&self) -> Result<(), VfsError> {
        // The loop is bounded; times added meanwhile may stay pending.
        for _ in 0..MAX_PENDING_READS.div_ceil(READ_BATCH_ROWS) {
            let batch = self.pending_reads.next_batch();
            if batch.is_empty() {
                break;
            }
            self.catalog.set_contents_read(&batch, READ_RESOLUTION_S)?;
            self.pending_reads.remove_written(&batch);
        }

        Ok(())
    }

    /// Returns the access time of `ino` that is not written yet, if any.
    pub fn pending_atime(&self, ino: Ino) -> Option<PendingAtime> {
        self.pending_atimes.get(ino)
    }

    pub fn forget_atime(&self, ino: Ino) {
        self.pending_atimes.forget(ino);
    }
}
