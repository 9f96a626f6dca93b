//! Bounds the memory of the downloads that are not prefetches.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::types::{BackendId, Block};

/// Limits the bytes of the blocks that are being downloaded on demand.
///
/// A block counts from its request until it is stored, so downloads cannot outrun verification and
/// the local disk. Each backend has its own budget, so that one that hangs blocks no other.
pub(crate) struct DemandBudget {
    bytes: usize,
    backends: Mutex<HashMap<BackendId, Arc<Semaphore>>>,
}

impl DemandBudget {
    pub fn new(bytes: u64) -> Self {
        Self { bytes: (bytes as usize).max(Block::MAX_LEN), backends: Mutex::default() }
    }

    /// Waits until a block of `bytes` fits.
    pub async fn admit(&self, backend: &BackendId, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let new = || Arc::new(Semaphore::new(self.bytes));
        let budget = Arc::clone(self.backends.lock().entry(backend.clone()).or_insert_with(new));
        // The semaphore is never closed.
        budget.acquire_many_owned(bytes.min(Block::MAX_LEN as u64) as u32).await.ok()
    }
}
