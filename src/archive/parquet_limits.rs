//! Checks the sizes that an untrusted Parquet file declares, before the decoder allocates them.
//!
//! A compressed page of a few kilobytes may declare gigabytes, and the footer need not agree with
//! the pages. Every page header (Thrift compact protocol) is therefore parsed here first.
//!
//! A Parquet file consists of *row groups*, each of which has one *column chunk* per column. A
//! chunk is a series of *pages*, the unit of compression. The *footer* locates the chunks.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use cairnfs_backends::PageHeader;
use cairnfs_base::types::{ByteSize, grouped};
use cairnfs_metadata::MetadataError;
use parquet::file::metadata::ParquetMetaDataReader;

use super::error::ArchiveError;

/// Memory limit for the decoded pages of all columns, and separately for a batch of rows.
const MAX_DECODED_BYTES: u64 = 96 << 20;
const MAX_FOOTER_BYTES: u64 = 16 << 20;
/// A decoder keeps about this many bytes for each value of a page.
const BYTES_PER_VALUE: u64 = 8;
/// Page headers may carry statistics, which writers keep short.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// A Parquet file ends with the length of its footer and the magic `PAR1`, four bytes each.
const TRAILER_BYTES: u64 = 8;
const MAX_BATCH_ROWS: u64 = 1024;

/// Returns the error for metadata that exceeds a limit, which `excess` describes.
pub(super) fn too_large(excess: &str) -> ArchiveError {
    ArchiveError::Unusable(format!(
        "its metadata has {excess} (metadata limit); export it in parts, or without --metadata"
    ))
}

/// Returns how many rows of the file can be decoded at a time. Fails if the file is malformed,
/// declares more than `max_rows` rows, or would need too much memory.
pub(super) fn rows_per_batch(path: &Path, max_rows: u64) -> Result<usize, ArchiveError> {
    let damaged = |reason: &dyn std::fmt::Display| {
        let name = path.file_name().unwrap_or_default().display();
        MetadataError::Checkpoint(format!("{name} of the archive is damaged: {reason}"))
    };

    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let trailer_offset =
        len.checked_sub(TRAILER_BYTES).ok_or_else(|| damaged(&"it is truncated"))?;
    let mut encoded_footer_len = [0; 4];
    file.read_exact_at(&mut encoded_footer_len, trailer_offset)?;

    // A footer that would not fit into the file is damage, which the parser reports below.
    let footer_len = u64::from(u32::from_le_bytes(encoded_footer_len));
    if (MAX_FOOTER_BYTES..len).contains(&footer_len) {
        return Err(too_large(&format!("a footer of more than {}", ByteSize(MAX_FOOTER_BYTES))));
    }

    let metadata =
        ParquetMetaDataReader::new().parse_and_finish(&file).map_err(|error| damaged(&error))?;
    let schema = metadata.file_metadata().schema_descr();
    if schema.columns().iter().any(|column| column.max_rep_level() > 0) {
        return Err(damaged(&"a column holds lists").into());
    }

    let mut rows = 0u64;
    let mut stored_bytes = 0u64;
    // The decoder holds one page per column. This is the most that any row group needs for them.
    let mut peak_decoded_bytes = 1;
    for group in metadata.row_groups() {
        rows = rows.saturating_add(group.num_rows().cast_unsigned());
        if rows > max_rows {
            return Err(too_large(&format!("a table of more than {} rows", grouped(max_rows))));
        }

        let mut group_decoded_bytes = 0u64;
        for column in group.columns() {
            let start = column.dictionary_page_offset().unwrap_or(column.data_page_offset());
            let start = start.cast_unsigned();
            let size = column.compressed_size().cast_unsigned();
            stored_bytes = stored_bytes.saturating_add(size);
            if start.saturating_add(size) > len || stored_bytes > len {
                return Err(damaged(&"its columns exceed the file size").into());
            }

            let page_bytes = largest_page(&file, start, start + size)?
                .ok_or_else(|| damaged(&"a bad page header"))?;
            group_decoded_bytes = group_decoded_bytes.saturating_add(page_bytes);
        }
        peak_decoded_bytes = peak_decoded_bytes.max(group_decoded_bytes);
    }

    if peak_decoded_bytes > MAX_DECODED_BYTES {
        return Err(too_large(&format!(
            "pages that decode to over {}",
            ByteSize(MAX_DECODED_BYTES)
        )));
    }

    // With a dictionary, every row of a batch can be as large as a page.
    Ok((MAX_DECODED_BYTES / peak_decoded_bytes).min(MAX_BATCH_ROWS) as usize)
}

/// Returns the decoded size of a column chunk's largest page, or `None` if a header is malformed.
fn largest_page(file: &File, mut offset: u64, end: u64) -> std::io::Result<Option<u64>> {
    let mut largest = 0;
    let mut buffer = vec![0; MAX_HEADER_BYTES];
    while offset < end {
        let header_bytes = &mut buffer[..MAX_HEADER_BYTES.min((end - offset) as usize)];
        file.read_exact_at(header_bytes, offset)?;
        let Some(header) = PageHeader::parse(header_bytes) else { return Ok(None) };
        largest = largest.max(header.decoded + header.values * BYTES_PER_VALUE);
        offset += header.len as u64 + header.stored;
    }
    Ok(Some(largest))
}
