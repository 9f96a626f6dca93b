//! Tracks when each pin was last read, for tiers that move replicas by access time (`by=access`).
//! Nothing is tracked unless a policy has such a tier.
//!
//! As with atime, opening a file for reading counts as a read. One time per pin is buffered in
//! memory and written to its record after a few minutes and at shutdown, at most once an hour. A
//! crash loses the buffered times. A time reaches a checkpoint with the record's next other change,
//! or with the next base checkpoint.

use crate::vfs::cache::pending_reads::{
    MAX_PENDING_READS, READ_BATCH_ROWS, READ_RESOLUTION_S, ReadThrottle,
};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::NodeState;

impl Vfs {
    /// Records a read of the file's content.
    pub(crate) fn note_content_read(&self, throttle: &ReadThrottle, state: &NodeState) {
        let Some(root) = state.record.content else { return };
        let now_s = self.now().seconds;
        if !throttle.should_report(now_s) {
            return;
        }
        if !self.options.read_only && self.replicator.policies().counts_access() {
            self.pending_reads.put(root, now_s);
        }
    }

    /// Writes the pending last-read times if they are due.
    pub(crate) fn write_due_reads(&self) {
        if self.pending_reads.is_due(self.now())
            && let Err(error) = self.write_reads()
        {
            tracing::warn!(%error, "cannot write last-read times; retrying later");
            self.pending_reads.postpone(self.now());
        }
    }

    /// Writes all pending last-read times.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub(crate) fn write_reads(&self) -> Result<(), VfsError> {
        // The loop is bounded; times added meanwhile may stay pending.
        for _ in 0..MAX_PENDING_READS.div_ceil(READ_BATCH_ROWS) {
            let page = self.pending_reads.next_batch();
            if page.is_empty() {
                break;
            }
            self.namespace.set_contents_read(&page, READ_RESOLUTION_S)?;
            self.pending_reads.remove_written(&page);
        }
        Ok(())
    }
}
