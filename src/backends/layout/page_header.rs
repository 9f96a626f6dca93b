//! Parses the header of a Parquet page without allocating.
//!
//! The header is a struct in Thrift's compact protocol. Each field starts with one byte, whose low
//! four bits are the field's type, and whose high four bits are the difference from the ID of the
//! previous field. If that difference is zero, the ID follows as an integer. A zero byte ends the
//! struct.

/// The deepest nesting of structs that is accepted, which bounds the recursion.
const MAX_NESTING: u8 = 4;

const END_OF_STRUCT: u8 = 0;
const TYPE_MASK: u8 = 0x0f;

// Thrift's field types. A boolean has its value in its type.
const TRUE: u8 = 1;
const FALSE: u8 = 2;
const I16: u8 = 4;
const I32: u8 = 5;
const I64: u8 = 6;
const BINARY: u8 = 8;
const STRUCT: u8 = 12;

/// The nesting depth of Parquet's `PageHeader`.
const OUTER: u8 = 0;
// The IDs of its fields.
const PAGE_TYPE: u64 = 1;
const UNCOMPRESSED_SIZE: u64 = 2;
const COMPRESSED_SIZE: u64 = 3;

/// The nesting depth of the header that is specific to the page's type.
const INNER: u8 = 1;
// The IDs of its fields. The value count is the first field for every type of page.
const VALUE_COUNT: u64 = 1;
const ENCODING: u64 = 2;

/// The fields of an untrusted page header.
#[derive(Default)]
pub struct PageHeader {
    /// The length of the header itself.
    pub len: usize,
    /// The page's type and its values' encoding. Both are 0 for a plain data page.
    pub kind: Option<u64>,
    pub encoding: Option<u64>,
    /// The body's size before and after compression.
    pub decoded: u64,
    pub stored: u64,
    /// The number of values in the page.
    pub values: u64,
}

fn read_varint(rest: &mut &[u8]) -> Option<u64> {
    let (value, tail) = unsigned_varint::decode::u64(rest).ok()?;
    *rest = tail;
    Some(value)
}

/// Reads a 32-bit integer in zigzag encoding, in which the lowest bit is the sign. Rejects negative
/// values, which are never valid sizes or field IDs.
fn read_unsigned(rest: &mut &[u8]) -> Option<u64> {
    let zigzag = read_varint(rest)?;
    let is_negative = zigzag & 1 == 1;
    if is_negative || zigzag > u64::from(u32::MAX) {
        return None;
    }
    Some(zigzag >> 1)
}

impl PageHeader {
    /// Parses the header at the start of `bytes`. Returns `None` if it is malformed.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut header = Self::default();
        let mut rest = bytes;
        header.read_struct(&mut rest, OUTER)?;
        Some(Self { len: bytes.len() - rest.len(), ..header })
    }

    /// Consumes one struct from `rest`, and stores the fields of interest. Returns `None` if the
    /// struct is malformed.
    fn read_struct(&mut self, rest: &mut &[u8], depth: u8) -> Option<()> {
        let mut field_id = 0;
        loop {
            let byte = *rest.split_off_first()?;
            if byte == END_OF_STRUCT {
                return Some(());
            }

            let id_delta = byte >> 4;
            field_id =
                if id_delta == 0 { read_unsigned(rest)? } else { field_id + u64::from(id_delta) };
            match (byte & TYPE_MASK, depth, field_id) {
                (I32, OUTER, PAGE_TYPE) => self.kind = Some(read_unsigned(rest)?),
                (I32, OUTER, UNCOMPRESSED_SIZE) => {
                    self.decoded = self.decoded.max(read_unsigned(rest)?);
                }
                (I32, OUTER, COMPRESSED_SIZE) => self.stored = read_unsigned(rest)?,
                (I32, INNER, VALUE_COUNT) => self.values = self.values.max(read_unsigned(rest)?),
                (I32, INNER, ENCODING) => self.encoding = Some(read_unsigned(rest)?),
                // A size or count of any other type is malformed.
                (_, OUTER, UNCOMPRESSED_SIZE | COMPRESSED_SIZE) | (_, INNER, VALUE_COUNT) => {
                    return None;
                }
                // The remaining fields are skipped.
                (TRUE | FALSE, ..) => {}
                (I16 | I32 | I64, ..) => _ = read_varint(rest)?,
                (BINARY, ..) => {
                    let len = read_varint(rest)? as usize;
                    *rest = rest.get(len..)?;
                }
                (STRUCT, ..MAX_NESTING, _) => self.read_struct(rest, depth + 1)?,
                _ => return None,
            }
        }
    }
}
