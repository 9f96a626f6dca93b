//! A minimal reader for the Parquet pages that packs use: version 1, zstd-compressed, with
//! required, variable-length, plain-encoded values.
//!
//! A page is read at the offset in the label, without the rest of the file, so this module parses
//! the page header (Thrift compact protocol) itself.

use bytes::Bytes;

use super::label::FormatError;

/// Maximum size of a page header.
const HEADER_MAX: u64 = 64;
/// Size of the length prefix before each value.
const PREFIX: usize = 4;
/// Type codes of the Thrift compact protocol.
const I32: u8 = 5;
const STRUCT: u8 = 12;
/// Field IDs of the page header and its nested data page header.
const KIND: i16 = 1;
const PLAIN_LEN: i16 = 2;
const STORED_LEN: i16 = 3;
const DATA_PAGE: i16 = 5;
const VALUES: i16 = 1;
const ENCODING: i16 = 2;

/// Returns the maximum stored size of a page for a block of `len` bytes: the zstd worst case plus
/// the header.
pub(super) fn most(len: u32) -> u64 {
    let plain = u64::from(len) + PREFIX as u64;
    plain + plain / 256 + 128 + HEADER_MAX
}

/// A page whose body is still compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Page<'b> {
    pub values: usize,
    /// Uncompressed size of the values, including their length prefixes.
    plain_len: usize,
    body: &'b [u8],
    /// Stored size of the header and body.
    pub len: usize,
}

/// Reads fields of Thrift's compact protocol.
struct Fields<'b> {
    bytes: &'b [u8],
    at: usize,
}

impl Fields<'_> {
    fn byte(&mut self) -> Result<u8, FormatError> {
        let byte = self.bytes.get(self.at).ok_or("a page header is truncated")?;
        self.at += 1;
        Ok(*byte)
    }

    /// Reads a zigzag-encoded varint.
    fn number(&mut self) -> Result<i64, FormatError> {
        let mut value = 0u64;
        for shift in (0..63).step_by(7) {
            let byte = self.byte()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed());
            }
        }
        Err("an integer in a page header is too long".into())
    }

    /// Returns the ID and type of the field after `last`, or `None` at the end of the struct.
    fn next(&mut self, last: i16) -> Result<Option<(i16, u8)>, FormatError> {
        let byte = self.byte()?;
        if byte == 0 {
            return Ok(None);
        }
        let field = match byte >> 4 {
            0 => i16::try_from(self.number()?).map_err(|error| error.to_string())?,
            delta => last + i16::from(delta),
        };
        Ok(Some((field, byte & 0xf)))
    }

    /// Reads a struct and returns its `i32` fields by ID. Fields of other types are passed to
    /// `nested`.
    fn numbers(
        &mut self,
        mut nested: impl FnMut(&mut Self, i16, u8) -> Result<(), FormatError>,
    ) -> Result<Vec<(i16, i64)>, FormatError> {
        let (mut last, mut found) = (0, Vec::new());
        while let Some((field, kind)) = self.next(last)? {
            if kind == I32 {
                found.push((field, self.number()?));
            } else {
                nested(self, field, kind)?;
            }
            // Valid page headers have at most eight fields.
            if found.len() > 16 || !(0..=64).contains(&field) {
                return Err("a page header has unexpected fields".into());
            }
            last = field;
        }
        Ok(found)
    }
}

fn unknown(_: &mut Fields<'_>, field: i16, kind: u8) -> Result<(), FormatError> {
    Err(format!("a page header has unexpected field {field} of type {kind}"))
}

impl<'b> Page<'b> {
    /// Parses the page at the start of `bytes`.
    ///
    /// # Errors
    /// Fails if the page is unsupported or truncated.
    pub fn read(bytes: &'b [u8]) -> Result<Self, FormatError> {
        let mut fields = Fields { bytes, at: 0 };
        let mut data = Vec::new();
        let page = fields.numbers(|fields, field, kind| match (field, kind) {
            (DATA_PAGE, STRUCT) => {
                data = fields.numbers(unknown)?;
                Ok(())
            }
            _ => unknown(fields, field, kind),
        })?;
        let of = |found: &[(i16, i64)], wanted: i16| {
            let (_, value) = found.iter().find(|(field, _)| *field == wanted)?;
            usize::try_from(*value).ok()
        };
        let (Some(0), Some(plain_len), Some(stored), Some(values), Some(0)) = (
            of(&page, KIND),
            of(&page, PLAIN_LEN),
            of(&page, STORED_LEN),
            of(&data, VALUES),
            of(&data, ENCODING),
        ) else {
            return Err("not a pack page".into());
        };
        let body = fields.at.checked_add(stored).and_then(|end| bytes.get(fields.at..end));
        let body = body.ok_or("a page is truncated")?;
        Ok(Self { values, plain_len, body, len: fields.at + stored })
    }

    /// Decompresses the length-prefixed values, failing if they exceed `most` bytes.
    fn plain(&self, most: usize) -> Result<Vec<u8>, FormatError> {
        if self.plain_len > most {
            return Err(format!("a page has {} bytes; the limit is {most}", self.plain_len));
        }
        let plain = zstd::bulk::decompress(self.body, self.plain_len);
        let plain = plain.map_err(|error| format!("a page does not decompress: {error}"))?;
        if plain.len() != self.plain_len {
            return Err("a page's length does not match its header".into());
        }
        Ok(plain)
    }

    /// Returns the page's single value, of at most `most` bytes.
    ///
    /// # Errors
    /// Fails if the page cannot be decompressed or does not hold exactly one value.
    pub fn value(&self, most: usize) -> Result<Bytes, FormatError> {
        let plain = Bytes::from(self.plain(most + PREFIX)?);
        match plain.split_first_chunk::<PREFIX>() {
            Some((len, rest))
                if self.values == 1 && u32::from_le_bytes(*len) as usize == rest.len() =>
            {
                Ok(plain.slice(PREFIX..))
            }
            _ => Err("a page does not have exactly one value".into()),
        }
    }

    /// Returns the page's values as strings, of at most `most` bytes in total.
    ///
    /// # Errors
    /// Fails if the page cannot be decompressed or its values are not valid strings.
    pub fn texts(&self, most: usize) -> Result<Vec<String>, FormatError> {
        let plain = self.plain(most)?;
        let (mut rest, mut texts) = (&plain[..], Vec::new());
        while let Some((len, more)) = rest.split_first_chunk::<PREFIX>() {
            let len = u32::from_le_bytes(*len) as usize;
            let (text, more) = more.split_at_checked(len).ok_or("a string is truncated")?;
            texts.push(std::str::from_utf8(text).map_err(|error| error.to_string())?.to_owned());
            rest = more;
        }
        if !rest.is_empty() || texts.len() != self.values {
            return Err("a page's values do not match its header".into());
        }
        Ok(texts)
    }
}
