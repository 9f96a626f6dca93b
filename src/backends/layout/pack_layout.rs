//! The [`PackLayout`] trait: the operations that only a backend with packs has.

use std::any::Any;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use serde::{Deserialize, Serialize};

use super::second_copies::SecondCopies;
use crate::error::Result;

/// The result of reading a whole pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PackHealth {
    Intact,
    /// Its blocks are intact, but [`SecondCopies::repair_structure`] has work to do.
    WeakStructure,
    /// It is missing, or some of its blocks may be damaged. Only reading each block tells which.
    Damaged,
}

/// The index, grouped reads and maintenance of a backend that stores blocks in packs.
///
/// `Backend::pack_layout` returns it. It has two implementations: the layout itself, and the
/// wrapper that applies middleware to it. No method has a default, so neither can omit one.
#[async_trait]
pub trait PackLayout: Any + Send + Sync {
    /// Returns the name of the pack that holds a block, if it is known. Makes no request.
    fn pack_of(&self, cid: &Cid) -> Option<String>;

    /// Returns the stored length of a pack, if it is known. Makes no request.
    fn pack_len(&self, pack: &str) -> Option<u64>;

    /// Downloads a pack once, and checks its structure and the hash of each block that is not
    /// deleted.
    async fn verify_pack(&self, pack: &str) -> Result<PackHealth>;

    /// Makes a newly opened handle index only this pack, or none, instead of every pack.
    fn index_only(&self, pack: Option<String>);

    /// Makes `presence` rely on the first listing of the packs, for a short-lived reader.
    fn trust_listing(&self);

    /// Like `get` of a whole block, for a reader that may want the blocks stored beside it next.
    async fn get_with_neighbours(&self, cid: &Cid) -> Result<Bytes>;

    /// Returns intact blocks that `is_wanted` selects, from the part of a pack that holds `cid`. It
    /// may return none, and need not include `cid`.
    async fn get_neighbours(
        &self,
        cid: &Cid,
        is_wanted: &(dyn for<'c> Fn(&'c Cid) -> bool + Sync),
    ) -> Result<Vec<Block>>;

    /// Returns the bytes of all blocks and packs, garbage included, without a request. Returns
    /// `estimate` if nothing better is known.
    fn stored_bytes(&self, estimate: u64) -> u64;

    /// Returns the size in bytes of the largest pack of leaves, if leaves are packed.
    fn largest_object(&self) -> Option<usize>;

    /// Returns whether [`Self::maintain`] has work to do. Makes no request.
    fn needs_maintenance(&self) -> bool;

    /// Deletes the packs that were replaced long enough ago, and takes one step to update the
    /// stored index.
    async fn maintain(&self) -> Result<()>;

    /// Rewrites the layout's one mutable object, its head, if that is damaged.
    async fn repair_head(&self) -> Result<()>;

    /// Returns the interface for keeping a second copy of a block, if this backend keeps them.
    fn second_copies(&self) -> Option<&dyn SecondCopies>;
}
