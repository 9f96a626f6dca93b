//! Parses the header of a Parquet page (Thrift compact protocol) without allocating.

const MAX_NESTING: u8 = 4;

/// The fields of an untrusted page header.
#[derive(Default)]
pub(crate) struct PageHeader {
    /// The length of the header itself.
    pub len: usize,
    /// The page's type and its values' encoding. Both are 0 for a plain data page.
    pub kind: Option<u64>,
    pub encoding: Option<u64>,
    /// The body's size before and after compression.
    pub decoded: u64,
    pub stored: u64,
    pub values: u64,
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let (value, tail) = unsigned_varint::decode::u64(rest).ok()?;
    *rest = tail;
    Some(value)
}

/// Reads a zigzag integer. Rejects negative values, which are never valid sizes or field ids.
fn number(rest: &mut &[u8]) -> Option<u64> {
    varint(rest).filter(|value| value & 1 == 0 && value >> 32 == 0).map(|value| value >> 1)
}

impl PageHeader {
    /// Parses the header at the start of `bytes`. Returns `None` if it is malformed.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut header = Self::default();
        let mut rest = bytes;
        header.read_struct(&mut rest, 0)?;
        Some(Self { len: bytes.len() - rest.len(), ..header })
    }

    fn read_struct(&mut self, rest: &mut &[u8], depth: u8) -> Option<()> {
        let mut field = 0;
        loop {
            let byte = *rest.split_off_first()?;
            if byte == 0 {
                return Some(());
            }

            field = if byte >> 4 == 0 { number(rest)? } else { field + u64::from(byte >> 4) };
            match (byte & 0xf, depth, field) {
                (5, 0, 1) => self.kind = Some(number(rest)?),
                (5, 0, 2) => self.decoded = self.decoded.max(number(rest)?),
                (5, 0, 3) => self.stored = number(rest)?,
                // The value count is the first field of every page type's header.
                (5, 1, 1) => self.values = self.values.max(number(rest)?),
                (5, 1, 2) => self.encoding = Some(number(rest)?),
                (_, 0, 2 | 3) | (_, 1, 1) => return None,
                // Booleans, then integers, binary and structs.
                (1 | 2, ..) => {}
                (4..=6, ..) => _ = varint(rest)?,
                (8, ..) => {
                    let len = varint(rest)? as usize;
                    *rest = rest.get(len..)?;
                }
                (12, ..MAX_NESTING, _) => self.read_struct(rest, depth + 1)?,
                _ => return None,
            }
        }
    }
}
