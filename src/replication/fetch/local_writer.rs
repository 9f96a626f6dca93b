//! Writes downloaded blocks to the local store.

use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::runtime::Bridge;
use cairnfs_base::telemetry;
use cairnfs_base::types::{Block, Cid};
use cairnfs_store::{Kept, LocalStore, PackTicket};
use parking_lot::Mutex;

use super::unstored::UnstoredBlocks;
use crate::error::ReplicationError;

/// Stores downloaded blocks locally.
///
/// Blocks are flushed in batches in the background. A crash before the flush loses only data that a
/// backend still holds. The `state` lock is never nested with another.
pub(crate) struct LocalWriter {
    store: Arc<LocalStore>,
    bridge: Bridge,
    state: Mutex<FlushState>,
    /// Recent downloads for which the store had no space.
    unstored: UnstoredBlocks,
}

/// The progress of the background flush. A ticket stands for a position in the store's writes.
#[derive(Default)]
struct FlushState {
    /// The latest write that must be flushed.
    newest: PackTicket,
    /// The latest write for which a flush has ended.
    flushed: PackTicket,
    /// Whether a background flush is running.
    is_flushing: bool,
}

impl LocalWriter {
    /// Creates a writer that keeps up to `prefetch_bytes` of blocks in memory when the store has no
    /// space for them. That memory is free, because nothing is prefetched while the store is full.
    pub fn new(store: Arc<LocalStore>, bridge: Bridge, prefetch_bytes: u64) -> Arc<Self> {
        let unstored = UnstoredBlocks::new(prefetch_bytes);
        Arc::new(Self { store, bridge, state: Mutex::default(), unstored })
    }

    /// Returns a recent download for which the store had no space.
    pub fn unstored(&self, cid: &Cid) -> Option<Bytes> {
        self.unstored.get(cid)
    }

    /// Tries to store a block that matches its CID.
    pub async fn store_verified(self: &Arc<Self>, block: Block) {
        let writer = Arc::clone(self);
        if let Err(error) = self.bridge.spawn_blocking(move || writer.store_or_buffer(&block)).await
        {
            tracing::warn!(%error, "cannot store a downloaded block locally");
        }
    }

    /// Returns whether `block` matches its CID. If so, also tries to store it.
    pub fn store_if_intact(self: &Arc<Self>, block: &Block) -> bool {
        if !block.is_intact() {
            return false;
        }
        self.store_or_buffer(block);
        true
    }

    /// Stores a verified block, or keeps it in memory if the store has no space for it.
    fn store_or_buffer(self: &Arc<Self>, block: &Block) {
        // The blocks in memory are needed only while the store is full.
        if !self.unstored.is_empty() && self.store.has_space_for(Block::MAX_LEN as u64) {
            self.unstored.clear();
        }

        match self.store.keep(block) {
            // The block replaces a corrupt or missing one, and must become durable.
            Ok(Kept::Repaired(ticket)) => {
                telemetry::metrics().replication_repairs.inc();
                self.schedule_flush(ticket);
            }
            Ok(Kept::Cached) => {}
            // The store has no space for the block.
            Ok(Kept::PassedBy) => self.unstored.add(block),
            // The read still succeeds, and the next one retries the store.
            Err(error) => {
                tracing::warn!(%error, cid = %block.cid, "cannot store a downloaded block locally");
            }
        }
    }

    /// Schedules a background flush of the write with this `ticket`.
    fn schedule_flush(self: &Arc<Self>, ticket: PackTicket) {
        let mut state = self.state.lock();
        state.newest = state.newest.max(ticket);
        if !state.is_flushing {
            state.is_flushing = true;
            let writer = Arc::clone(self);
            self.bridge.spawn_blocking(move || writer.flush_pending());
        }
    }

    /// Flushes until nothing is pending. Blocks that arrive during a flush share the next one.
    fn flush_pending(&self) {
        loop {
            let newest = {
                let mut state = self.state.lock();
                debug_assert!(state.is_flushing, "a flush runs that was not announced");
                if state.flushed >= state.newest {
                    state.is_flushing = false;
                    return;
                }
                state.newest
            };

            if let Err(error) = self.store.sync(newest) {
                tracing::warn!(%error, "cannot flush downloaded blocks; the backends still hold them");
            }
            self.state.lock().flushed = newest;
        }
    }

    /// Blocks until everything stored so far is durable.
    pub fn flush(&self) -> Result<(), ReplicationError> {
        let newest = self.state.lock().newest;
        Ok(self.store.sync(newest)?)
    }
}
