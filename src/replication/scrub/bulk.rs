//! Lets a request that verifies many files read their packs whole, and each only once.

use std::sync::Arc;

use cairnfs_base::types::Timestamp;

use crate::replicator::Replicator;
use crate::shared::Shared;

/// While this exists, the verifications that a caller waits for share their reads of packs.
pub struct BulkVerification {
    shared: Arc<Shared>,
    start: Timestamp,
}

impl BulkVerification {
    /// No read from before this call counts.
    pub fn begin(replicator: &Replicator) -> Self {
        let shared = Arc::clone(&replicator.shared);
        let start = shared.clock.now();
        *shared.scrub.bulk_request_start.lock() = Some(start);
        Self { shared, start }
    }
}

impl Drop for BulkVerification {
    fn drop(&mut self) {
        // A later request may have taken over.
        self.shared.scrub.bulk_request_start.lock().take_if(|start| *start == self.start);
        // The sweep updates the age of the oldest unread replica.
        self.shared.machine.request_sweep();
    }
}
