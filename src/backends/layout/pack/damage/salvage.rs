//! Finds the intact blocks of a pack that has unreadable sectors or has lost its label.
//!
//! Unreadable sectors are isolated by bisection and read as zeros. Without a label, blocks are
//! located through the index at the end of the CAR file, which gives the offset of each section.

use std::ops::Range;

use bytes::Bytes;
use cairnfs_base::content::car::{V2_DATA_OFFSET, read_index};
use cairnfs_base::runtime::progress;

use crate::error::{ErrorKind, Result};
use crate::layout::pack::car::{Sections, scan_sections};
use crate::layout::pack::label::{BLOCKS_MAX, lost};
use crate::layout::pack::store::PackStore;

/// A range of this size that cannot be read is not divided further.
const SECTOR_BYTES: u64 = 4096;
/// Maximum number of failed reads in one pack. A failing disk takes seconds for each.
const FAILED_READS_MAX: usize = 256;
/// The first bytes of a pack's index: the varint of `MultihashIndexSorted`.
const INDEX_START: [u8; 2] = [0x81, 0x08];
/// More than the largest index, whose rows have a digest of at most 64 bytes and an offset.
const INDEX_BYTES_MAX: usize = BLOCKS_MAX * 80;

/// Reads a range that is within a pack, with zeros in place of unreadable sectors. Returns `None`
/// if the pack does not exist.
pub(in crate::layout::pack) async fn read_around_damage(
    store: &dyn PackStore,
    name: &str,
    range: Range<u64>,
) -> Result<Option<Bytes>> {
    // A range that fails is halved. `ends` is the stack of the ends of the ranges left to read.
    let mut recovered = Vec::new();
    let mut failed_reads = 0;
    let mut ends = vec![range.end];
    while let Some(end) = ends.pop() {
        let start = range.start + recovered.len() as u64;
        match store.read(name, Some(start..end)).await {
            Ok(Some(bytes)) if range == (start..end) => return Ok(Some(bytes)),
            Ok(Some(bytes)) => recovered.extend_from_slice(&bytes),
            Ok(None) => return Ok(None),
            Err(error) if error.kind == ErrorKind::Corrupt => {
                failed_reads += 1;
                let middle = start + ((end - start) / 2).next_multiple_of(SECTOR_BYTES);
                if end - start > SECTOR_BYTES && failed_reads < FAILED_READS_MAX {
                    ends.extend([end, middle]);
                    continue;
                }
                tracing::warn!(%error, pack = name, start, end, "skipping unreadable bytes");
            }
            Err(error) => return Err(error),
        }

        recovered.resize((end - range.start) as usize, 0);
        progress::report();
    }

    Ok(Some(recovered.into()))
}

/// Returns the sections that the index at the end of a CAR lists, or `None` if it has no usable
/// index. Unlike a sequential scan, this continues after a section whose length is damaged.
pub(in crate::layout::pack) fn sections_from_index(bytes: &[u8]) -> Option<Sections> {
    let (offsets, index_start) = find_index(bytes)?;

    // Each section ends where the next one starts.
    let ends = offsets.iter().copied().skip(1).chain([index_start]);
    let mut rows = Vec::with_capacity(offsets.len());
    for (&start, end) in offsets.iter().zip(ends) {
        let section = scan_sections(&bytes[..end], start..end);
        rows.push(section.rows.first().copied().unwrap_or_else(|| lost(start as u64)));
    }
    Some(Sections { rows, end: index_start as u64 })
}

/// Searches a CAR backwards for its index, because the header with its position may be lost too.
/// Returns the sorted offsets of the sections, and the offset of the index itself.
fn find_index(bytes: &[u8]) -> Option<(Vec<usize>, usize)> {
    for start in (bytes.len().saturating_sub(INDEX_BYTES_MAX)..bytes.len()).rev() {
        if bytes[start..].starts_with(&INDEX_START)
            && let Some(offsets) = section_offsets(&bytes[start..], start)
        {
            return Some((offsets, start));
        }
    }
    None
}

/// Returns the sorted offsets in `index`, if it is an index of sections that start before `end`.
fn section_offsets(mut index: &[u8], end: usize) -> Option<Vec<usize>> {
    let mut offsets = Vec::new();
    let result = read_index(&mut index, &mut |row| {
        let offset = usize::try_from(row.offset.saturating_add(V2_DATA_OFFSET)).ok();
        offsets.push(offset.filter(|offset| *offset < end).ok_or("it points beyond the data")?);
        Ok(())
    });
    offsets.sort_unstable();
    (result.is_ok() && !offsets.is_empty()).then_some(offsets)
}
