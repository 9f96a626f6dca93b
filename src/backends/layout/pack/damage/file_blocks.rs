//! Groups the blocks of an upload by file, so that a file's root is stored right behind its leaves.
//!
//! A file is unreadable without its root. If the roots of many files were adjacent, one bad sector
//! would destroy all of those files.

use std::collections::{BTreeMap, HashMap};

use cairnfs_base::content::parse_node;
use cairnfs_base::types::{Block, Cid};

/// The blocks of one file in an upload, or of several files if they share a leaf. No link leads
/// from one group to another, so each group can be stored on its own at any time.
#[derive(Debug, Clone, Default)]
pub(in crate::layout::pack) struct FileBlocks {
    /// The CID and the length of each large leaf.
    pub leaves: Vec<(Cid, u64)>,
    /// The nodes and the small leaves, which follow the large ones in a pack.
    pub trailer: Vec<Block>,
}

impl FileBlocks {
    /// Divides distinct blocks into groups. Both the groups and their blocks keep the given order.
    ///
    /// `leaves` are the large data blocks, and `trailer` the other blocks. A block whose links
    /// cannot be read gets a group without leaves.
    pub fn group(leaves: &[(Cid, u64)], trailer: &[Block]) -> Vec<Self> {
        // Number the leaves and then the trailer, and join each node with those of its children
        // that are in this upload.
        let cids = leaves.iter().map(|(cid, _)| *cid).chain(trailer.iter().map(|block| block.cid));
        let indices: HashMap<Cid, usize> = cids.zip(0..).collect();

        let mut sets = DisjointSets::new(leaves.len() + trailer.len());
        for (block, index) in trailer.iter().zip(leaves.len()..) {
            let Ok(node) = parse_node(&block.cid, &block.data) else { continue };
            for child in node.children().iter().filter_map(|cid| indices.get(cid)) {
                sets.join(index, *child);
            }
        }

        let mut groups: BTreeMap<usize, Self> = BTreeMap::new();
        for (index, leaf) in leaves.iter().enumerate() {
            groups.entry(sets.representative(index)).or_default().leaves.push(*leaf);
        }
        for (block, index) in trailer.iter().zip(leaves.len()..) {
            groups.entry(sets.representative(index)).or_default().trailer.push(block.clone());
        }
        groups.into_values().collect()
    }

    pub fn bytes(&self) -> u64 {
        let leaves: u64 = self.leaves.iter().map(|(_, len)| len).sum();
        let trailer: u64 = self.trailer.iter().map(|block| block.data.len() as u64).sum();
        leaves + trailer
    }

    pub fn block_count(&self) -> usize {
        self.leaves.len() + self.trailer.len()
    }
}

/// A union-find structure over indices.
struct DisjointSets {
    /// For each index, an earlier one of its set, or the index itself.
    parents: Vec<usize>,
}

impl DisjointSets {
    fn new(len: usize) -> Self {
        Self { parents: (0..len).collect() }
    }

    /// Returns the lowest index in the set of `index`.
    fn representative(&mut self, mut index: usize) -> usize {
        while self.parents[index] != index {
            // Path halving: link to the grandparent, which shortens later searches.
            self.parents[index] = self.parents[self.parents[index]];
            index = self.parents[index];
        }
        index
    }

    fn join(&mut self, first: usize, second: usize) {
        let first = self.representative(first);
        let second = self.representative(second);
        self.parents[first.max(second)] = first.min(second);
    }
}
