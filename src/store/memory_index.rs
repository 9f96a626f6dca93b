//! A block index in memory, for tests.

use std::collections::BTreeMap;
use std::ops::Bound;

use cairnfs_base::types::{Cid, SegmentId};
use parking_lot::RwLock;

use crate::error::Result;
use crate::index::{BlockIndex, IndexChange, IndexMark, Location};

/// A [`BlockIndex`] that stores nothing on disk.
#[derive(Debug, Default)]
pub struct MemoryIndex {
    state: RwLock<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Keyed by CID bytes, to match the order of [`BlockIndex::page`].
    blocks: BTreeMap<Vec<u8>, (Cid, Location)>,
    marks: BTreeMap<SegmentId, u64>,
}

impl BlockIndex for MemoryIndex {
    fn get(&self, cid: &Cid) -> Result<Option<Location>> {
        Ok(self.state.read().blocks.get(&cid.to_bytes()).map(|(_, location)| *location))
    }

    fn apply(&self, changes: &[IndexChange]) -> Result<()> {
        let mut state = self.state.write();
        for change in changes {
            match change {
                IndexChange::Put(cid, location) => {
                    state.blocks.insert(cid.to_bytes(), (*cid, *location));
                }
                IndexChange::Remove(cid) => {
                    state.blocks.remove(&cid.to_bytes());
                }
                IndexChange::Mark(segment, 0) => {
                    state.marks.remove(segment);
                }
                IndexChange::Mark(segment, len) => {
                    state.marks.insert(*segment, *len);
                }
            }
        }

        Ok(())
    }

    fn page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, Location)>> {
        let state = self.state.read();
        let start = after.map_or(Bound::Unbounded, |cid| Bound::Excluded(cid.to_bytes()));
        let rows = state.blocks.range((start, Bound::Unbounded)).take(limit);
        Ok(rows.map(|(_, entry)| *entry).collect())
    }

    fn marks(&self) -> Result<Vec<IndexMark>> {
        let state = self.state.read();
        Ok(state.marks.iter().map(|(&segment, &len)| IndexMark { segment, len }).collect())
    }
}
