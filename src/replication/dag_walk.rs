//! Helpers for walking a file's DAG, shared by upload, download and verification.

use std::collections::HashSet;

use super::error::ReplicationError;
use crate::content::{ContentError, Node, inline_block};
use crate::types::{Cid, cid};

/// The number of blocks at which [`VisitedBlocks`] starts over.
const MAX_VISITED_BLOCKS: usize = 65_536;

/// Returns the error with which a callback ends a walk, after it has saved the real one.
pub(crate) fn stopped() -> ContentError {
    ContentError::Io(std::io::Error::other("stopped"))
}

/// Returns the error saved by a callback, if any, or else the result of the walk.
pub(crate) fn outcome(
    saved: Option<ReplicationError>,
    walked: Result<(), ContentError>,
) -> Result<(), ReplicationError> {
    match (saved, walked) {
        (Some(error), _) => Err(error),
        (None, walked) => walked.map_err(|e| ReplicationError::Io(std::io::Error::other(e))),
    }
}

/// Returns a node's non-inline children, each with its block length if the node records it.
pub(crate) fn children(node: &Node) -> Vec<(Cid, Option<u64>)> {
    let is_stored = |id: &Cid| inline_block(id).is_none();
    match node {
        Node::File { links, .. } => links
            .iter()
            .filter(|link| is_stored(&link.cid))
            .map(|link| (link.cid, (link.cid.codec() == cid::RAW).then_some(link.size)))
            .collect(),
        other => other.children().into_iter().filter(is_stored).map(|id| (id, None)).collect(),
    }
}

/// The blocks that a walk has visited. A sparse file can link to the same zero leaf a million
/// times. The set is bounded, so a block may be visited again.
#[derive(Debug, Default)]
pub(crate) struct VisitedBlocks(HashSet<Cid>);

impl VisitedBlocks {
    /// Records `id` and returns true if it was not in the set.
    pub fn first(&mut self, id: &Cid) -> bool {
        if self.0.len() >= MAX_VISITED_BLOCKS {
            self.0.clear();
        }
        self.0.insert(*id)
    }
}
