//! Admission control for uploads: per-block locks and a free-space estimate.
//!
//! An upload locks its blocks in [`PutLocks`], so that two uploads never work on one block at once.
//! It reserves its bytes in [`FreeSpace`], so that the server need not be asked for its free space
//! each time.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::types::{Block, Cid};
use futures_util::stream::{StreamExt, iter};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::BackendError;

/// Locks that prevent concurrent uploads of the same block.
#[derive(Default)]
pub(crate) struct PutLocks {
    locked: Mutex<HashSet<Cid>>,
    released: Notify,
}

/// Holds the locks for one upload and releases them on drop.
pub(crate) struct PutGuard<'t> {
    locks: &'t PutLocks,
    cids: Vec<Cid>,
}

impl Drop for PutGuard<'_> {
    fn drop(&mut self) {
        let mut locked = self.locks.locked.lock();
        for cid in &self.cids {
            locked.remove(cid);
        }
        self.locks.released.notify_waiters();
    }
}

impl PutLocks {
    /// Locks all of `blocks` at once, waiting until no other upload holds any of them.
    pub async fn lock_blocks(&self, blocks: &[Block]) -> PutGuard<'_> {
        self.lock_cids(blocks.iter().map(|block| block.cid).collect()).await
    }

    /// Like [`Self::lock_blocks`], given only the CIDs.
    pub async fn lock_cids(&self, cids: Vec<Cid>) -> PutGuard<'_> {
        loop {
            // Register for the notification before checking, so that no release is missed.
            let released = self.released.notified();
            tokio::pin!(released);
            released.as_mut().enable();
            {
                let mut locked = self.locked.lock();
                if !cids.iter().any(|cid| locked.contains(cid)) {
                    locked.extend(&cids);
                    return PutGuard { locks: self, cids };
                }
            }
            released.await;
        }
    }
}

/// Free bytes last reported by the backend, minus the bytes uploaded since.
#[derive(Default)]
pub(crate) struct FreeSpace(AtomicU64);

impl FreeSpace {
    /// Reserves `bytes`. Returns `false` if the estimate is too small.
    pub fn take(&self, bytes: u64) -> bool {
        let subtract = |free_space: u64| free_space.checked_sub(bytes);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract).is_ok()
    }

    /// Replaces the estimate with a value reported by the backend.
    pub fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

/// Runs all futures, `concurrency` at a time, and then returns their results or the first error. A
/// failure does not cancel the others, so a retry need not repeat their work.
pub(crate) async fn run_all<T, Work>(
    concurrency: usize,
    work: Vec<Work>,
) -> Result<Vec<T>, BackendError>
where
    Work: Future<Output = Result<T, BackendError>>,
{
    let results: Vec<_> = iter(work).buffered(concurrency).collect().await;
    results.into_iter().collect()
}
