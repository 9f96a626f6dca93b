//! A minimal reader for the Parquet pages that packs use: version 1, zstd-compressed, with
//! required, variable-length, plain-encoded values.
//!
//! A page is read at the offset that the pack's table of contents gives, without the rest of the
//! file.

use bytes::Bytes;
use cairnfs_base::types::error::{Result, damaged};

use crate::layout::page_header::PageHeader;

/// Maximum size of a page header.
const HEADER_MAX: u64 = 64;
/// Size of the length prefix before each value.
const PREFIX_LEN: usize = 4;
/// Parquet's code for the page type `DATA_PAGE`.
const DATA_PAGE: u64 = 0;
/// Parquet's code for the encoding `PLAIN`.
const PLAIN_ENCODING: u64 = 0;

/// Returns the maximum stored size of a page for a block of `len` bytes: the zstd worst case plus
/// the header.
pub(super) fn max_stored_len(len: u32) -> u64 {
    let plain = u64::from(len) + PREFIX_LEN as u64;
    let max_zstd_overhead = plain / 256 + 128;
    plain + max_zstd_overhead + HEADER_MAX
}

/// A page whose body is still compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Page<'b> {
    /// The number of values.
    pub values: usize,
    /// Uncompressed size of the values, including their length prefixes.
    plain_len: usize,
    body: &'b [u8],
    /// Stored size of the header and body.
    pub len: usize,
}

impl<'b> Page<'b> {
    /// Parses the page at the start of `bytes`.
    ///
    /// # Errors
    /// Fails if the page is unsupported or truncated.
    pub fn read(bytes: &'b [u8]) -> Result<Self> {
        let header =
            PageHeader::parse(bytes).ok_or_else(|| damaged("a page header is malformed"))?;
        if header.kind != Some(DATA_PAGE) || header.encoding != Some(PLAIN_ENCODING) {
            return Err(damaged("not a pack page"));
        }
        let len = header.len + header.stored as usize;
        let body = bytes.get(header.len..len).ok_or_else(|| damaged("a page is truncated"))?;
        Ok(Self { values: header.values as usize, plain_len: header.decoded as usize, body, len })
    }

    /// Decompresses the length-prefixed values, failing if they exceed `limit` bytes.
    fn decompress(&self, limit: usize) -> Result<Vec<u8>> {
        if self.plain_len > limit {
            return Err(damaged(format!(
                "a page has {} bytes; the limit is {limit}",
                self.plain_len
            )));
        }

        let plain = zstd::bulk::decompress(self.body, self.plain_len);
        let plain =
            plain.map_err(|error| damaged(format!("a page does not decompress: {error}")))?;
        if plain.len() != self.plain_len {
            return Err(damaged("a page's length does not match its header"));
        }
        Ok(plain)
    }

    /// Returns the page's single value, of at most `limit` bytes.
    ///
    /// # Errors
    /// Fails if the page cannot be decompressed or does not hold exactly one value.
    pub fn value(&self, limit: usize) -> Result<Bytes> {
        let plain = Bytes::from(self.decompress(limit + PREFIX_LEN)?);
        match plain.split_first_chunk::<PREFIX_LEN>() {
            Some((len, rest))
                if self.values == 1 && u32::from_le_bytes(*len) as usize == rest.len() =>
            {
                Ok(plain.slice(PREFIX_LEN..))
            }
            _ => Err(damaged("a page does not have exactly one value")),
        }
    }

    /// Returns the page's values as strings, of at most `limit` bytes in total.
    ///
    /// # Errors
    /// Fails if the page cannot be decompressed or its values are not valid strings.
    pub fn texts(&self, limit: usize) -> Result<Vec<String>> {
        let plain = self.decompress(limit)?;
        let mut rest = &plain[..];
        let mut texts = Vec::new();
        while let Some((len, tail)) = rest.split_first_chunk::<PREFIX_LEN>() {
            let len = u32::from_le_bytes(*len) as usize;
            let (text, tail) =
                tail.split_at_checked(len).ok_or_else(|| damaged("a string is truncated"))?;
            texts.push(std::str::from_utf8(text).map_err(damaged)?.to_owned());
            rest = tail;
        }

        if !rest.is_empty() || texts.len() != self.values {
            return Err(damaged("a page's values do not match its header"));
        }
        Ok(texts)
    }
}
