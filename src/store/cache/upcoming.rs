//! The cached leaves that sequential readers have yet to read.
//!
//! Readers share half of the cache for the leaves that they prefetch, and eviction spares those.
//! Otherwise many streams would evict each other's leaves, and download them again.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};

use cairnfs_base::types::Cid;
use parking_lot::Mutex;

/// A leaf that a reader will need.
struct UpcomingLeaf {
    /// The leaf's range in the file.
    range: Range<u64>,
    cid: Cid,
}

/// A leaf that eviction may spare.
struct RankedLeaf {
    /// The number of leaves that its reader needs before it.
    rank: usize,
    bytes: u64,
    cid: Cid,
}

/// One reader's leaves, in the order of the file.
#[derive(Default)]
pub struct UpcomingLeaves {
    leaves: Mutex<VecDeque<UpcomingLeaf>>,
}

impl UpcomingLeaves {
    /// Adds a leaf that the reader will need. If it starts before the last one in the list, it
    /// replaces the whole list. If it starts at the same offset, it is ignored.
    pub fn push(&self, range: Range<u64>, leaf: Cid) {
        let mut leaves = self.leaves.lock();
        if leaves.back().is_some_and(|last| range.start < last.range.start) {
            leaves.clear();
        }
        if leaves.back().is_none_or(|last| range.start > last.range.start) {
            leaves.push_back(UpcomingLeaf { range, cid: leaf });
        }
    }

    /// Forgets the leaves that end at or before `offset`.
    pub fn advance_to(&self, offset: u64) {
        let mut leaves = self.leaves.lock();
        let passed = leaves.partition_point(|leaf| leaf.range.end <= offset);
        leaves.drain(..passed);
    }
}

/// The readers of one cache. A reader unregisters by dropping its list.
#[derive(Default)]
pub(crate) struct Readers {
    lists: Mutex<Vec<Weak<UpcomingLeaves>>>,
}

impl Readers {
    /// Returns the readers that still exist and have upcoming leaves.
    fn active_readers(&self) -> Vec<Arc<UpcomingLeaves>> {
        let readers = self.lists.lock();
        readers
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|reader| !reader.leaves.lock().is_empty())
            .collect()
    }

    /// Returns the list for a new reader.
    pub fn register(&self) -> Arc<UpcomingLeaves> {
        let mut readers = self.lists.lock();
        readers.retain(|reader| reader.strong_count() > 0);

        let reader = Arc::default();
        readers.push(Arc::downgrade(&reader));
        reader
    }

    /// Returns how many bytes each reader may prefetch.
    pub fn readahead_share(&self, cache_bytes: u64) -> u64 {
        cache_bytes / 2 / self.active_readers().len().max(1) as u64
    }

    /// Returns the leaves that eviction should spare. They take at most half of the cache, and each
    /// reader's next leaf comes before any reader's second.
    pub fn leaves_to_spare(&self, cache_bytes: u64) -> HashSet<Cid> {
        let mut ranked = Vec::new();
        for reader in self.active_readers() {
            let leaves = reader.leaves.lock();
            for (rank, UpcomingLeaf { range, cid }) in leaves.iter().enumerate() {
                ranked.push(RankedLeaf { rank, bytes: range.end - range.start, cid: *cid });
            }
        }
        ranked.sort_by_key(|leaf| leaf.rank);

        let mut bytes_left = cache_bytes / 2;
        let mut spared = HashSet::new();
        for RankedLeaf { bytes, cid, .. } in ranked {
            if bytes > bytes_left {
                break;
            }
            bytes_left -= bytes;
            spared.insert(cid);
        }
        spared
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn readers_share_half_of_the_cache() {
        let readers = Readers::default();
        let leaf = |reader: u8, number: u8| cid::of_raw(&[reader, number]);
        let [first, second] = [0, 1].map(|reader| {
            let list = readers.register();
            for number in 0..4 {
                let start = u64::from(number) * MIB;
                list.push(start..start + MIB, leaf(reader, number));
            }
            list
        });
        assert_eq!(readers.readahead_share(8 * MIB), 2 * MIB);
        assert_eq!(
            readers.leaves_to_spare(8 * MIB),
            [leaf(0, 0), leaf(0, 1), leaf(1, 0), leaf(1, 1)].into()
        );

        drop(first);
        second.advance_to(3 * MIB - 1);
        assert_eq!(readers.readahead_share(8 * MIB), 4 * MIB);
        assert_eq!(readers.leaves_to_spare(8 * MIB), [leaf(1, 2), leaf(1, 3)].into());

        second.push(0..MIB, leaf(1, 0));
        assert_eq!(readers.leaves_to_spare(8 * MIB), [leaf(1, 0)].into());
    }
}
