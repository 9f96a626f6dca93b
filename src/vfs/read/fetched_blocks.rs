//! The blocks that one request has fetched, kept between its attempts.
//!
//! A fetched block normally goes into the local store. If that is full, the request keeps the block
//! in memory, so that a read can still succeed.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use cairnfs_replication::Wanted;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum bytes that a request keeps in memory when the store has no space. Only one request at a
/// time may do so.
const MAX_KEPT_BYTES: usize = 8 << 20;

/// The blocks that a request has fetched for its next attempt. Each is either in the store or kept
/// here.
#[derive(Clone, Default)]
pub struct FetchedBlocks(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The blocks that are kept in memory, oldest first.
    kept: VecDeque<Block>,
    /// The total size of `kept`.
    kept_bytes: usize,
    /// The blocks that any attempt has found missing.
    ever_missing: HashSet<Cid>,
    /// The permit to keep blocks in memory.
    permit: Option<OwnedSemaphorePermit>,
}

impl FetchedBlocks {
    pub(super) fn get(&self, id: &Cid) -> Option<Bytes> {
        let blocks = self.0.lock();
        blocks.kept.iter().find(|block| block.cid == *id).map(|block| block.data.clone())
    }

    pub(super) fn has_permit(&self) -> bool {
        self.0.lock().permit.is_some()
    }

    /// Keeps a block in memory, and drops the oldest ones beyond `MAX_KEPT_BYTES`.
    pub(super) fn put(&self, id: Cid, data: Bytes) {
        let mut blocks = self.0.lock();
        blocks.kept_bytes += data.len();
        blocks.kept.push_back(Block { cid: id, data });
        while blocks.kept_bytes > MAX_KEPT_BYTES && blocks.kept.len() > 1 {
            let dropped_bytes = blocks.kept.pop_front().map_or(0, |block| block.data.len());
            debug_assert!(blocks.kept_bytes >= dropped_bytes, "a kept block was not counted");
            blocks.kept_bytes -= dropped_bytes;
        }
    }

    /// Records that blocks are missing. Returns whether any of them was missing before.
    pub(super) fn note_missing(&self, missing_blocks: &[Wanted]) -> bool {
        let mut blocks = self.0.lock();
        let mut is_repeated = false;
        for wanted in missing_blocks {
            is_repeated |= !blocks.ever_missing.insert(wanted.cid);
        }
        is_repeated
    }

    /// Allows this request to keep blocks in memory.
    pub(super) fn set_permit(&self, permit: OwnedSemaphorePermit) {
        self.0.lock().permit = Some(permit);
    }
}
