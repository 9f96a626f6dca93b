//! Reads an object that a backend stores as the blocks of a `UnixFS` file.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cairnfs_backends::{Backend, ErrorKind, has_encountered_archived};
use cairnfs_base::content::{Node, Profile, parse_node};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

use super::object::Object;
use crate::backup::error::{BackupError, Result};

/// Blocks uploaded per call, and downloaded concurrently.
pub(super) const BATCH_BLOCKS: usize = 16;

/// The size of every leaf but the last.
const LEAF_BYTES: u64 = Profile::UNIXFS_V1_2025.chunk_size as u64;

/// Downloads and verifies a block. One that is missing or corrupt is reported as `Damaged`.
pub(super) async fn fetch_block(backend: &dyn Backend, cid: Cid) -> Result<Bytes> {
    let block = match backend.get(&cid, None).await {
        Err(error) if error.kind == ErrorKind::NotFound && has_encountered_archived(backend) => {
            return Err(BackupError::Damaged(format!("block {cid} is archived or missing")));
        }
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => {
            return Err(BackupError::Damaged(error.message));
        }
        result => Block { cid, data: result? },
    };
    if !block.is_intact() {
        return Err(BackupError::Damaged(format!("block {cid} does not match its hash")));
    }
    Ok(block.data)
}

/// Returns the blocks of an object: each node before its children, and the leaves in order.
pub(super) async fn object_blocks(backend: &dyn Backend, root: Cid) -> Result<Vec<Cid>> {
    let mut blocks = Vec::new();
    let mut stack = vec![root];
    while let Some(id) = stack.pop() {
        blocks.push(id);
        if id.codec() != cid::RAW {
            let node = parse_node(&id, &fetch_block(backend, id).await?)?;
            stack.extend(node.children().into_iter().rev());
        }
    }
    Ok(blocks)
}

pub(super) struct BackendObject {
    backend: Arc<dyn Backend>,
    bridge: Bridge,
    leaves: Vec<Cid>,
    len: u64,
    /// The leaf that was downloaded last, in which the next range is likely to start.
    last_leaf: Mutex<Option<Block>>,
}

impl BackendObject {
    pub fn open(backend: Arc<dyn Backend>, bridge: Bridge, root: Cid) -> Result<Self> {
        let data = bridge.block_on(fetch_block(&*backend, root))?;
        let Node::File { links, size, .. } = parse_node(&root, &data)? else {
            let len = data.len() as u64;
            let last_leaf = Mutex::new(Some(Block { cid: root, data }));
            return Ok(Self { backend, bridge, leaves: vec![root], len, last_leaf });
        };

        let mut leaves = Vec::new();
        for link in links {
            leaves.extend(bridge.block_on(object_blocks(&*backend, link.cid))?);
        }
        leaves.retain(|id| id.codec() == cid::RAW);
        Ok(Self { backend, bridge, leaves, len: size, last_leaf: Mutex::default() })
    }

    async fn leaf(&self, cid: Cid) -> Result<Block> {
        let kept = self.last_leaf.lock().clone().filter(|leaf| leaf.cid == cid);
        match kept {
            Some(leaf) => Ok(leaf),
            None => Ok(Block { cid, data: fetch_block(&*self.backend, cid).await? }),
        }
    }
}

impl Object for BackendObject {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_size(&self) -> u64 {
        BATCH_BLOCKS as u64 * LEAF_BYTES
    }

    fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let first = range.start / LEAF_BYTES;
        let count = range.end.min(self.len).div_ceil(LEAF_BYTES).saturating_sub(first) as usize;
        let wanted = self.leaves.iter().skip(first as usize).take(count).copied();

        let mut data = BytesMut::with_capacity(count * LEAF_BYTES as usize);
        self.bridge.block_on(async {
            let mut downloads = stream::iter(wanted).map(|id| self.leaf(id)).buffered(BATCH_BLOCKS);
            while let Some(leaf) = downloads.next().await.transpose()? {
                data.extend_from_slice(&leaf.data);
                *self.last_leaf.lock() = Some(leaf);
            }
            Ok::<(), BackupError>(())
        })?;

        let position_of = |offset: u64| data.len().min((offset - first * LEAF_BYTES) as usize);
        let positions = position_of(range.start)..position_of(range.end);
        Ok(data.freeze().slice(positions))
    }
}
