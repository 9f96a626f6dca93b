//! Bounds the memory of on-demand downloads. Prefetches have a budget of their own.

use std::collections::HashMap;
use std::sync::Arc;

use cairnfs_base::types::{BackendId, Block};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the bytes of the blocks that are being downloaded on demand.
///
/// A block counts from its request until it is stored, so downloads cannot outrun verification and
/// the local disk. Each backend has its own budget, so that one that hangs blocks no other.
pub(crate) struct DemandBudget {
    bytes_per_backend: usize,
    /// A semaphore for each backend, with one permit per byte.
    backends: Mutex<HashMap<BackendId, Arc<Semaphore>>>,
}

impl DemandBudget {
    pub fn new(bytes: u64) -> Self {
        Self { bytes_per_backend: (bytes as usize).max(Block::MAX_LEN), backends: Mutex::default() }
    }

    /// Waits until a block of `bytes` fits in the backend's budget. The bytes stay reserved until
    /// the returned permit is dropped.
    pub async fn admit(&self, backend: &BackendId, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let new_budget = || Arc::new(Semaphore::new(self.bytes_per_backend));
        let budget =
            Arc::clone(self.backends.lock().entry(backend.clone()).or_insert_with(new_budget));
        // The semaphore is never closed.
        budget.acquire_many_owned(bytes.min(Block::MAX_LEN as u64) as u32).await.ok()
    }
}
