//! A simulated storage location with injectable faults.

use std::collections::{BTreeMap, BTreeSet};

use cairnfs_base::types::{BackendId, Cid};

/// Number of distinct leaf blocks. It is small so that many pins share leaves.
pub const LEAVES: usize = 12;

/// The actual state of a stored block, regardless of what the metadata records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockState {
    Good,
    Rotten,
}

/// A pin's root block, or a leaf that roots link to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Block {
    Root(Cid),
    Leaf(usize),
}

/// Returns the leaves of a pin, derived from its CID. A single-block pin has none.
pub fn leaves(root: &Cid) -> impl Iterator<Item = usize> {
    let digest = root.hash().digest();
    let count = usize::from(digest[0] % 4);
    digest[1..=count].iter().map(|byte| usize::from(*byte) % LEAVES)
}

/// Returns all blocks of a pin in upload order.
pub fn blocks(root: &Cid) -> impl Iterator<Item = Block> {
    leaves(root).map(Block::Leaf).chain([Block::Root(*root)])
}

/// A simulated location. The first one in a world is the local store.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fault of its own")]
pub struct Location {
    pub id: BackendId,
    pub domain: String,
    pub tier: Option<&'static str>,
    /// How long small uploads are delayed for batching, in seconds.
    pub gather: u64,
    /// Relative storage price.
    pub price: u64,
    /// Whether the backend is part of the volume.
    pub member: bool,
    /// Roots that remain on the backend while it is not part of the volume.
    pub aside: BTreeMap<Cid, BlockState>,
    pub up: bool,
    /// Earliest time from which the daemon can measure the outage. Clock jumps reset it.
    pub away_at: u64,
    /// When the backend returned after its replicas were written off.
    pub doubted_at: u64,
    pub full: bool,
    /// Acknowledges uploads without storing them.
    pub lies: bool,
    /// Percentage of calls that are rejected. `applied_then_failed` is the percentage that take
    /// effect but report a failure.
    pub refuses: u8,
    pub applied_then_failed: u8,
    /// Latency multiplier.
    pub slow: u64,
    /// Reads are expensive, so replicas are audited by sampling.
    pub audits: bool,
    pub truth: BTreeMap<Cid, BlockState>,
    pub leaves: [Option<BlockState>; LEAVES],
    /// Blocks that faults destroyed, or that the backend acknowledged without storing.
    pub harmed: BTreeSet<Block>,
    /// Time of the last successful read of each pin. `stored` has the last acknowledged upload.
    pub read: BTreeMap<Cid, u64>,
    pub stored: BTreeMap<Cid, u64>,
    /// Time of the next GC pass. `condemned` maps each block that the last pass found dead to the
    /// wall-clock second when it was first found dead.
    pub collected_at: u64,
    pub condemned: BTreeMap<Block, i64>,
}

impl Location {
    pub fn new(id: BackendId, domain: String) -> Self {
        Self {
            id,
            domain,
            tier: None,
            gather: 0,
            price: 0,
            member: true,
            aside: BTreeMap::new(),
            up: true,
            away_at: 0,
            doubted_at: 0,
            read: BTreeMap::new(),
            stored: BTreeMap::new(),
            full: false,
            lies: false,
            refuses: 0,
            applied_then_failed: 0,
            slow: 1,
            audits: false,
            truth: BTreeMap::new(),
            leaves: [None; LEAVES],
            harmed: BTreeSet::new(),
            collected_at: 0,
            condemned: BTreeMap::new(),
        }
    }

    pub fn block(&self, block: &Block) -> Option<BlockState> {
        match block {
            Block::Root(root) => self.truth.get(root).copied(),
            Block::Leaf(number) => self.leaves[*number],
        }
    }

    /// Sets the state of a block, or deletes it if `bytes` is `None`.
    pub fn set(&mut self, block: Block, bytes: Option<BlockState>) {
        match (block, bytes) {
            (Block::Leaf(number), _) => self.leaves[number] = bytes,
            (Block::Root(root), Some(bytes)) => {
                self.truth.insert(root, bytes);
            }
            (Block::Root(root), None) => {
                self.truth.remove(&root);
            }
        }
    }

    pub fn is_good(&self, root: &Cid) -> bool {
        self.truth.get(root) == Some(&BlockState::Good)
            && leaves(root).all(|number| self.leaves[number] == Some(BlockState::Good))
    }

    /// Returns whether all blocks of `root` are present, intact or not.
    pub fn has(&self, root: &Cid) -> bool {
        blocks(root).all(|block| self.block(&block).is_some())
    }

    /// Stores the missing blocks, root last. With `repair`, also replaces corrupt ones. Returns
    /// `false` if the upload was interrupted after `most` blocks.
    pub fn put(&mut self, root: &Cid, repair: bool, most: usize) -> bool {
        let lacks = |there: Option<BlockState>| match there {
            None => true,
            // An existing block of the right length counts as stored, even if it is corrupt.
            Some(bytes) => repair && bytes == BlockState::Rotten,
        };
        let missing: Vec<Block> = blocks(root).filter(|block| lacks(self.block(block))).collect();
        for block in missing.iter().take(most) {
            self.harmed.remove(block);
            self.set(*block, Some(BlockState::Good));
        }
        missing.len() <= most
    }

    /// Records that the backend acknowledged all of `root`, so any missing block is a fault.
    pub fn claimed(&mut self, root: &Cid) {
        let missing = blocks(root).filter(|block| self.block(block).is_none());
        let missing: Vec<Block> = missing.collect();
        self.harmed.extend(missing);
    }

    /// Clears all faults.
    pub fn heal(&mut self) {
        (self.up, self.full, self.lies) = (true, false, false);
        (self.refuses, self.applied_then_failed, self.slow) = (0, 0, 1);
    }
}
