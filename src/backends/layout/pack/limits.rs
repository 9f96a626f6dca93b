//! Size limits of packs, and the `pack_size=` setting.

use super::format::PackFormat;
use super::label::BLOCK_MAX;
use crate::types::{Block, ByteSize};

/// See [`Limits::small_files`].
pub(super) const FEW: usize = 8;

/// Packs on their way at a time.
pub(super) const UPLOADS_MAX: usize = 4;

/// What goes into packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Larger blocks are the inner backend's; without one all are.
    pub block: Option<usize>,
    /// Bytes of blocks in a pack.
    pub pack: usize,
    /// What new packs are; those that are there may be others.
    pub form: PackFormat,
    /// Fewer small blocks that come together are the inner backend's, too.
    pub least: usize,
}

impl Limits {
    /// A directory of archives has all blocks in them.
    pub fn archives(form: PackFormat, pack: usize) -> Self {
        Self { block: Some(Block::MAX_LEN), pack, form, least: 1 }
    }

    /// No more packs are made: those that are there are read.
    pub fn none(pack: usize) -> Self {
        Self { block: None, pack, form: PackFormat::Car, least: 1 }
    }

    /// Larger blocks are objects of their own.
    pub fn small_blocks(pack: usize) -> Self {
        Self { block: Some(BLOCK_MAX), pack, form: PackFormat::Car, least: 1 }
    }

    /// So are a few that come alone: on a disk a file is flushed as a pack is, goes by one
    /// call, and leaves nothing to repack. Decision 0017.
    pub fn small_files(pack: usize) -> Self {
        Self { least: FEW, ..Self::small_blocks(pack) }
    }
}

/// `pack_size=` of a URL: about so many bytes of blocks make a full pack.
pub(crate) const PACK_SIZE: &str = "pack_size";

/// Without it.
pub(crate) const BYTES: usize = 8 << 20;

/// A pack is made and taken apart in memory.
const SIZES: std::ops::RangeInclusive<usize> = 1 << 20..=64 << 20;

/// Reads [`PACK_SIZE`].
pub(crate) fn size(value: &str) -> Result<usize, String> {
    let size = value.parse::<ByteSize>().ok().and_then(|size| usize::try_from(size.0).ok());
    size.filter(|size| SIZES.contains(size))
        .ok_or_else(|| format!("{PACK_SIZE}={value}: write a size from 1MiB to 64MiB"))
}
