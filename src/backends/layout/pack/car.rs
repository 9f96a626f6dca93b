//! The CAR pack format: an immutable `CARv2` whose first block is the label.
//!
//! The label (see `label`) is the only root. It is a raw block without links, so a tool that pins
//! roots has nothing else to fetch. A pack's contents can therefore be read from its first bytes
//! and checked against the root CID in the header. The trailing index is for other tools, and for a
//! pack whose start is damaged.

use std::ops::Range;

use cairnfs_base::content::car::{
    IndexBuilder, V2_DATA_OFFSET, encode_header, put_section, put_v2_header, section_len,
    varint_len,
};
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::types::error::{Result, damaged};
use cairnfs_base::types::{Block, Cid, cid};
use ipld_core::ipld::Ipld;
use uuid::Uuid;

use super::damage::salvage::sections_from_index;
use super::label::{
    self, BLOCKS_MAX, Contents, Label, Offsets, ParsedLabel, Read, Row, Sealed, SizedCid, lost,
};

/// Size of the initial read, which covers the header and most labels.
pub(super) const LABEL_READ_BYTES: u64 = 32 << 10;

/// The maximum length of a `CARv1` header with a single root.
const HEADER_MAX: u64 = 1024;
/// Enough bytes of a section to hold its length and its CID.
const SECTION_PREFIX_MAX: u64 = 64;
/// The bytes of a pack that hold the `CARv2` header's data size.
const DATA_SIZE_FIELD: Range<usize> = V2_DATA_OFFSET as usize - 16..V2_DATA_OFFSET as usize - 8;
/// The maximum length of a 64-bit varint.
const VARINT_MAX: usize = 10;

/// Consecutive sections of a CAR.
pub(super) struct Sections {
    pub rows: Vec<Row>,
    /// The offset that follows the last section.
    pub end: u64,
}

impl Sections {
    /// Lays out the sections of `blocks`, after a header and a label of the given lengths.
    fn lay_out(blocks: &[SizedCid], header_len: u64, label: &Cid, label_len: u64) -> Self {
        let mut end = V2_DATA_OFFSET + header_len + section_len(label, label_len);
        let mut rows = Vec::with_capacity(blocks.len());
        for &SizedCid { cid, len } in blocks {
            end += section_len(&cid, u64::from(len));
            rows.push(Row { cid, offset: end - u64::from(len), len });
        }
        Self { rows, end }
    }

    /// Counts the rows that are not placeholders for a corrupt block.
    fn intact_count(&self) -> usize {
        self.rows.iter().filter(|row| **row != lost(row.offset)).count()
    }
}

/// A decoded varint.
struct Varint {
    value: u64,
    encoded_len: usize,
}

/// Everything in a CAR pack except the sections of its blocks.
pub(super) struct Outline {
    /// The headers and the label, which precede the sections.
    pub start: Vec<u8>,
    pub index: Vec<u8>,
    pub label: Label,
}

/// Lays out distinct blocks, in order, as a pack with the given `id`.
///
/// # Errors
/// Fails if there are no blocks, or too many. Encoder errors do not occur in practice.
pub(super) fn outline(
    backend: Uuid,
    id: Uuid,
    created: i64,
    blocks: &[SizedCid],
) -> Result<Outline> {
    let to_error = |error: &dyn std::fmt::Display| damaged(error.to_string());
    let rows = blocks
        .iter()
        .map(|block| vec![Ipld::Bytes(block.cid.to_bytes()), Ipld::Integer(block.len.into())]);
    let label = Block::raw(label::encode(backend, id, created, rows)?.into());
    let header = encode_header(&[label.cid]).map_err(|error| to_error(&error))?;
    let header_len = header.len() as u64;
    let label_len = label.data.len() as u64;
    let Sections { rows, end } = Sections::lay_out(blocks, header_len, &label.cid, label_len);

    let mut builder = IndexBuilder::default();
    builder.push(&label.cid, header_len);
    for Row { cid, offset, len } in &rows {
        let section_start = offset + u64::from(*len) - section_len(cid, u64::from(*len));
        builder.push(cid, section_start - V2_DATA_OFFSET);
    }

    let mut start = Vec::new();
    let mut index = Vec::new();
    let mut write = || -> std::io::Result<()> {
        put_v2_header(&mut start, end - V2_DATA_OFFSET)?;
        start.extend_from_slice(&header);
        put_section(&mut start, &label.cid, &label.data)?;
        builder.write(&mut index).map(drop)
    };
    write().map_err(|error| to_error(&error))?;
    Ok(Outline { start, index, label: Label { backend, created, rows, end } })
}

/// Encodes a pack. Fails like [`outline`].
pub(super) fn seal(
    backend: Uuid,
    id: Uuid,
    created: i64,
    contents: &Contents<'_>,
) -> Result<Sealed> {
    let Outline { start, index, label } = outline(backend, id, created, &contents.rows)?;
    let mut out = Buffer::aligned(label.end as usize + index.len());
    out.extend(start);
    for block in contents.blocks() {
        let block = block?;
        put_section(&mut *out, &block.cid, &block.data).map_err(damaged)?;
    }
    out.extend(index);
    Ok(Sealed { bytes: out.freeze(), label })
}

/// Decodes the varint at the start of `bytes`.
fn read_varint(bytes: &[u8]) -> Result<Varint> {
    let (value, rest) = unsigned_varint::decode::u64(bytes)
        .map_err(|error| damaged(format!("invalid length: {error}")))?;
    Ok(Varint { value, encoded_len: bytes.len() - rest.len() })
}

/// Checks the `CARv2` header at the start of a pack, and returns the size of the data in it.
fn read_data_size(prefix: &[u8]) -> Result<u64> {
    let data_offset = V2_DATA_OFFSET as usize;
    // The minimum is the pragma, the `CARv2` header and the length prefix of the `CARv1` header.
    if prefix.len() < data_offset + VARINT_MAX {
        return Err(damaged("it is too short to be a pack"));
    }

    let size_field = &prefix[DATA_SIZE_FIELD];
    let data_size = size_field.try_into().map_or(0, u64::from_le_bytes);
    if data_size.checked_add(V2_DATA_OFFSET).is_none() {
        return Err(damaged("its data size overflows"));
    }

    let mut expected = Vec::new();
    put_v2_header(&mut expected, data_size).map_err(damaged)?;
    if prefix[..data_offset] != expected[..] {
        return Err(damaged("it has no pack header"));
    }
    Ok(data_size)
}

/// Parses the label from the first bytes of a pack. If `prefix` ends within the label, returns the
/// length to read next.
pub(super) fn read_label(prefix: &[u8]) -> Result<Read> {
    let data_size = read_data_size(prefix)?;
    let data_offset = V2_DATA_OFFSET as usize;
    let length = read_varint(&prefix[data_offset..])?;
    let header_len = length.value.saturating_add(length.encoded_len as u64);
    if header_len > HEADER_MAX {
        return Err(damaged("its header is too long for a single root"));
    }

    let section_start = V2_DATA_OFFSET + header_len;
    if (prefix.len() as u64) < section_start + SECTION_PREFIX_MAX {
        return Ok(Read::More(section_start + SECTION_PREFIX_MAX));
    }

    // The first section holds the label.
    let rest = &prefix[section_start as usize..];
    let Varint { value: len, encoded_len } = read_varint(rest)?;
    let id = Cid::read_bytes(&rest[encoded_len..])
        .map_err(|error| damaged(format!("its label has an invalid CID: {error}")))?;
    let label_len = len
        .checked_sub(id.encoded_len() as u64)
        .filter(|len| *len <= Block::MAX_LEN as u64)
        .ok_or_else(|| damaged("its label exceeds the maximum block size"))?;

    let expected_header = encode_header(&[id]).map_err(damaged)?;
    let header = &prefix[data_offset..section_start as usize];
    if header != expected_header {
        return Err(damaged("its first block is not its root"));
    }

    let start = section_start + u64::from(varint_len(len) as u32) + id.encoded_len() as u64;
    let end = start + label_len;
    let Some(data) = prefix.get(start as usize..end as usize) else {
        return Ok(Read::More(end));
    };
    if cid::verify(&id, data) != cid::Verdict::Match {
        return Err(damaged("its label does not match its hash"));
    }

    let ParsedLabel { backend, created, rows } = label::parse(data, Offsets::Implied)?;
    let blocks: Vec<_> = rows.iter().map(|row| SizedCid { cid: row.cid, len: row.len }).collect();
    let Sections { rows, end: data_end } = Sections::lay_out(&blocks, header_len, &id, label_len);
    if data_end != V2_DATA_OFFSET + data_size {
        return Err(damaged("its length does not match its label"));
    }
    Ok(Read::Whole(Label { backend, created, rows, end: data_end }))
}

/// Recovers the contents of a pack with an unreadable label from its sections. Corrupt
/// blocks become placeholder rows, so that later blocks keep their positions.
pub(super) fn scan(backend: Uuid, bytes: &[u8]) -> Label {
    // A header with one raw root has a fixed length.
    let header_len = encode_header(&[cid::of_raw(b"")]).map_or(0, |header| header.len());
    let start = V2_DATA_OFFSET as usize + header_len;
    let size_field = bytes.get(DATA_SIZE_FIELD).and_then(|field| field.try_into().ok());
    let data_size = size_field.map_or(u64::MAX, u64::from_le_bytes);
    let end = V2_DATA_OFFSET.saturating_add(data_size);
    let end = usize::try_from(end).unwrap_or(usize::MAX).min(bytes.len());
    let walked = scan_sections(bytes, start..end);

    // A walk stops at the first damaged length. Use the index at the end instead if it finds more.
    let Sections { mut rows, end } = match sections_from_index(bytes) {
        Some(indexed) if indexed.intact_count() > walked.intact_count() => indexed,
        _ => walked,
    };
    // The first section is the label.
    rows.drain(..rows.len().min(1));
    Label { backend, created: 0, rows, end }
}

/// Walks the sections in `range`, until one has an invalid length.
pub(super) fn scan_sections(bytes: &[u8], range: Range<usize>) -> Sections {
    let mut rows = Vec::new();
    let mut position = range.start;
    while position < range.end && rows.len() <= BLOCKS_MAX {
        let Ok(prefix) = read_varint(&bytes[position..range.end]) else { break };
        let Ok(len @ 1..) = usize::try_from(prefix.value) else { break };
        let body_start = position + prefix.encoded_len;
        let Some(body) = bytes[body_start..].get(..len) else { break };
        let mut rest = body;
        let parsed = Cid::read_bytes(&mut rest);
        let offset = (body_start + body.len() - rest.len()) as u64;

        // A corrupt block gets a placeholder that matches no real CID.
        rows.push(match parsed {
            Ok(cid)
                if rest.len() <= Block::MAX_LEN
                    && cid::verify(&cid, rest) == cid::Verdict::Match =>
            {
                Row { cid, offset, len: rest.len() as u32 }
            }
            _ => lost(offset),
        });
        position = body_start + body.len();
    }

    Sections { rows, end: position as u64 }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairnfs_base::content::car::CarReader;

    use super::super::label::BLOCK_MAX;
    use super::*;

    const NOW: i64 = 1_794_000_000;

    fn seal(backend: Uuid, blocks: &[Block]) -> Result<Sealed> {
        super::seal(backend, Uuid::new_v4(), NOW, &Contents::of(blocks))
    }

    fn blocks(count: usize) -> Vec<Block> {
        let mut random = fastrand::Rng::with_seed(count as u64);
        let data = |n: usize| -> Bytes {
            let len = [0, 1, 100, 4096, BLOCK_MAX][n % 5].min(if n < 10 { BLOCK_MAX } else { 64 });
            std::iter::repeat_with(|| random.u8(..)).take(len).chain(n.to_le_bytes()).collect()
        };
        let mut blocks: Vec<Block> = (0..count).map(data).map(Block::raw).collect();
        if let Some(last) = blocks.last_mut() {
            last.cid = cid::v0(&cid::sha256(&last.data));
        }
        blocks
    }

    #[test]
    fn car_pack_lists_its_blocks_and_is_valid_car() {
        let backend = Uuid::new_v4();
        for count in [1, 2, 9, 300, 5000] {
            let blocks = blocks(count);
            let pack = seal(backend, &blocks).unwrap();
            assert_eq!((pack.label.backend, pack.label.created), (backend, NOW));

            for (row, block) in pack.label.rows.iter().zip(&blocks) {
                let at = row.offset as usize;
                assert_eq!(row.cid, block.cid);
                assert_eq!(pack.bytes.slice(at..at + row.len as usize), block.data);
            }
            assert_eq!(pack.label.rows.len(), count);

            // The label is readable from the start of the pack in at most two reads.
            let some = pack.bytes.len().min(LABEL_READ_BYTES as usize);
            let read = match read_label(&pack.bytes[..some]).unwrap() {
                Read::More(len) => read_label(&pack.bytes[..len as usize]).unwrap(),
                whole @ Read::Whole(_) => whole,
            };
            assert_eq!(read, Read::Whole(pack.label.clone()));

            let mut reader = CarReader::new(&pack.bytes[..]).unwrap();
            assert_eq!(reader.header_of().roots.len(), 1);
            assert_eq!(reader.header_of().index_offset, pack.label.end);

            let label = reader.next_section().unwrap().unwrap();
            assert_eq!(reader.header_of().roots[0], label.cid);
            for block in &blocks {
                assert_eq!(reader.next_section().unwrap().unwrap().data, block.data);
            }
            assert!(reader.next_section().unwrap().is_none());
        }
        assert!(seal(backend, &[]).is_err());
    }

    #[test]
    fn unlabelled_pack_is_scanned() {
        let backend = Uuid::new_v4();
        let blocks = blocks(9);
        let pack = seal(backend, &blocks).unwrap();
        let first = pack.label.rows[0].offset as usize - 40;
        let last = &pack.label.rows[8];
        for (name, at, lost) in [
            ("the pragma", 3, 0..0),
            ("the header", 80, 0..0),
            ("the label", first - 7, 0..0),
            ("a block", last.offset as usize + 1, 8..9),
            ("the end", usize::MAX, 7..9),
        ] {
            let mut bytes = pack.bytes.to_vec();
            match bytes.get_mut(at) {
                Some(byte) => *byte ^= 0x10,
                None => bytes.truncate(last.offset as usize - 45),
            }
            let found = scan(backend, &bytes).rows;
            for (n, row) in pack.label.rows.iter().enumerate() {
                assert_eq!(found.get(n) == Some(row), !lost.contains(&n), "{name}: {n}");
            }
        }
        assert!(scan(backend, b"").rows.is_empty());
    }

    #[test]
    fn huge_lengths_do_not_overflow() {
        let pack = seal(Uuid::nil(), &blocks(2)).unwrap().bytes;
        let start = V2_DATA_OFFSET as usize;
        let long_header = [&pack[..start], &[0xff; 9], &[1]].concat();
        let mut long_data = pack.to_vec();
        long_data[start - 16..start - 8].fill(0xff);
        assert!(read_label(&long_header).is_err() && read_label(&long_data).is_err());
    }

    #[test]
    fn modified_header_is_rejected() {
        let pack = seal(Uuid::nil(), &blocks(9)).unwrap();
        let Read::Whole(label) = read_label(&pack.bytes[..LABEL_READ_BYTES as usize]).unwrap()
        else {
            panic!("the label should fit in the first read");
        };
        let first = label.rows[0].offset as usize;
        let len_of_first_section = 40;
        for at in 0..first - len_of_first_section {
            let mut bytes = pack.bytes[..LABEL_READ_BYTES as usize].to_vec();
            bytes[at] ^= 1;
            match read_label(&bytes) {
                Err(_) | Ok(Read::More(_)) => {}
                Ok(Read::Whole(other)) => panic!("byte {at}: {other:?}"),
            }
        }

        for len in 0..first - len_of_first_section {
            assert!(!matches!(read_label(&pack.bytes[..len]), Ok(Read::Whole(_))), "{len}");
        }
    }
}
