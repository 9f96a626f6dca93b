//! Encodes the parts of a CAR, for writers that need their offsets or lengths.

use std::io::Write;

use super::error::CarError;
use super::{HeaderMap, PRAGMA, V2_DATA_OFFSET};
use crate::types::{Cid, WideCid};

/// Returns the length of `value` encoded as a varint.
#[must_use]
pub fn varint_len(value: u64) -> u64 {
    crate::content::dag_pb::varint_len(value)
}

/// Encodes a `CARv1` header, including its length prefix.
///
/// # Errors
/// Not expected to fail, because any list of roots can be encoded.
pub fn encode_header(roots: &[Cid]) -> Result<Vec<u8>, CarError> {
    Ok(encode_wide_header(&roots.iter().map(|root| (*root).into()).collect::<Vec<_>>())?)
}

/// Like [`encode_header`], for roots that may be long inline CIDs.
pub fn encode_wide_header(roots: &[WideCid]) -> std::io::Result<Vec<u8>> {
    let map = HeaderMap { roots: Some(roots.to_vec()), version: 1 };
    let body = serde_ipld_dagcbor::to_vec(&map).map_err(std::io::Error::other)?;
    let mut buffer = unsigned_varint::encode::u64_buffer();
    let mut out = unsigned_varint::encode::u64(body.len() as u64, &mut buffer).to_vec();
    out.extend_from_slice(&body);
    Ok(out)
}

/// Returns the encoded length of a section, including its length prefix and CID.
#[must_use]
pub fn section_len(id: &Cid, data_len: u64) -> u64 {
    let body = id.encoded_len() as u64 + data_len;
    varint_len(body) + body
}

/// Writes the length prefix and CID that precede a block's data.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn put_section_head(out: &mut dyn Write, id: &Cid, data_len: u64) -> std::io::Result<()> {
    let id = id.to_bytes();
    let mut buffer = unsigned_varint::encode::u64_buffer();
    out.write_all(unsigned_varint::encode::u64(id.len() as u64 + data_len, &mut buffer))?;
    out.write_all(&id)
}

/// Writes one section.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn put_section(out: &mut dyn Write, id: &Cid, data: &[u8]) -> std::io::Result<()> {
    put_section_head(out, id, data.len() as u64)?;
    out.write_all(data)
}

/// Writes the pragma and header of a `CARv2` whose index directly follows the data. No
/// characteristic bit is set, because identity CIDs are not indexed.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn put_v2_header(out: &mut dyn Write, data_size: u64) -> std::io::Result<()> {
    out.write_all(PRAGMA)?;
    let characteristics = [0; 16];
    out.write_all(&characteristics)?;
    let index_offset = V2_DATA_OFFSET + data_size;
    for number in [V2_DATA_OFFSET, data_size, index_offset] {
        out.write_all(&number.to_le_bytes())?;
    }
    Ok(())
}
