//! The [`SecondCopies`] trait, through which a backend stores important blocks twice.
//!
//! Losing a block that all files depend on would cost far more than that block. A backend that
//! implements the trait keeps such a block in two objects, and can repair one copy from the other.

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};

use crate::error::Result;

/// The result of reading every copy of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copies {
    /// The data of a copy that matches the CID.
    pub intact: Option<Bytes>,
    /// A copy is damaged or missing.
    pub needs_repair: bool,
}

/// Keeps a second copy of a block in another object. A deletion removes both.
#[async_trait]
pub trait SecondCopies: Send + Sync {
    /// Returns whether the block should get a second copy. Makes no request.
    fn wants_second_copy(&self, cid: &Cid) -> bool;

    /// Stores second copies of distinct blocks that are stored already.
    async fn put_second_copies(&self, blocks: &[Block]) -> Result<()>;

    /// Reads and verifies every copy of a block.
    async fn read_copies(&self, cid: &Cid) -> Result<Copies>;

    /// Replaces the damaged and missing copies of a block. An intact one is never touched.
    async fn repair_copies(&self, block: &Block) -> Result<()>;

    /// Rewrites each missing or damaged copy of the marker, the object that holds the backend's ID.
    /// Returns whether any copy needed that.
    async fn repair_marker(&self) -> Result<bool>;

    /// Returns up to `limit` packs that are in use and whose names sort after `after`.
    async fn packs_after(&self, after: &str, limit: usize) -> Result<Vec<String>>;

    /// Verifies the label, the index and the headers of a pack, and rewrites it if one is damaged.
    /// Returns whether it did.
    async fn repair_structure(&self, pack: &str) -> Result<bool>;
}
