//! Helpers for walking the DAG of a content, shared by upload, download and verification.

use std::collections::HashSet;

use super::error::ReplicationError;
use crate::content::{ContentError, Node, inline_block};
use crate::types::{Cid, cid};

pub(crate) fn stopped() -> ContentError {
    ContentError::Io(std::io::Error::other("stopped"))
}

/// The error that a callback kept, or the walk's own.
pub(crate) fn outcome(
    kept: Option<ReplicationError>,
    walked: Result<(), ContentError>,
) -> Result<(), ReplicationError> {
    match (kept, walked) {
        (Some(error), _) => Err(error),
        (None, walked) => walked.map_err(|e| ReplicationError::Io(std::io::Error::other(e))),
    }
}

/// A node's children, with the length of the block where the node says it.
pub(crate) fn children(node: &Node) -> Vec<(Cid, Option<u64>)> {
    let outside = |id: &Cid| inline_block(id).is_none();
    match node {
        Node::File { links, .. } => links
            .iter()
            .filter(|link| outside(&link.cid))
            .map(|link| (link.cid, (link.cid.codec() == cid::RAW).then_some(link.size)))
            .collect(),
        other => other.children().into_iter().filter(outside).map(|id| (id, None)).collect(),
    }
}

/// Blocks that a walk met already: a sparse file links to one leaf of zeros a
/// million times. Bounded: what is forgotten is read again.
#[derive(Debug, Default)]
pub(crate) struct VisitedBlocks(HashSet<Cid>);

impl VisitedBlocks {
    /// Whether it is new.
    pub fn first(&mut self, id: &Cid) -> bool {
        if self.0.len() >= 65_536 {
            self.0.clear();
        }
        self.0.insert(*id)
    }
}
