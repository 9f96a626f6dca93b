//! Protects individual blocks from garbage collection although no content refers to them.
//!
//! A caller gets a [`RetainedBlocks`] guard, and every collection keeps its blocks until it is
//! dropped.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use cairnfs_base::types::Cid;
use parking_lot::Mutex;

use crate::local::LocalStore;

/// The number of [`RetainedBlocks`] guards for each block. Its lock is taken after all others.
#[derive(Default)]
pub(crate) struct RetainCounts {
    by_block: Mutex<HashMap<Cid, u32>>,
}

impl RetainCounts {
    pub(super) fn contains(&self, block: &Cid) -> bool {
        self.by_block.lock().contains_key(block)
    }
}

/// Keeps blocks in the store until it is dropped. Unlike [`LocalStore::hold`], which suspends
/// garbage collection, it lets all other blocks be collected.
pub struct RetainedBlocks {
    counts: Arc<RetainCounts>,
    blocks: Vec<Cid>,
}

impl Drop for RetainedBlocks {
    fn drop(&mut self) {
        let mut counts = self.counts.by_block.lock();
        for block in &self.blocks {
            debug_assert!(counts.contains_key(block), "a retained block has no count");
            if let Entry::Occupied(mut count) = counts.entry(*block) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }
}

impl LocalStore {
    /// Protects `blocks` until the guard is dropped. A block is safe only if it is found or stored
    /// after this call, because a running pass may already have dropped it.
    pub fn retain(&self, blocks: Vec<Cid>) -> RetainedBlocks {
        let mut counts = self.retained.by_block.lock();
        for block in &blocks {
            *counts.entry(*block).or_default() += 1;
        }
        RetainedBlocks { counts: Arc::clone(&self.retained), blocks }
    }
}
