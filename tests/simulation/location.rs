//! A place that can fail in every way.

use std::collections::{BTreeMap, BTreeSet};

use cairnfs::types::{BackendId, Cid};

/// Leaves of all contents together: few, so that many contents share some.
pub const LEAVES: usize = 12;

/// What really lies there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockState {
    Good,
    Rotten,
}

/// A block: the root of a content, or one of what roots link to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Block {
    Root(Cid),
    Leaf(usize),
}

/// What a content's root links to: it follows from its CID. Some are one block.
pub fn leaves(root: &Cid) -> impl Iterator<Item = usize> {
    let digest = root.hash().digest();
    let count = usize::from(digest[0] % 4);
    digest[1..=count].iter().map(|byte| usize::from(*byte) % LEAVES)
}

/// All blocks of a content, in the order in which they are sent.
pub fn blocks(root: &Cid) -> impl Iterator<Item = Block> {
    leaves(root).map(Block::Leaf).chain([Block::Root(*root)])
}

/// A simulated place; the first one is the local store.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fault of its own")]
pub struct Location {
    pub id: BackendId,
    pub domain: String,
    pub tier: Option<&'static str>,
    /// Small contents are held back there for so long, in seconds.
    pub gather: u64,
    /// What it costs, against others.
    pub price: u64,
    /// The volume has it.
    pub member: bool,
    /// Roots that lie there while the volume does not have it.
    pub aside: BTreeMap<Cid, BlockState>,
    pub up: bool,
    /// Since when the daemon could know that it is away: the clock was not set since.
    pub away_at: u64,
    /// When it came back after its copies had been given up.
    pub doubted_at: u64,
    pub full: bool,
    /// Says yes and stores nothing.
    pub lies: bool,
    /// In percent of calls: refused, and done but reported as failed.
    pub refuses: u8,
    pub applied_then_failed: u8,
    /// Times as slow as others.
    pub slow: u64,
    /// Reading there costs: its copies are audited.
    pub audits: bool,
    pub truth: BTreeMap<Cid, BlockState>,
    pub leaves: [Option<BlockState>; LEAVES],
    /// Blocks that faults took, or that it said to have and has not.
    pub harmed: BTreeSet<Block>,
    /// When a good copy was read there last, and when it said yes to one.
    pub read: BTreeMap<Cid, u64>,
    pub stored: BTreeMap<Cid, u64>,
    /// When it is collected next, and what the last mark found dead there: since when, by
    /// the clock's seconds.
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

    /// Blocks come, change and go.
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

    /// All blocks are there, whatever their bytes.
    pub fn has(&self, root: &Cid) -> bool {
        blocks(root).all(|block| self.block(&block).is_some())
    }

    /// Puts what is missing, a root last; `repair` replaces what is bad, too. It is cut off
    /// after `most` blocks: false then.
    pub fn put(&mut self, root: &Cid, repair: bool, most: usize) -> bool {
        let lacks = |there: Option<BlockState>| match there {
            None => true,
            // What is there with the right length is success, also when it is wrong.
            Some(bytes) => repair && bytes == BlockState::Rotten,
        };
        let missing: Vec<Block> = blocks(root).filter(|block| lacks(self.block(block))).collect();
        for block in missing.iter().take(most) {
            self.harmed.remove(block);
            self.set(*block, Some(BlockState::Good));
        }
        missing.len() <= most
    }

    /// It said that it has all of a content.
    pub fn claimed(&mut self, root: &Cid) {
        let missing = blocks(root).filter(|block| self.block(block).is_none());
        let missing: Vec<Block> = missing.collect();
        self.harmed.extend(missing);
    }

    /// All faults end.
    pub fn heal(&mut self) {
        (self.up, self.full, self.lies) = (true, false, false);
        (self.refuses, self.applied_then_failed, self.slow) = (0, 0, 1);
    }
}
