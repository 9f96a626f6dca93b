//! The latest downloads for which the local store had no space.
//!
//! An application reads one block of file data in several small requests. If the block were not
//! kept in memory, each of them would download it again.

use std::collections::VecDeque;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use parking_lot::Mutex;

/// The limit on the number of blocks. It is low, because each read searches them linearly.
const MAX_BLOCKS: usize = 64;

/// A small in-memory queue of verified blocks, from which the oldest are dropped.
pub(super) struct UnstoredBlocks {
    /// The blocks, oldest first.
    blocks: Mutex<VecDeque<Block>>,
    max_bytes: usize,
}

impl UnstoredBlocks {
    pub fn new(max_bytes: u64) -> Self {
        Self { blocks: Mutex::default(), max_bytes: (max_bytes as usize).max(Block::MAX_LEN) }
    }

    /// Remembers a verified block, and forgets the oldest ones beyond the limits.
    pub fn add(&self, block: &Block) {
        // The data may be a slice of a larger download, all of which it would keep in memory.
        let copy = Block { cid: block.cid, data: Bytes::copy_from_slice(&block.data) };

        let mut blocks = self.blocks.lock();
        blocks.retain(|other| other.cid != copy.cid);
        blocks.push_back(copy);

        let mut bytes: usize = blocks.iter().map(|block| block.data.len()).sum();
        while bytes > self.max_bytes || blocks.len() > MAX_BLOCKS {
            bytes -= blocks.pop_front().map_or(0, |oldest| oldest.data.len());
        }
    }

    pub fn get(&self, cid: &Cid) -> Option<Bytes> {
        let blocks = self.blocks.lock();
        blocks.iter().find(|block| block.cid == *cid).map(|block| block.data.clone())
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.lock().is_empty()
    }

    pub fn clear(&self) {
        self.blocks.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_blocks_stay_in_memory() {
        for (len, fitting) in [(1 << 20, 3), (100, MAX_BLOCKS)] {
            let unstored = UnstoredBlocks::new(3 << 20);
            let blocks: Vec<Block> =
                (0..fitting + 2).map(|n| Block::raw(vec![n as u8; len].into())).collect();
            blocks.iter().for_each(|block| unstored.add(block));

            for (index, block) in blocks.iter().enumerate() {
                assert!(unstored.get(&block.cid) == (index >= 2).then(|| block.data.clone()));
            }
        }
    }
}
