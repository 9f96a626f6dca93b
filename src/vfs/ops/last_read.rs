//! When contents were last read, for tiers that copies move between by that
//! (`by=access`). Where no policy has one, nothing is kept.
//!
//! As with times of access of files, an open for reading counts as a read. A time waits
//! in memory, one a content, and goes into its record after some minutes and at the end,
//! at most once an hour. A crash loses what waits; a checkpoint has it with the next
//! other change of the content, or the next base.

use crate::vfs::cache::pending_reads::{
    MAX_PENDING_READS, READ_BATCH_ROWS, READ_RESOLUTION_S, ReadThrottle,
};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::NodeState;

impl Vfs {
    /// A reader has this file's content.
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

    /// Writes what has waited long.
    pub(crate) fn write_due_reads(&self) {
        if self.pending_reads.is_due(self.now())
            && let Err(error) = self.write_reads()
        {
            tracing::warn!(%error, "when contents were read is not recorded; it waits on");
            self.pending_reads.postpone(self.now());
        }
    }

    /// Writes all that waits.
    ///
    /// # Errors
    /// Of the metadata.
    pub(crate) fn write_reads(&self) -> Result<(), VfsError> {
        // What comes meanwhile may wait.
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
