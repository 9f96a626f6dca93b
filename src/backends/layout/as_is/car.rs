//! Locates the sections of a CAR file mostly from their headers, so that a bucket of archives can
//! be indexed without downloading it in full.
//!
//! After the archive's header, each section starts with a varint that gives the length of the rest.
//! The length says where the next section starts.

use std::ops::Range;

use bytes::Bytes;
use cairnfs_base::content::car::{CarError, CarReader};
use cairnfs_base::types::{Block, Cid};

use super::files::Files;
use crate::error::Result;

/// Maximum size of a section's length prefix and CID. Identity digests have up to 128 bytes.
const SECTION_HEADER_MAX: u64 = 10 + 160;
/// Bounds on the read size, which grows from one header to a run of small sections.
const READ_MIN: u64 = 4 << 10;
const READ_MAX: u64 = 2 << 20;
/// Maximum size of the CAR header (go-car's limit).
const CAR_HEADER_MAX: u64 = 33 << 20;

/// Callback that receives a section's CID, data offset and data length.
pub(super) type SectionVisitor<'e> = &'e mut (dyn FnMut(Cid, u64, u32) -> Result<()> + Send);

/// A read buffer with adaptive readahead.
struct ReadBuffer<'f> {
    files: &'f dyn Files,
    path: &'f str,
    file_len: u64,
    /// The offset in the file at which `bytes` starts.
    start: u64,
    bytes: Bytes,
    /// The size of the last read.
    read_size: u64,
}

impl ReadBuffer<'_> {
    /// Returns the bytes from `offset` on, covering at least one section header unless the file
    /// ends first. The result is empty if the file has shrunk.
    async fn bytes_from(&mut self, offset: u64) -> Result<Bytes> {
        let end = self.start + self.bytes.len() as u64;
        let header_end = (offset + SECTION_HEADER_MAX).min(self.file_len);
        if offset < self.start || header_end > end {
            // Double the read size while sections are close together.
            let is_adjacent = offset <= end + READ_MIN;
            self.read_size =
                if is_adjacent { (self.read_size * 2).min(READ_MAX) } else { READ_MIN };
            let range = offset..(offset + self.read_size).min(self.file_len);
            self.bytes = self.files.read(self.path, range).await?.unwrap_or_default();
            self.start = offset;
        }

        let from = (offset - self.start) as usize;
        Ok(if from < self.bytes.len() { self.bytes.slice(from..) } else { Bytes::new() })
    }
}

/// Returns the range of the file that its sections occupy. The inner error describes damage to the
/// archive.
async fn data_range(files: &dyn Files, path: &str, len: u64) -> Result<Result<Range<u64>, String>> {
    // The header's length is unknown, so read a growing prefix of the file until it parses.
    let mut prefix = Vec::new();
    let mut read_len = READ_MIN;
    loop {
        while (prefix.len() as u64) < read_len.min(len) {
            let from = prefix.len() as u64;
            let part = files.read(path, from..read_len.min(len).min(from + READ_MAX)).await?;
            match part {
                Some(part) if !part.is_empty() => prefix.extend_from_slice(&part),
                _ => return Ok(Err("the file no longer exists".into())),
            }
        }

        match CarReader::new(&prefix[..]) {
            Ok(reader) => {
                let header = reader.header_of();
                let end = header.data_size.map_or(len, |size| header.data_offset + size);
                return Ok(Ok(reader.first_section()..end.min(len)));
            }
            Err(CarError::Truncated { .. }) if read_len < len && read_len < CAR_HEADER_MAX => {
                read_len *= 8;
            }
            Err(error) => return Ok(Err(error.to_string())),
        }
    }
}

/// Calls `visit` for every section, without verifying hashes. Returns a description of the damage
/// if the scan stops early.
///
/// # Errors
/// Propagates errors from the backend and from `visit`.
pub(super) async fn visit_sections(
    files: &dyn Files,
    path: &str,
    len: u64,
    visit: SectionVisitor<'_>,
) -> Result<Option<String>> {
    let Range { start: mut offset, end } = match data_range(files, path, len).await? {
        Ok(range) => range,
        Err(damage) => return Ok(Some(damage)),
    };

    let mut buffer = ReadBuffer {
        files,
        path,
        file_len: len,
        start: 0,
        bytes: Bytes::new(),
        read_size: READ_MIN,
    };
    while offset < end {
        let section = buffer.bytes_from(offset).await?;
        let damage = |problem: &str| Ok(Some(format!("at byte {offset}: {problem}")));
        let Ok((section_len, after_length)) = unsigned_varint::decode::u64(&section) else {
            return damage("invalid length");
        };
        let mut data = after_length;
        let Ok(id) = Cid::read_bytes(&mut data) else {
            return damage("invalid CID");
        };

        let varint_len = (section.len() - after_length.len()) as u64;
        let cid_len = (after_length.len() - data.len()) as u64;
        let data_len = section_len.checked_sub(cid_len);
        let Some(data_len) = data_len.filter(|len| *len <= Block::MAX_LEN as u64) else {
            return damage("a section exceeds the maximum block size or is shorter than its CID");
        };

        let section_end = offset + varint_len + section_len;
        if section_end > end {
            return damage("it is truncated");
        }
        visit(id, offset + varint_len + cid_len, data_len as u32)?;
        offset = section_end;
    }

    Ok(None)
}
