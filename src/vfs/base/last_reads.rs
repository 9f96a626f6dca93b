//! Records when each content was last read, for policies that move replicas between tiers.
//!
//! Last reads are tracked per pin. They serve policies with a tier that moves replicas by access
//! time (`by=access`), and are not tracked otherwise.
//!
//! As with atime, opening a file for reading counts as a read. One time per pin is buffered in
//! memory and written to its record after a few minutes and at shutdown, at most once an hour. A
//! crash loses the buffered times. A time reaches a checkpoint with the record's next other change,
//! or with the next base checkpoint.

use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::Catalog;
use cairnfs_replication::Replicator;

use crate::cache::pending_reads::{
    MAX_PENDING_READS, PendingReads, READ_BATCH_ROWS, READ_RESOLUTION_S, ReadThrottle,
};
use crate::error::VfsError;
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::shared::Shared;

component! {
    /// Buffers the last-read time of each pin, and writes the times to the catalog in batches.
    pub struct LastReadTracker(shared: &Shared) {
        pending: PendingReads = PendingReads::default(),
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
    }
}

impl LastReadTracker {
    /// Records a read of the file's content, unless the handle that owns `throttle` has reported
    /// one recently.
    pub(crate) fn note_read(&self, throttle: &ReadThrottle, state: &NodeState) {
        let Some(root) = state.record().content else { return };
        let now_s = self.clock.now().seconds;
        if !throttle.should_report(now_s) {
            return;
        }
        if !self.options.read_only && self.replicator.policies().counts_access() {
            self.pending.put(root, now_s);
        }
    }

    /// Writes the pending last-read times if they are due.
    pub(crate) fn write_due(&self) {
        if self.pending.is_due(self.clock.now())
            && let Err(error) = self.write_all()
        {
            tracing::warn!(%error, "cannot write last-read times; retrying later");
            self.pending.postpone(self.clock.now());
        }
    }

    /// Writes all pending last-read times.
    ///
    /// # Errors
    /// Fails if the metadata cannot be updated.
    pub fn write_all(&self) -> Result<(), VfsError> {
        // The loop is bounded; times added meanwhile may stay pending.
        for _ in 0..MAX_PENDING_READS.div_ceil(READ_BATCH_ROWS) {
            let batch = self.pending.next_batch();
            if batch.is_empty() {
                break;
            }
            self.catalog.set_contents_read(&batch, READ_RESOLUTION_S)?;
            self.pending.remove_written(&batch);
        }

        Ok(())
    }
}
