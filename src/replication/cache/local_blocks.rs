//! The part of a file's DAG that the local store holds, from which eviction picks blocks to remove.

use std::collections::HashSet;

use cairnfs_base::types::Cid;
use cairnfs_store::Location;

/// A block in the local store.
pub(super) struct StoredBlock {
    pub cid: Cid,
    pub location: Location,
}

/// The locally stored blocks of one file's content.
#[derive(Default)]
pub(super) struct LocalBlocks {
    pub leaves: Vec<StoredBlock>,
    pub nodes: Vec<StoredBlock>,
    /// The blocks that they link to and that are not stored.
    pub missing: Vec<Cid>,
}

impl LocalBlocks {
    /// Returns the stored blocks, leaves first.
    pub fn stored(&self) -> impl Iterator<Item = &StoredBlock> {
        self.leaves.iter().chain(&self.nodes)
    }

    /// Returns the total size of the stored blocks.
    pub fn bytes(&self) -> u64 {
        self.stored().map(|block| u64::from(block.location.len)).sum()
    }

    /// Removes the `spared` leaves from the blocks to evict. If any leaf stays, or more may arrive
    /// because the file `is_being_read`, the nodes stay too: the leaves could not be found without
    /// them.
    pub fn spare(&mut self, spared: &HashSet<Cid>, is_being_read: bool) {
        let leaves_before = self.leaves.len();
        self.leaves.retain(|leaf| !spared.contains(&leaf.cid));
        if is_being_read || self.leaves.len() < leaves_before {
            self.nodes.clear();
        }
    }
}
