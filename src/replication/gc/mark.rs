//! The set of live blocks: a Bloom filter of bounded size, and the walk that fills it.

use std::collections::HashSet;

use bytes::Bytes;
use cairnfs_base::content::{ContentError, inline_block, parse_node};
use cairnfs_base::types::{Cid, cid};
use cairnfs_store::MarkSet;

/// Memory limit of a mark, enough for about 50 million blocks. Beyond that, some garbage is
/// retained.
const MARK_BYTES: u64 = 64 << 20;
/// Limit on remembered nodes whose children are marked, at about 20 bytes each. When it is reached,
/// the set is cleared and nodes may be walked again.
const MAX_VISITED: usize = 512 * 1024;

/// The filter is sized for this many blocks more than the caller expects.
const SPARE_BLOCKS: u64 = 4096;

/// A prefix of a node's digest. See [`key`].
type NodeKey = [u8; 16];

/// The set of live blocks found so far.
pub struct Mark {
    /// A Bloom filter of the marked blocks.
    marks: MarkSet,
    /// The nodes visited by walks that load every node. Unlike `marks`, this set is exact.
    fully_walked: HashSet<NodeKey>,
    /// The same for walks that skip absent nodes, and so may leave descendants unmarked.
    partly_walked: HashSet<NodeKey>,
}

impl Mark {
    /// Creates a mark sized for about `blocks` blocks.
    #[must_use]
    pub fn new(blocks: u64) -> Self {
        Self {
            marks: MarkSet::new(blocks.saturating_add(SPARE_BLOCKS), MARK_BYTES),
            fully_walked: HashSet::new(),
            partly_walked: HashSet::new(),
        }
    }

    /// Marks all blocks of a DAG. `load` fetches a node; in a `partial` walk it may return `None`
    /// to skip an absent one. Memory use is the links of the nodes on one path.
    ///
    /// # Errors
    /// Fails if `load` fails or a node is malformed. No block may then be assumed dead.
    pub fn content<E: From<ContentError>>(
        &mut self,
        root: &Cid,
        partial: bool,
        load: &mut dyn FnMut(&Cid) -> Result<Option<Bytes>, E>,
    ) -> Result<(), E> {
        let mut stack = vec![*root];
        while let Some(id) = stack.pop() {
            self.marks.insert(&id);
            if id.codec() != cid::DAG_PB {
                continue;
            }

            // The CID of an inline node holds the node's data in place of a hash, so a prefix of it
            // does not identify the node. Visits to such nodes are not recorded.
            let block = match inline_block(&id) {
                Some(block) => Some(block),
                None if self.record_visit(&id, partial) => load(&id)?,
                None => None,
            };
            if let Some(block) = block {
                stack.extend(parse_node(&id, &block)?.children());
            }
        }

        Ok(())
    }

    /// Marks all blocks of a DAG whose every node `load` can provide. See [`Mark::content`].
    pub(crate) fn complete_dag<E: From<ContentError>>(
        &mut self,
        root: &Cid,
        load: &mut dyn FnMut(&Cid) -> Result<Option<Bytes>, E>,
    ) -> Result<(), E> {
        let partial = false;
        self.content(root, partial, load)
    }

    /// Marks the blocks of a DAG, and skips the subtree of each node that `load` reports as absent.
    pub fn partial_dag<E: From<ContentError>>(
        &mut self,
        root: &Cid,
        load: &mut dyn FnMut(&Cid) -> Result<Option<Bytes>, E>,
    ) -> Result<(), E> {
        let partial = true;
        self.content(root, partial, load)
    }

    /// Marks one block.
    pub fn block(&mut self, id: &Cid) {
        self.marks.insert(id);
    }

    /// Returns whether the block may be live. False positives are possible, false negatives are
    /// not.
    #[must_use]
    pub fn contains(&self, id: &Cid) -> bool {
        self.marks.contains(id)
    }

    /// Returns true if all descendants of a node are known to be marked.
    #[must_use]
    pub fn is_walked(&self, id: &Cid) -> bool {
        self.fully_walked.contains(&key(id))
    }

    /// Returns whether the filter is saturated, so that some garbage is retained.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.marks.is_saturated()
    }

    /// Returns the underlying filter.
    #[must_use]
    pub fn into_marks(self) -> MarkSet {
        self.marks
    }

    /// Records a visit to a node. Returns false if its children are already marked.
    fn record_visit(&mut self, id: &Cid, partial: bool) -> bool {
        if self.is_walked(id) {
            return false;
        }
        let visited = if partial { &mut self.partly_walked } else { &mut self.fully_walked };
        if visited.len() >= MAX_VISITED {
            visited.clear();
        }
        visited.insert(key(id))
    }
}

/// Returns the first 128 bits of the digest, which is enough to make collisions impractical.
fn key(id: &Cid) -> NodeKey {
    let mut key = [0; 16];
    for (to, from) in key.iter_mut().zip(id.hash().digest()) {
        *to = *from;
    }
    key
}
