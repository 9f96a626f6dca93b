//! In-memory cache of small blocks, and of the locations verified since the store was opened.
//!
//! Every read from the disk is verified. The cache remembers the result by location, and holds on
//! to a few large blocks while they are streamed.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::types::{Cid, SegmentId};
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use crate::index::Location;
use crate::options::StoreOptions;

/// Larger blocks are left to the kernel's page cache: most are file leaves
/// that a stream reads once.
const MAX_CACHED_BLOCK_BYTES: usize = 64 * 1024;
/// Large blocks retained after their first read, enough to cover the kernel's readahead.
const STREAM_SLOTS: usize = 8;
/// The number of corrupt locations that are remembered.
const CORRUPT_ENTRIES: usize = 4096;
/// Approximate memory overhead of a cache entry.
const ENTRY_BYTES: u64 = 160;

/// The block size that is assumed in order to estimate how many blocks the cache will hold.
const TYPICAL_BLOCK_BYTES: u64 = 4096;

/// Charges each cached block its length plus the overhead of its entry.
#[derive(Clone)]
struct ByteWeighter;

impl Weighter<Cid, Bytes> for ByteWeighter {
    fn weight(&self, _: &Cid, data: &Bytes) -> u64 {
        data.len() as u64 + ENTRY_BYTES
    }
}

/// Holds the data of a large block for concurrent readers. The first one fills it, and keeps it
/// locked while it reads and verifies the block.
type Slot = Arc<Mutex<Option<Bytes>>>;

/// A large block that was read recently.
struct StreamedBlock {
    cid: Cid,
    slot: Slot,
}

/// The start of a block in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Position {
    segment: SegmentId,
    offset: u64,
}

impl From<&Location> for Position {
    fn from(location: &Location) -> Self {
        Self { segment: location.segment, offset: location.offset }
    }
}

/// Saves repeated reads of small blocks, and repeated hashing of large ones.
pub(crate) struct ReadCache {
    /// The locations that had the right bytes, so that a write of the same block can be
    /// deduplicated against them. A reader verifies them again.
    verified: Cache<Position, ()>,
    /// The locations that failed their hash. Their checksums are no longer trusted.
    corrupt: Cache<Position, ()>,
    /// The data of small blocks.
    blocks: Cache<Cid, Bytes, ByteWeighter>,
    /// The large blocks that were read most recently; see [`ReadCache::shared_slot`].
    streamed: Mutex<VecDeque<StreamedBlock>>,
}

impl ReadCache {
    pub fn new(options: &StoreOptions) -> Self {
        let estimated_blocks =
            (options.cache_bytes / TYPICAL_BLOCK_BYTES).clamp(16, 1 << 20) as usize;
        Self {
            verified: Cache::new(options.verified_entries.max(16)),
            corrupt: Cache::new(CORRUPT_ENTRIES),
            blocks: Cache::with_weighter(estimated_blocks, options.cache_bytes, ByteWeighter),
            streamed: Mutex::default(),
        }
    }

    /// Returns the cached bytes and the number of verified locations.
    pub fn usage(&self) -> (u64, u64) {
        (self.blocks.weight(), self.verified.len() as u64)
    }

    pub fn is_verified(&self, location: &Location) -> bool {
        self.verified.get(&Position::from(location)).is_some()
    }

    pub fn set_verified(&self, location: &Location) {
        if !self.is_verified(location) {
            self.verified.insert(Position::from(location), ());
        }
    }

    pub fn is_corrupt(&self, location: &Location) -> bool {
        self.corrupt.contains_key(&Position::from(location))
    }

    pub fn set_corrupt(&self, location: &Location) {
        self.corrupt.insert(Position::from(location), ());
    }

    pub fn get(&self, cid: &Cid) -> Option<Bytes> {
        self.blocks.get(cid)
    }

    /// Returns the slot of a recently read large block, or a new, empty one. Returns `None` instead
    /// of a new slot if the block is small enough to cache.
    ///
    /// Sequential reads are not aligned to leaves, so two concurrent requests often need the same
    /// leaf. Without the slot, both would read and hash it.
    pub fn shared_slot(&self, cid: &Cid, location: &Location) -> Option<Slot> {
        let mut streamed = self.streamed.lock();
        if let Some(block) = streamed.iter().find(|block| block.cid == *cid) {
            return Some(Arc::clone(&block.slot));
        }
        if Self::is_cacheable(location.len as usize) {
            return None;
        }

        let slot = Slot::default();
        streamed.truncate(STREAM_SLOTS - 1);
        streamed.push_front(StreamedBlock { cid: *cid, slot: Arc::clone(&slot) });
        Some(slot)
    }

    /// Returns whether a block of `len` bytes is small enough to cache.
    pub const fn is_cacheable(len: usize) -> bool {
        len <= MAX_CACHED_BLOCK_BYTES
    }

    pub fn put(&self, cid: &Cid, data: &Bytes) {
        if Self::is_cacheable(data.len()) {
            // A slice would keep all of its download or pack in memory.
            self.blocks.insert(*cid, Bytes::copy_from_slice(data));
        }
    }

    /// Drops a block's cached data, and the record that `location` was verified.
    pub fn forget(&self, cid: &Cid, location: Option<&Location>) {
        self.blocks.remove(cid);
        self.streamed.lock().retain(|block| block.cid != *cid);
        if let Some(location) = location {
            self.verified.remove(&Position::from(location));
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    #[test]
    fn cached_block_does_not_retain_its_source_buffer() {
        let cache = ReadCache::new(&StoreOptions::default());
        let download = Bytes::from(vec![7; 1 << 20]);
        let id = cid::of_raw(&download[..100]);
        cache.put(&id, &download.slice(..100));
        assert_eq!(cache.get(&id).unwrap(), download[..100]);
        assert!(download.is_unique());
    }
}
