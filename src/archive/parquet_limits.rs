//! Checks the sizes that an untrusted Parquet file declares, before the decoder allocates them.
//!
//! A compressed page of a few kilobytes may declare gigabytes, and the footer need not agree with
//! the pages. Every page header (Thrift compact protocol) is therefore parsed here first.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parquet::file::metadata::ParquetMetaDataReader;

use super::error::ArchiveError;
use crate::backends::PageHeader;
use crate::metadata::MetadataError;
use crate::types::{ByteSize, grouped};

/// Memory limit for the decoded pages of all columns, and separately for a batch of rows.
const MAX_DECODED: u64 = 96 << 20;
const MAX_FOOTER: u64 = 16 << 20;
/// A decoder keeps about this many bytes for each value of a page.
const VALUE_COST: u64 = 8;
/// Page headers may carry statistics, which writers keep short.
const MAX_HEADER: usize = 16 << 10;

pub(super) fn too_large(excess: &str) -> ArchiveError {
    ArchiveError::Unusable(format!(
        "its metadata has {excess} (metadata limit); export it in parts, or without --metadata"
    ))
}

/// Returns how many rows of the file can be decoded at a time.
pub(super) fn rows_per_batch(path: &Path, max_rows: u64) -> Result<usize, ArchiveError> {
    let damaged = |reason: &dyn std::fmt::Display| {
        let name = path.file_name().unwrap_or_default().display();
        MetadataError::Checkpoint(format!("{name} of the archive is damaged: {reason}"))
    };

    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let mut footer = [0; 4];
    file.read_exact_at(
        &mut footer,
        len.checked_sub(8).ok_or_else(|| damaged(&"it is truncated"))?,
    )?;

    let footer = u64::from(u32::from_le_bytes(footer));
    if (MAX_FOOTER..len).contains(&footer) {
        return Err(too_large(&format!("a footer of more than {}", ByteSize(MAX_FOOTER))));
    }

    let metadata =
        ParquetMetaDataReader::new().parse_and_finish(&file).map_err(|error| damaged(&error))?;
    let schema = metadata.file_metadata().schema_descr();
    if schema.columns().iter().any(|column| column.max_rep_level() > 0) {
        return Err(damaged(&"a column holds lists").into());
    }

    let mut rows = 0u64;
    let mut stored = 0u64;
    let mut largest = 1;
    for group in metadata.row_groups() {
        rows = rows.saturating_add(group.num_rows().cast_unsigned());
        if rows > max_rows {
            return Err(too_large(&format!("a table of more than {} rows", grouped(max_rows))));
        }

        let mut decoded = 0u64;
        for column in group.columns() {
            let start = column.dictionary_page_offset().unwrap_or(column.data_page_offset());
            let start = start.cast_unsigned();
            let size = column.compressed_size().cast_unsigned();
            stored = stored.saturating_add(size);
            if start.saturating_add(size) > len || stored > len {
                return Err(damaged(&"its columns exceed the file size").into());
            }
            let page = largest_page(&file, start, start + size)?;
            decoded = decoded.saturating_add(page.ok_or_else(|| damaged(&"a bad page header"))?);
        }
        largest = largest.max(decoded);
    }

    if largest > MAX_DECODED {
        return Err(too_large(&format!("pages that decode to over {}", ByteSize(MAX_DECODED))));
    }

    // With a dictionary, every row of a batch can be as large as a page.
    Ok((MAX_DECODED / largest).min(1024) as usize)
}

/// Returns the decoded size of a column chunk's largest page, or `None` if a header is malformed.
fn largest_page(file: &File, mut offset: u64, end: u64) -> std::io::Result<Option<u64>> {
    let mut largest = 0;
    let mut buffer = vec![0; MAX_HEADER];
    while offset < end {
        let head = &mut buffer[..MAX_HEADER.min((end - offset) as usize)];
        file.read_exact_at(head, offset)?;
        let Some(header) = PageHeader::parse(head) else { return Ok(None) };
        largest = largest.max(header.decoded + header.values * VALUE_COST);
        offset += header.len as u64 + header.stored;
    }
    Ok(Some(largest))
}
