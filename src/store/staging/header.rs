//! The header of a staged record.
//!
//! The header identifies the staging file, and gives the size of the base.

use cairnfs_base::types::SegmentId;

/// A decoded header.
pub(super) struct Header {
    /// The id of the staging file.
    pub id: SegmentId,
    /// The size of the base in bytes, before any truncation.
    pub base_size: u64,
}

/// Encodes both values as 8 bytes, little endian.
pub(super) fn encode_header(id: SegmentId, base_size: u64) -> Vec<u8> {
    let mut header = id.0.to_le_bytes().to_vec();
    header.extend(base_size.to_le_bytes());
    header
}

/// The inverse of [`encode_header`]. Returns `None` unless `bytes` has exactly 16 bytes.
pub(super) fn parse_header(bytes: &[u8]) -> Option<Header> {
    let (id, size) = bytes.split_at_checked(8)?;
    let id = u64::from_le_bytes(id.try_into().ok()?);
    let base_size = u64::from_le_bytes(size.try_into().ok()?);
    Some(Header { id: SegmentId(id), base_size })
}
