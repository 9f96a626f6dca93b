//! The block index, which maps a CID to its location in a segment.
//!
//! The index also stores a *mark* for each pack: the length up to which its blocks are indexed.
//! After a crash, the pack is truncated to its mark.

use std::collections::HashMap;

use cairnfs_base::types::{Checksum, Cid, RangeChecksums, SegmentId};
use serde::{Deserialize, Serialize};

use super::error::Result;

/// The position of a block in a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The segment that contains the block.
    pub segment: SegmentId,
    /// Byte offset of the block data in the segment file.
    pub offset: u64,
    /// Length of the block data in bytes.
    pub len: u32,
}

/// A single update to the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexChange {
    /// Sets the block's location, replacing any earlier one.
    Put(Cid, Location),
    /// Removes the block's entry.
    Remove(Cid),
    /// Sets the indexed length of a pack. A length of 0 removes the mark.
    Mark(SegmentId, u64),
}

/// A pack's indexed length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexMark {
    /// The pack's segment id.
    pub segment: SegmentId,
    /// Length of the indexed prefix in bytes.
    pub len: u64,
}

/// A map from CID to location. It need not be durable by itself, because the volume persists it
/// together with the metadata that refers to the blocks.
pub trait BlockIndex: Send + Sync + 'static {
    /// Returns the location of `cid`, or `None` if the block is not indexed.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn get(&self, cid: &Cid) -> Result<Option<Location>>;

    /// Applies `changes` atomically.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn apply(&self, changes: &[IndexChange]) -> Result<()>;

    /// Like [`BlockIndex::apply`], and keeps the given checksums with the entries that it puts. An
    /// index need not keep them: a block without one is hashed instead.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn apply_with_checksums(
        &self,
        changes: &[IndexChange],
        _checksums: &HashMap<Cid, Checksum>,
    ) -> Result<()> {
        self.apply(changes)
    }

    /// Returns the checksum that was kept with the entry of `cid`.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn checksum(&self, _cid: &Cid) -> Result<Option<Checksum>> {
        Ok(None)
    }

    /// Like [`BlockIndex::apply_with_checksums`], with a checksum for each range of a block. An
    /// index need not keep those: a partial read then checks the whole block.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn apply_with_range_checksums(
        &self,
        changes: &[IndexChange],
        checksums: &HashMap<Cid, RangeChecksums>,
    ) -> Result<()> {
        let whole = checksums.iter().map(|(cid, ranges)| (*cid, ranges.whole())).collect();
        self.apply_with_checksums(changes, &whole)
    }

    /// Returns the checksums of the ranges of `cid`, if they were kept with its entry.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn range_checksums(&self, _cid: &Cid) -> Result<Option<RangeChecksums>> {
        Ok(None)
    }

    /// Replaces the checksums that are kept with the entry of `cid`, if it has an entry.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn set_range_checksums(&self, _cid: &Cid, _checksums: &RangeChecksums) -> Result<()> {
        Ok(())
    }

    /// Returns up to `limit` entries after `after`, ordered by CID bytes.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, Location)>>;

    /// Returns the indexed length of every pack.
    ///
    /// # Errors
    /// [`StoreError::Index`].
    fn marks(&self) -> Result<Vec<IndexMark>>;
}
