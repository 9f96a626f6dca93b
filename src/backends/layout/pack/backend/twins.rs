//! Tracks the packed blocks that also exist as separate objects, here called *twins*.
//!
//! A deletion must remove a block in both forms. Twins are rare, and a request for each packed block
//! would nearly always name an object that does not exist. A twin that this record misses stays
//! behind until the next garbage collection lists it.

use std::collections::HashSet;

use cairnfs_base::types::Cid;

/// Beyond this many twins, every block is assumed to be one.
const MAX_TWINS: usize = 16_384;

/// The twins that listings and uploads have shown.
#[derive(Default)]
pub(super) struct Twins {
    blocks: HashSet<Cid>,
    /// Whether a listing of the separate objects has reached its end.
    pub is_listed: bool,
    has_overflowed: bool,
}

impl Twins {
    pub fn insert(&mut self, cid: Cid) {
        if self.blocks.len() < MAX_TWINS {
            self.blocks.insert(cid);
        } else {
            self.has_overflowed = true;
        }
    }

    pub fn may_contain(&self, cid: &Cid) -> bool {
        self.has_overflowed || self.blocks.contains(cid)
    }
}
