//! Reads many blocks of one pack in few requests, for a caller that wants most of a backend.
//!
//! A small pack is downloaded whole. In a larger one, the requested blocks are divided into
//! *windows*, and one window is read with a range request for each run of adjacent blocks.

use std::ops::Range;

use cairnfs_base::types::{Block, Cid};

use super::backend::{PackBackend, index_error};
use super::damage::salvage::read_around_damage;
use super::format::PackFormat;
use super::label::{DecodedPack, Row};
use super::name::is_encoded;
use crate::error::BackendError;

/// A pack up to this size is read whole, because its label would be a large part of it.
const WHOLE_PACK_BYTES: u64 = 1 << 20;
/// The block data that one call reads from a larger pack.
const WINDOW_BYTES: u64 = 4 << 20;
/// Two wanted blocks share a request if at most this many bytes lie between them.
const MAX_GAP: u64 = 16 << 10;

impl PackBackend {
    /// Returns the intact, live blocks that `is_wanted` selects near the block `cid` in its pack. A
    /// small pack is read whole. Of a larger one, only the window that holds `cid` is read. See
    /// `PackLayout::get_neighbours`.
    pub(super) async fn read_neighbours(
        &self,
        cid: &Cid,
        is_wanted: &(dyn Fn(&Cid) -> bool + Sync),
    ) -> Result<Vec<Block>, BackendError> {
        self.refresh_head().await?;
        let Some(location) = self.index.find(cid).map_err(|error| index_error(&error))? else {
            return Ok(Vec::new());
        };
        let pack = location.pack.as_str();
        let Some(len) = self.index.length(pack) else { return Ok(Vec::new()) };
        let format = PackFormat::of(pack);
        let select_rows = |rows: &[Row]| -> Vec<Row> {
            let live = (0..).zip(rows).filter(|(position, _)| !self.index.is_dead(pack, *position));
            live.map(|(_, row)| *row).filter(|row| is_wanted(&row.cid)).collect()
        };

        if len <= WHOLE_PACK_BYTES {
            let Some(DecodedPack { bytes, label }) = self.download(pack, len).await? else {
                return Ok(Vec::new());
            };
            let rows = select_rows(&label.rows);
            return Ok(rows.iter().filter_map(|row| format.block(&bytes, 0, row)).collect());
        }

        let Some(label) = self.read_label(pack, len).await? else { return Ok(Vec::new()) };
        let rows = select_rows(&label.rows);
        let range_of = |row: &Row| format.range(row.offset, row.len, &(0..row.len.into()));
        let is_adjacent =
            |previous: &Row, next: &Row| next.offset <= range_of(previous).end + MAX_GAP;

        let mut blocks = Vec::new();
        for adjacent_rows in window(&rows, location.offset).chunk_by(is_adjacent) {
            let start = adjacent_rows[0].offset;
            let end = adjacent_rows.iter().map(|row| range_of(row).end).max().unwrap_or(start);
            // Skip damaged parts. If they made the whole read fail, the caller would request this
            // range again for each of its blocks.
            let bytes = if is_encoded(pack) {
                self.encoded(pack, len).read_intact(start..end).await?
            } else {
                read_around_damage(&*self.pack_store, pack, start..end.min(len)).await?
            };
            let Some(bytes) = bytes else { break };
            blocks.extend(adjacent_rows.iter().filter_map(|row| format.block(&bytes, start, row)));
        }

        Ok(blocks)
    }
}

/// Divides rows into equal parts of at most about [`WINDOW_BYTES`], and returns the one at
/// `offset`.
fn window(rows: &[Row], offset: u64) -> &[Row] {
    let total_bytes: u64 = rows.iter().map(|row| u64::from(row.len)).sum();
    let part_count = total_bytes.div_ceil(WINDOW_BYTES).max(1);
    let target_bytes = total_bytes.div_ceil(part_count);
    let mut part: Range<usize> = 0..0;
    let mut bytes = 0;
    for row in rows {
        if bytes >= target_bytes {
            if row.offset > offset {
                break;
            }
            part.start = part.end;
            bytes = 0;
        }
        part.end += 1;
        bytes += u64::from(row.len);
    }

    &rows[part]
}
