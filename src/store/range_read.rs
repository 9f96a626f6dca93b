//! Reads a part of a large block without reading all of it.
//!
//! A CID can only verify a whole block. The index therefore keeps a checksum for each range of a
//! large block, and a partial read verifies just the ranges that it touches.

use std::ops::Range;

use cairnfs_base::runtime::buffers;
use cairnfs_base::types::{Checksum, Cid, RangeChecksums};

use super::error::Result;
use super::index::Location;
use super::local::LocalStore;

impl LocalStore {
    /// Fills `buf` from `offset` in a block. Returns false if the block has no range checksums or
    /// they do not match, in which case the caller must check the whole block.
    ///
    /// Every read verifies its ranges again. If the disk had damaged a range since an earlier read,
    /// an edit of the file could copy the damage into a new leaf, whose hash would make it look
    /// valid.
    pub(super) fn read_ranges(
        &self,
        cid: &Cid,
        location: Location,
        offset: usize,
        buf: &mut [u8],
    ) -> Result<bool> {
        if buf.is_empty() || !Checksum::is_kept_for(location.len as usize) {
            return Ok(false);
        }
        let wanted = offset..offset + buf.len();
        self.retry_if_moved(cid, location, |location| self.fill_ranges(cid, location, &wanted, buf))
    }

    /// Stores the range checksums of a verified block whose own are missing or damaged, so that its
    /// next partial read need not check all of it. Earlier releases stored none.
    pub(super) fn add_range_checksums(&self, cid: &Cid, data: &[u8]) {
        // A pending block gets its checksums when it is indexed.
        if Checksum::is_kept_for(data.len())
            && self.packs.pending_location(cid).is_none()
            && let Err(error) = self.index.set_range_checksums(cid, &RangeChecksums::of(data))
        {
            tracing::debug!(%error, %cid, "cannot store the checksums of a block");
        }
    }

    /// Reads the `wanted` bytes of the block at `location`. Returns whether they could be verified.
    fn fill_ranges(
        &self,
        cid: &Cid,
        location: &Location,
        wanted: &Range<usize>,
        buf: &mut [u8],
    ) -> Result<bool> {
        debug_assert_eq!(wanted.len(), buf.len(), "the buffer does not match the range");

        let len = location.len as usize;
        if wanted.end > len || self.cache.is_corrupt(location) {
            return Ok(false);
        }
        let Some(checksums) = self.index.range_checksums(cid)? else { return Ok(false) };

        // Checksums cover whole ranges, so the read is widened to their boundaries. A request that
        // is already aligned, as those of a sequential reader are, needs no second buffer.
        let widened = RangeChecksums::widen(wanted, len);
        let start = widened.start as u64;
        let is_intact = if widened == *wanted {
            self.files.read(cid, location, start, buf)?;
            checksums.verify(widened.start, buf)
        } else {
            let read = |ranges: &mut [u8]| self.files.read(cid, location, start, ranges);
            let ranges = buffers::filled(widened.len(), read)?;
            buf.copy_from_slice(&ranges[wanted.start - widened.start..][..wanted.len()]);
            checksums.verify(widened.start, &ranges)
        };

        if !is_intact {
            // An earlier check of this block no longer holds.
            self.cache.forget(cid, Some(location));
        }
        Ok(is_intact)
    }
}
