//! Who puts which blocks, and how much there is room for.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::{Block, Cid};

/// Blocks that are being put.
#[derive(Default)]
pub(crate) struct PutLocks {
    putting: Mutex<HashSet<Cid>>,
    put: Notify,
}

/// Blocks that one call puts.
pub(crate) struct PutGuard<'t> {
    of: &'t PutLocks,
    cids: Vec<Cid>,
}

impl Drop for PutGuard<'_> {
    fn drop(&mut self) {
        let mut putting = self.of.putting.lock();
        self.cids.iter().for_each(|id| {
            putting.remove(id);
        });
        self.of.put.notify_waiters();
    }
}

impl PutLocks {
    /// Waits until nobody else puts one of these.
    pub async fn lock_blocks(&self, blocks: &[Block]) -> PutGuard<'_> {
        self.lock_cids(blocks.iter().map(|block| block.cid).collect()).await
    }

    /// The same of those with these CIDs.
    pub async fn lock_cids(&self, cids: Vec<Cid>) -> PutGuard<'_> {
        loop {
            // Before the look: what ends after it is heard of.
            let changed = self.put.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let mut putting = self.putting.lock();
                if !cids.iter().any(|id| putting.contains(id)) {
                    putting.extend(&cids);
                    return PutGuard { of: self, cids };
                }
            }
            changed.await;
        }
    }
}

/// Bytes that a place had room for when it was asked, less what was put since.
#[derive(Default)]
pub(crate) struct FreeSpace(AtomicU64);

impl FreeSpace {
    /// Takes some of it; false when there is not as much.
    pub fn take(&self, bytes: u64) -> bool {
        let take = |room: u64| room.checked_sub(bytes);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
    }

    /// It was asked for.
    pub fn found(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}
