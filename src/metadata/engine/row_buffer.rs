//! Many rows in one buffer, without an allocation for each.

use std::ops::ControlFlow;
use std::sync::mpsc::sync_channel;

use super::traits::Engine;
use crate::metadata::error::MetadataError;

/// Bytes of rows that one snapshot gives to [`scan_in_batches`].
const SCAN_BATCH_BYTES: usize = if cfg!(test) { 400 } else { 1 << 20 };
/// In place of a value's length.
const TOMBSTONE: u32 = u32::MAX;

/// A key, and its value or `None` for a removal.
pub(crate) type Row<'r> = (&'r [u8], Option<&'r [u8]>);

/// Row after row: the lengths of key and value (u32, little-endian), then both. Records of the
/// log have them so.
#[derive(Default)]
pub(crate) struct RowBuffer(pub Vec<u8>);

impl RowBuffer {
    pub fn push(&mut self, (key, value): Row<'_>) {
        self.0.extend((key.len() as u32).to_le_bytes());
        self.0.extend(value.map_or(TOMBSTONE, |value| value.len() as u32).to_le_bytes());
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(value.unwrap_or_default());
    }

    /// The row that begins at this byte, and where the next one does.
    pub fn row_at(&self, at: usize) -> Option<(Row<'_>, usize)> {
        let (row, rest) = first_row(self.0.get(at..)?)?;
        Some((row, self.0.len() - rest.len()))
    }
}

fn first_row(bytes: &[u8]) -> Option<(Row<'_>, &[u8])> {
    let (key, rest) = bytes.split_first_chunk()?;
    let (value, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key) as usize)?;
    match u32::from_le_bytes(*value) {
        TOMBSTONE => Some(((key, None), rest)),
        len => rest.split_at_checked(len as usize).map(|(value, rest)| ((key, Some(value)), rest)),
    }
}

/// The rows in the bytes of a [`RowBuffer`].
pub(super) fn rows_in(bytes: &[u8]) -> impl Iterator<Item = Row<'_>> {
    std::iter::successors(first_row(bytes), |(_, rest)| first_row(rest)).map(|(row, _)| row)
}

/// Visits all rows of these tables, which another thread reads meanwhile. Each part has a
/// snapshot of its own: one that is open keeps memtables, and tables that were replaced.
pub(crate) fn scan_in_batches(
    engine: &dyn Engine,
    tables: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), MetadataError>,
) -> Result<(), MetadataError> {
    let (sender, parts) = sync_channel(2);
    let read = move || {
        for table in tables {
            let mut start = Some(vec![*table]);
            while let Some(from) = start.take() {
                let mut part = RowBuffer::default();
                engine.snapshot()?.scan(&from, &[table + 1], &mut |key, value| {
                    if part.0.len() >= SCAN_BATCH_BYTES {
                        start = Some(key.to_vec());
                        return ControlFlow::Break(());
                    }
                    part.push((key, Some(value)));
                    ControlFlow::Continue(())
                })?;
                if sender.send(part).is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    };
    let take = move || {
        for part in parts {
            rows_in(&part.0).try_for_each(|(key, value)| visit(key, value.unwrap_or_default()))?;
        }
        Ok(())
    };
    let (taken, read) = crate::runtime::side_by_side(take, read)?;
    taken.and(read)
}
