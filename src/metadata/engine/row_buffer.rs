//! A packed buffer of rows that avoids one allocation per row, and a batched scan that uses it.

use std::ops::ControlFlow;
use std::sync::mpsc::{SyncSender, sync_channel};

use super::traits::Engine;
use crate::error::MetadataError;

/// Bytes that [`scan_in_batches`] reads from each snapshot.
const SCAN_BATCH_BYTES: usize = if cfg!(test) { 400 } else { 1 << 20 };
/// Batches that may wait for the visitor.
const READ_AHEAD_BATCHES: usize = 2;
/// The value length that marks a deletion.
const TOMBSTONE: u32 = u32::MAX;

/// A key and its value, or `None` for a deletion.
pub(crate) type Row<'r> = (&'r [u8], Option<&'r [u8]>);

/// Concatenated rows, each encoded as key length and value length (little-endian u32), key and
/// value. Log records use the same encoding.
#[derive(Default)]
pub(crate) struct RowBuffer {
    pub bytes: Vec<u8>,
}

/// A row that was read from a [`RowBuffer`].
pub(crate) struct BufferedRow<'r> {
    pub row: Row<'r>,
    /// The offset of the row that follows.
    pub next: usize,
}

impl RowBuffer {
    pub fn push(&mut self, (key, value): Row<'_>) {
        self.bytes.extend((key.len() as u32).to_le_bytes());
        self.bytes.extend(value.map_or(TOMBSTONE, |value| value.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value.unwrap_or_default());
    }

    /// Returns the row that starts at `offset`, or `None` at the end of the buffer.
    pub fn row_at(&self, offset: usize) -> Option<BufferedRow<'_>> {
        let (row, rest) = split_first_row(self.bytes.get(offset..)?)?;
        Some(BufferedRow { row, next: self.bytes.len() - rest.len() })
    }
}

/// Splits `bytes` into its first row and the remaining bytes.
fn split_first_row(bytes: &[u8]) -> Option<(Row<'_>, &[u8])> {
    let (key_len, rest) = bytes.split_first_chunk()?;
    let (value_len, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_len) as usize)?;
    match u32::from_le_bytes(*value_len) {
        TOMBSTONE => Some(((key, None), rest)),
        len => rest.split_at_checked(len as usize).map(|(value, rest)| ((key, Some(value)), rest)),
    }
}

/// Iterates over the rows in the bytes of a [`RowBuffer`].
pub(super) fn rows_in(bytes: &[u8]) -> impl Iterator<Item = Row<'_>> {
    std::iter::successors(split_first_row(bytes), |(_, rest)| split_first_row(rest))
        .map(|(row, _)| row)
}

/// Visits all rows whose keys start with one of the bytes in `tables`, while another thread reads
/// ahead. Each batch uses a new snapshot, because an open snapshot keeps the engine's memtables and
/// replaced files alive.
pub(crate) fn scan_in_batches(
    engine: &dyn Engine,
    tables: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), MetadataError>,
) -> Result<(), MetadataError> {
    let (sender, batches) = sync_channel(READ_AHEAD_BATCHES);
    let read = move || read_batches(engine, tables, &sender);
    let consume = move || {
        for batch in batches {
            rows_in(&batch.bytes)
                .try_for_each(|(key, value)| visit(key, value.unwrap_or_default()))?;
        }
        Ok(())
    };
    // `consume` runs on this thread, and `read` on another.
    let (visit_result, read_result) = cairnfs_base::runtime::side_by_side(consume, read)?;
    visit_result.and(read_result)
}

/// Sends all rows of `tables` in batches. Stops early if the receiver is dropped.
fn read_batches(
    engine: &dyn Engine,
    tables: &[u8],
    sender: &SyncSender<RowBuffer>,
) -> Result<(), MetadataError> {
    for table in tables {
        let mut next_key = Some(vec![*table]);
        while let Some(start) = next_key.take() {
            let mut batch = RowBuffer::default();
            engine.snapshot()?.scan(&start, &[table + 1], &mut |key, value| {
                if batch.bytes.len() >= SCAN_BATCH_BYTES {
                    next_key = Some(key.to_vec());
                    return ControlFlow::Break(());
                }
                batch.push((key, Some(value)));
                ControlFlow::Continue(())
            })?;

            if sender.send(batch).is_err() {
                return Ok(());
            }
        }
    }

    Ok(())
}
