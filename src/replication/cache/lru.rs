//! Selects the least recently used pins of a scan in bounded memory.
//!
//! A pin is the unit of eviction.

use std::collections::BinaryHeap;

use cairnfs_base::types::Cid;

/// A pin and the time of its last use. Entries are ordered by that time, so that the heap drops the
/// most recent one first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LruEntry {
    /// The time of the last use, in microseconds.
    pub last_used_us: u64,
    pub root: Cid,
}

/// A bounded heap that keeps the least recently used entries.
pub(super) struct LruHeap {
    heap: BinaryHeap<LruEntry>,
    capacity: usize,
}

impl LruHeap {
    pub fn new(capacity: usize) -> Self {
        Self { heap: BinaryHeap::new(), capacity }
    }

    /// Adds an entry. If that exceeds the capacity, drops the most recently used one.
    pub fn offer(&mut self, entry: LruEntry) {
        self.heap.push(entry);
        if self.heap.len() > self.capacity {
            self.heap.pop();
        }
    }

    /// Returns the roots, least recently used first.
    pub fn into_sorted_roots(self) -> Vec<Cid> {
        self.heap.into_sorted_vec().into_iter().map(|entry| entry.root).collect()
    }
}
