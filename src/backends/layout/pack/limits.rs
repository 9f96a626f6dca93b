//! Size limits of packs, and the `pack_size=` setting.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Block, ByteSize};

use super::format::PackFormat;
use super::label::BLOCK_MAX;

/// Minimum number of blocks in a pack on a disk. See [`Limits::small_files`].
pub(super) const MIN_BLOCKS_ON_DISK: usize = 8;

/// Maximum number of concurrent pack uploads.
pub(super) const UPLOADS_MAX: usize = 4;

/// Rules that decide which blocks are packed, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// Largest block that is packed; larger ones are stored in the inner backend. `None` disables
    /// packing.
    pub block: Option<usize>,
    /// Target bytes of block data per pack.
    pub pack: usize,
    /// Format of new packs. Existing packs may use another.
    pub form: PackFormat,
    /// Minimum blocks per pack. Smaller batches are stored in the inner backend.
    pub min_blocks: usize,
}

impl Limits {
    /// Packs every block, for a directory of archives.
    pub fn archives(form: PackFormat, pack: usize) -> Self {
        Self { block: Some(Block::MAX_LEN), pack, form, min_blocks: 1 }
    }

    /// Writes no new packs. Existing ones remain readable.
    pub fn none(pack: usize) -> Self {
        Self { block: None, pack, form: PackFormat::Car, min_blocks: 1 }
    }

    /// Packs small blocks and stores larger ones as separate objects.
    pub fn small_blocks(pack: usize) -> Self {
        Self { block: Some(BLOCK_MAX), pack, form: PackFormat::Car, min_blocks: 1 }
    }

    /// Like [`Self::small_blocks`], but leaves batches of fewer than [`MIN_BLOCKS_ON_DISK`] blocks
    /// unpacked. On a disk, a separate file is flushed just like a pack, is deleted in one call and
    /// needs no compaction. See `src/docs/design/storage.md`.
    pub fn small_files(pack: usize) -> Self {
        Self { min_blocks: MIN_BLOCKS_ON_DISK, ..Self::small_blocks(pack) }
    }
}

/// The number of packs after which the next subfolder begins. They fill one page of most listings.
pub(super) const PACKS_PER_FOLDER: usize = 1000;

/// Returns whether a backend of this kind puts packs in subfolders, because it lists a folder only
/// as a whole. An object store lists from any key on. Directories of archives stay flat, because
/// other tools read them by a pattern.
pub(super) fn uses_subfolders(kind: &str) -> bool {
    matches!(kind, "dir" | "sftp" | "webdav" | "rclone" | "gdrive")
}

/// Returns the number of packs at which a backend of this kind is full. The catalog of a Filecoin
/// data set has a limited size, and the figure leaves a margin for compaction.
pub(super) fn max_packs(kind: &str) -> usize {
    if kind == "filecoin" { 1_000_000 } else { usize::MAX }
}

/// URL parameter for the target bytes of block data per pack.
pub(crate) const PACK_SIZE: &str = "pack_size";

/// Default for `pack_size=`.
pub(crate) const BYTES: usize = 8 << 20;

/// Allowed pack sizes. Packs are built and unpacked in memory.
pub(super) const SIZES: std::ops::RangeInclusive<usize> = 1 << 20..=64 << 20;

/// Parses the value of [`PACK_SIZE`].
pub(crate) fn size(value: &str) -> Result<usize> {
    let expected = || format!("{PACK_SIZE}={value}: write a size from 1MiB to 64MiB");
    let size =
        value.parse::<ByteSize>().map_err(|error| usage(format!("{} ({error})", expected())))?;
    match usize::try_from(size.0) {
        Ok(bytes) if SIZES.contains(&bytes) => Ok(bytes),
        _ => Err(usage(expected())),
    }
}
