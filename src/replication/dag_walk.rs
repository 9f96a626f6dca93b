//! Helpers for walking a file's DAG, shared by upload, download and verification.
//!
//! The callbacks of `content::walk_post_order` can only return a [`ContentError`]. A callback that
//! meets another error saves it and returns [`stopped`]. [`outcome`] then recovers the saved one.

use std::collections::HashSet;

use cairnfs_base::content::{ContentError, Node, inline_block};
use cairnfs_base::types::{Cid, cid};

use super::error::ReplicationError;

/// The number of blocks at which [`VisitedBlocks`] starts over.
const MAX_VISITED_BLOCKS: usize = 65_536;

/// Returns the error with which a callback ends a walk, after it has saved the real one.
pub(crate) fn stopped() -> ContentError {
    ContentError::Io(std::io::Error::other("stopped"))
}

/// Returns the error saved by a callback, if any, or else the result of the walk.
pub(crate) fn outcome(
    saved_error: Option<ReplicationError>,
    walked: Result<(), ContentError>,
) -> Result<(), ReplicationError> {
    match (saved_error, walked) {
        (Some(error), _) => Err(error),
        (None, walked) => walked.map_err(|e| ReplicationError::Io(std::io::Error::other(e))),
    }
}

/// A link to a stored block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Child {
    pub cid: Cid,
    /// The block's length, if its parent records it.
    pub len: Option<u64>,
}

impl Child {
    /// Returns a link to the block `cid` with `size` bytes of file data. That is the block's length
    /// only for a raw leaf.
    pub fn with_file_size(cid: Cid, size: u64) -> Self {
        Self { cid, len: (cid.codec() == cid::RAW).then_some(size) }
    }

    pub fn is_raw_leaf(&self) -> bool {
        self.cid.codec() == cid::RAW
    }

    /// Returns whether a stored block of `len` bytes can be this one.
    pub fn matches_len(&self, len: u64) -> bool {
        self.len.is_none_or(|expected| expected == len)
    }
}

/// Returns a node's children, without the inline ones.
pub(crate) fn children(node: &Node) -> Vec<Child> {
    let mut children = all_children(node);
    children.retain(|child| inline_block(&child.cid).is_none());
    children
}

/// Returns all of a node's children. An inline one is not stored, but may link to blocks that are.
pub(crate) fn all_children(node: &Node) -> Vec<Child> {
    match node {
        Node::File { links, .. } => {
            links.iter().map(|link| Child::with_file_size(link.cid, link.size)).collect()
        }
        other => other.children().into_iter().map(|cid| Child { cid, len: None }).collect(),
    }
}

/// The blocks that a walk has visited. A sparse file can link to the same zero leaf a million
/// times. The set is bounded, so a block may be visited again.
#[derive(Debug, Default)]
pub(crate) struct VisitedBlocks {
    blocks: HashSet<Cid>,
}

impl VisitedBlocks {
    /// Records `id` and returns true if it was not in the set.
    pub fn insert(&mut self, id: &Cid) -> bool {
        if self.blocks.len() >= MAX_VISITED_BLOCKS {
            self.blocks.clear();
        }
        self.blocks.insert(*id)
    }
}
