//! Reads the intact commits of a damaged write-ahead log, for a repair. It needs none of the
//! engine's tables, and changes no file.

use std::path::Path;

use cairnfs_base::runtime::if_exists;

use super::{ANY_DURABLE_POSITION, list_file_starts, parse_record, path_of};
use crate::engine::embedded::errors::io_error;
use crate::error::Result;

/// Visits each intact commit of the log in `dir`. `visit` receives the number of gaps in the log
/// before the commit, and the commit's encoded rows.
pub(in crate::engine::embedded) fn for_each_intact_commit(
    dir: &Path,
    visit: &mut dyn FnMut(usize, &[u8]) -> Result<()>,
) -> Result<()> {
    let starts = if_exists(list_file_starts(dir)).map_err(io_error)?.unwrap_or_default();
    let mut gaps = 0;
    let mut previous_end = None;
    for start in starts {
        let bytes = match std::fs::read(path_of(dir, start)) {
            // An unreadable file is skipped. It counts as a gap if records surround it.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => continue,
            read => read.map_err(io_error)?,
        };

        // After damage, search byte by byte for the next record. A record's checksum covers its
        // position in the log, so row data that looks like a record is not mistaken for one.
        let mut offset = 0;
        while offset < bytes.len() {
            let position = start + offset as u64;
            let Some(record) = parse_record(&bytes[offset..], position, ANY_DURABLE_POSITION)
            else {
                offset += 1;
                continue;
            };
            if previous_end.is_some_and(|previous_end| previous_end != position) {
                gaps += 1;
            }
            visit(gaps, record.rows)?;
            offset += record.len;
            previous_end = Some(start + offset as u64);
        }
    }

    Ok(())
}
