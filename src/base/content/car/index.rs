//! The index of a `CARv2`, in the layout of go-car (v2/index).
//!
//! The index locates a block in the archive without a scan. It has one *row* per block, with the
//! block's hash digest and offset. Rows are grouped by hash function, and then into *buckets* whose
//! digests have the same length.
//!
//! ```text
//! varint codec            0x0401 MultihashIndexSorted (0x0400: IndexSorted)
//! i32le  multihash codes  (0x0401 only)
//!   u64le code            (0x0401 only)
//!   i32le buckets
//!     u32le width         digest length + 8
//!     u64le bytes         size of the bucket (a row count in the specification)
//!     rows                digest, u64le offset; sorted by digest
//! ```
//! Offsets are relative to the start of the data and point to a section's length varint.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use crate::content::dag_pb::read_varint;
use crate::types::cid::Cid;
use crate::types::error::{Result, usage};

/// Multicodec of `MultihashIndexSorted`.
const MULTIHASH_INDEX_SORTED: u64 = 0x0401;
/// Multicodec of `IndexSorted`.
const INDEX_SORTED: u64 = 0x0400;
/// Maximum row width accepted: a 128-byte digest plus its offset.
const MAX_WIDTH: u32 = 136;
/// Minimum row width accepted: a one-byte digest plus its offset.
const MIN_WIDTH: u32 = 9;
/// The size of the offset that ends each row.
const OFFSET_BYTES: usize = 8;
/// The multiformats specification limits a varint to this many bits.
const MAX_VARINT_BITS: u32 = 63;

/// The buckets of one hash function. Maps a row width to the concatenated, unsorted rows.
type Buckets = BTreeMap<usize, Vec<u8>>;

/// Collects rows in any order, and writes them as a `MultihashIndexSorted`.
#[derive(Default)]
pub struct IndexBuilder {
    buckets_by_code: BTreeMap<u64, Buckets>,
}

impl IndexBuilder {
    /// Adds the row of the block `id`, whose section is at `offset` from the start of the data.
    pub fn push(&mut self, id: &Cid, offset: u64) {
        let code = id.hash().code();
        let digest = id.hash().digest();
        let width = digest.len() + OFFSET_BYTES;

        let rows = self.buckets_by_code.entry(code).or_default().entry(width).or_default();
        rows.extend_from_slice(digest);
        rows.extend_from_slice(&offset.to_le_bytes());
    }

    /// Writes the index and returns its length in bytes.
    pub fn write(&self, out: &mut dyn Write) -> std::io::Result<u64> {
        let mut len = 0;
        let mut put = |bytes: &[u8]| {
            len += bytes.len() as u64;
            out.write_all(bytes)
        };

        let mut buffer = unsigned_varint::encode::u64_buffer();
        put(unsigned_varint::encode::u64(MULTIHASH_INDEX_SORTED, &mut buffer))?;
        put(&(self.buckets_by_code.len() as u32).to_le_bytes())?;
        for (code, buckets) in &self.buckets_by_code {
            put(&code.to_le_bytes())?;
            put(&(buckets.len() as u32).to_le_bytes())?;
            for (width, bytes) in buckets {
                put(&(*width as u32).to_le_bytes())?;
                put(&(bytes.len() as u64).to_le_bytes())?;
                let mut rows: Vec<&[u8]> = bytes.chunks(*width).collect();
                rows.sort_by_key(|row| &row[..width - OFFSET_BYTES]);
                rows.into_iter().try_for_each(&mut put)?;
            }
        }

        Ok(len)
    }
}

/// One decoded row of an index.
pub struct IndexRow<'r> {
    /// The multihash code, which `IndexSorted` does not store.
    pub code: Option<u64>,
    /// The block's hash digest.
    pub digest: &'r [u8],
    /// Offset of the section from the start of the data payload.
    pub offset: u64,
}

fn read_array<const N: usize>(input: &mut dyn Read) -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map_err(|e| match e.kind() {
        std::io::ErrorKind::UnexpectedEof => "it is truncated".to_owned(),
        _ => e.to_string(),
    })?;
    Ok(bytes)
}

fn read_codec(input: &mut dyn Read) -> Result<u64> {
    read_varint(MAX_VARINT_BITS, || read_array(input).map(|[byte]| byte), String::from)
        .map_err(usage)
}

/// Reads an index, calling `visit` for each row. Only zeros may follow the index.
///
/// # Errors
/// Returns a description of the defect, or the error from `visit`.
pub fn read_index(
    input: &mut dyn Read,
    visit: &mut dyn FnMut(&IndexRow<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let codec = read_codec(input)?;
    let hash_count = match codec {
        INDEX_SORTED => 1,
        MULTIHASH_INDEX_SORTED => u32::from_le_bytes(read_array(input)?),
        _ => return Err(format!("unknown index codec 0x{codec:x}")),
    };

    for _ in 0..hash_count {
        let code = match codec {
            INDEX_SORTED => None,
            _ => Some(u64::from_le_bytes(read_array(input)?)),
        };
        let bucket_count = u32::from_le_bytes(read_array(input)?);
        for _ in 0..bucket_count {
            read_bucket(input, code, visit)?;
        }
    }

    let is_padding = skip_zeros(input).map_err(|e| e.to_string())?;
    if is_padding { Ok(()) } else { Err("it has trailing bytes".into()) }
}

/// Consumes `input`, and returns whether it has only zeros, like the padding of a Filecoin piece.
pub(super) fn skip_zeros(input: &mut dyn Read) -> std::io::Result<bool> {
    let mut buffer = vec![0; 1 << 16];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return Ok(true),
            Ok(len) if buffer[..len].iter().fold(0, |bits, byte| bits | byte) != 0 => {
                return Ok(false);
            }
            Err(error) if error.kind() != std::io::ErrorKind::Interrupted => return Err(error),
            // Either the chunk had only zeros, or the read was interrupted and is repeated.
            _ => {}
        }
    }
}

/// Reads one bucket, which holds the rows whose digests have the same length.
fn read_bucket(
    input: &mut dyn Read,
    code: Option<u64>,
    visit: &mut dyn FnMut(&IndexRow<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let width = u32::from_le_bytes(read_array(input)?);
    let bytes = u64::from_le_bytes(read_array(input)?);
    if !(MIN_WIDTH..=MAX_WIDTH).contains(&width) || !bytes.is_multiple_of(u64::from(width)) {
        return Err(format!("a bucket of {bytes} bytes in rows of {width}"));
    }

    let mut row = vec![0; width as usize];
    let mut previous_digest = Vec::new();
    for _ in 0..bytes / u64::from(width) {
        input.read_exact(&mut row).map_err(|_| "it is truncated".to_owned())?;
        let Some((digest, offset)) = row.split_last_chunk::<OFFSET_BYTES>() else {
            return Err("a row without an offset".into());
        };
        // Readers use binary search, which would miss unsorted rows.
        if digest < &previous_digest[..] {
            return Err("its rows are not sorted".into());
        }

        visit(&IndexRow { code, digest, offset: u64::from_le_bytes(*offset) })?;
        previous_digest.clear();
        previous_digest.extend_from_slice(digest);
    }

    Ok(())
}
