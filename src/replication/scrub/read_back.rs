//! Verifies a replica by downloading and hashing every block.
//!
//! Nodes are hashed at once, because the walk follows their links. Leaves are hashed in batches
//! where that is faster, so a corrupt one may be noticed only some blocks later.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::{Backend, ErrorKind};
use cairnfs_base::content::{ContentError, walk_post_order};
use cairnfs_base::types::{Block, Cid, cid, sha256};

use crate::backend::calls::BackendCalls;
use crate::dag_walk::{VisitedBlocks, stopped};
use crate::error::{ReplicationError, Result};
use crate::shared::Shared;

/// A batch of at least this many leaves is hashed together with those of other workers. For a
/// smaller one, waiting for them costs more than it saves.
const MIN_SHARED_BATCH: usize = 3;

/// The result of verifying a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Found {
    /// Every block is present and matches its hash.
    Good,
    /// The backend reports every block as present, and the sampled ones match their hashes.
    Sound,
    /// A block does not match its hash.
    Wrong,
    /// A block is missing.
    Missing,
}

/// The result of reading a replica, in full or in part.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inspection {
    pub found: Found,
    pub bytes_read: u64,
}

/// Raw leaves that wait to be hashed in one batch. They have no links that the walk would follow.
struct UnhashedLeaves<'a> {
    shared: &'a Shared,
    calls: &'a BackendCalls,
    blocks: Vec<Block>,
    /// The memory limit for one batch.
    max_bytes: usize,
}

impl<'a> UnhashedLeaves<'a> {
    fn new(shared: &'a Shared, calls: &'a BackendCalls) -> Self {
        let is_large_upload = false;
        let max_bytes = shared.worker_memory(is_large_upload).bytes;
        Self { shared, calls, blocks: Vec::new(), max_bytes }
    }

    /// Hashes a block, or adds it to the batch and hashes that once it is full. Returns `data`,
    /// unless this block or an earlier one of the batch has been found corrupt.
    fn check(&mut self, cid: &Cid, data: Bytes) -> Result<Option<Bytes>> {
        let batch_len = sha256::batch_len(data.len()).min(self.max_bytes / data.len().max(1));
        let block = Block { cid: *cid, data: data.clone() };
        if cid.codec() != cid::RAW || batch_len < 2 {
            return Ok(block.is_intact().then_some(data));
        }

        self.blocks.push(block);
        if self.blocks.len() >= batch_len && !self.hash_batch()? {
            return Ok(None);
        }
        Ok(Some(data))
    }

    /// Empties the batch, and returns whether all of it was intact.
    fn hash_batch(&mut self) -> Result<bool> {
        let blocks = std::mem::take(&mut self.blocks);
        if blocks.len() < MIN_SHARED_BATCH {
            return Ok(blocks.iter().all(Block::is_intact));
        }
        self.calls.wait(async { Ok(self.shared.fetcher.are_intact(blocks).await) })
    }
}

/// Downloads a replica and hashes every block, except the `verified` ones and their descendants.
pub(crate) fn read_back(
    shared: &Shared,
    backend: &Arc<dyn Backend>,
    calls: &BackendCalls,
    root: &Cid,
    verified: &HashSet<Cid>,
) -> Result<Inspection> {
    // The error of a failed call, which says nothing about the replica.
    let mut failure = None;
    let mut bytes_read = 0;
    let mut visited = VisitedBlocks::default();
    let mut leaves = UnhashedLeaves::new(shared, calls);

    let mut should_enter =
        |id: &Cid| Ok((id == root || !verified.contains(id)) && visited.insert(id));
    let mut load = |id: &Cid| {
        let checked = calls.wait(backend.get(id, None)).and_then(|data| leaves.check(id, data));
        match checked {
            Ok(Some(data)) => {
                bytes_read += data.len() as u64;
                Ok(data)
            }
            Ok(None) => Err(ContentError::Mismatch(*id)),
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                Err(ContentError::Mismatch(*id))
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
                Err(ContentError::Missing(*id))
            }
            Err(error) => {
                failure = Some(error);
                Err(stopped())
            }
        }
    };
    let walked = walk_post_order(root, &mut should_enter, &mut load, &mut |_, _| Ok(()));

    if let Some(error) = failure {
        return Err(error);
    }
    // The last batch of leaves is still unhashed, and corruption outranks a missing block.
    let found = match walked {
        Ok(()) | Err(ContentError::Missing(_)) if !leaves.hash_batch()? => Found::Wrong,
        Ok(()) => Found::Good,
        Err(ContentError::Mismatch(_)) => Found::Wrong,
        Err(ContentError::Missing(_)) => Found::Missing,
        Err(error) => return Err(ReplicationError::Io(std::io::Error::other(error))),
    };
    Ok(Inspection { found, bytes_read })
}
