//! The label: a pack's table of contents.
//!
//! The label has one row per block, in the order in which they are stored, and is encoded as
//! dag-cbor:
//!
//! ```text
//! {"format": 1, "backend": 16 bytes, "created": seconds since 1970, "id": 16 bytes,
//!  "blocks": [[CID as bytes, length], ..]}
//! ```
//!
//! In a CAR, offsets follow from the lengths. In a Parquet file, each row also stores its offset.
//!
//! Every pack has a unique `id`. Otherwise, a block uploaded again soon after its deletion could
//! produce a pack with the same name, in which it is already marked as deleted.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairnfs_base::types::error::{Result, damaged, failed};
use cairnfs_base::types::{Block, Cid, cid};
use ipld_core::ipld::Ipld;
use uuid::Uuid;

/// Format version of the label.
const FORMAT: i128 = 1;
/// Largest block that is packed in layouts that pack only small blocks.
pub(super) const BLOCK_MAX: usize = 128 << 10;
/// Maximum blocks per pack, so that the label fits in one block.
pub(super) const BLOCKS_MAX: usize = 32_768;

/// A block's entry in a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row {
    pub cid: Cid,
    /// Offset from the start of the pack to the block's data (CAR) or page (Parquet).
    pub offset: u64,
    /// Uncompressed length of the block.
    pub len: u32,
}

/// Returns a placeholder for a corrupt block. It matches no real CID and preserves the positions of
/// later rows.
pub(super) fn lost(offset: u64) -> Row {
    Row { cid: cid::v1(cid::RAW, &[0; 32]), offset, len: 0 }
}

/// A pack's metadata and table of contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Label {
    /// ID of the backend that the pack was written for.
    pub backend: Uuid,
    /// The creation time in seconds since the Unix epoch.
    pub created: i64,
    /// The blocks, indexed by position.
    pub rows: Vec<Row>,
    /// Offset at which the block data ends.
    pub end: u64,
}

/// The CID and the length of a block whose data is not at hand.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SizedCid {
    pub cid: Cid,
    pub len: u32,
}

impl From<&Block> for SizedCid {
    fn from(block: &Block) -> Self {
        Self { cid: block.cid, len: block.data.len() as u32 }
    }
}

/// The distinct blocks of a new pack, in order. Their data is read only when the encoder needs it,
/// so that one leaf at a time is in memory, and is copied while it is in the processor's cache.
pub(super) struct Contents<'c> {
    pub rows: Vec<SizedCid>,
    /// Returns the data of a row, which must have its length.
    pub read: Box<dyn Fn(usize) -> Result<Bytes> + 'c>,
}

impl<'c> Contents<'c> {
    pub fn of(blocks: &'c [Block]) -> Self {
        let rows = blocks.iter().map(SizedCid::from).collect();
        Self { rows, read: Box::new(|index| Ok(blocks[index].data.clone())) }
    }

    pub fn block(&self, index: usize) -> Result<Block> {
        Ok(Block { cid: self.rows[index].cid, data: (self.read)(index)? })
    }

    pub fn blocks(&self) -> impl Iterator<Item = Result<Block>> {
        (0..self.rows.len()).map(|index| self.block(index))
    }
}

/// A pack that is complete and ready for upload, with its label.
#[derive(Debug, Clone)]
pub(super) struct Sealed {
    pub bytes: Bytes,
    pub label: Label,
}

/// A sealed pack, with the name under which it is stored.
pub(super) struct NamedPack {
    pub name: String,
    pub sealed: Sealed,
}

/// A whole pack as it was read, after any decryption and decompression.
pub(super) struct DecodedPack {
    pub bytes: Bytes,
    pub label: Label,
}

/// Result of parsing a label from part of a pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Read {
    /// The data held the complete label.
    Whole(Label),
    /// More data is needed: this many bytes in total, from the end that holds the label.
    More(u64),
}

/// Encodes a label. Each item of `rows` has the fields of one block, as [`Offsets`] describes.
///
/// # Errors
/// Fails if there are no blocks, or too many.
pub(crate) fn encode(
    backend: Uuid,
    id: Uuid,
    created: i64,
    rows: impl Iterator<Item = Vec<Ipld>>,
) -> Result<Vec<u8>> {
    let rows: Vec<Ipld> = rows.map(Ipld::List).collect();
    if rows.is_empty() || rows.len() > BLOCKS_MAX {
        return Err(damaged(format!("a pack has 1 to {BLOCKS_MAX} blocks, not {}", rows.len())));
    }

    let label = Ipld::Map(BTreeMap::from([
        ("format".to_owned(), Ipld::Integer(FORMAT)),
        ("backend".to_owned(), Ipld::Bytes(backend.as_bytes().to_vec())),
        ("created".to_owned(), Ipld::Integer(created.into())),
        ("id".to_owned(), Ipld::Bytes(id.as_bytes().to_vec())),
        ("blocks".to_owned(), Ipld::List(rows)),
    ]));
    serde_ipld_dagcbor::to_vec(&label).map_err(damaged)
}

/// Whether the rows of an encoded label include the offsets of their blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Offsets {
    /// A row has a CID and a length, and the offsets follow from the lengths.
    Implied,
    /// A row has the offset as a third field.
    Stored,
}

/// The fields of an encoded label.
pub(crate) struct ParsedLabel {
    pub backend: Uuid,
    pub created: i64,
    /// The blocks in order. Their offsets are 0 if the label stores none.
    pub rows: Vec<Row>,
}

/// Parses an untrusted label. The error for a newer format does not count as damage.
pub(crate) fn parse(data: &[u8], offsets: Offsets) -> Result<ParsedLabel> {
    let invalid = || damaged("its label is invalid");
    let Ok(Ipld::Map(map)) = serde_ipld_dagcbor::from_slice::<Ipld>(data) else {
        return Err(invalid());
    };
    match map.get("format") {
        Some(Ipld::Integer(FORMAT)) => {}
        Some(Ipld::Integer(format)) if *format > FORMAT => {
            return Err(failed(format!(
                "it has format {format}, but this version supports up to {FORMAT}: use a newer cairn"
            )));
        }
        _ => return Err(invalid()),
    }

    let Some(Ipld::Bytes(backend)) = map.get("backend") else { return Err(invalid()) };
    let Some(Ipld::Integer(created)) = map.get("created") else { return Err(invalid()) };
    let Some(Ipld::List(blocks)) = map.get("blocks") else { return Err(invalid()) };
    if blocks.len() > BLOCKS_MAX {
        return Err(invalid());
    }

    let mut rows = Vec::with_capacity(blocks.len());
    for block in blocks {
        rows.push(parse_row(block, offsets).ok_or_else(invalid)?);
    }

    let backend = Uuid::from_slice(backend).map_err(|_| invalid())?;
    let created = i64::try_from(*created).map_err(|_| invalid())?;
    Ok(ParsedLabel { backend, created, rows })
}

/// Returns `None` if the row is malformed, or if its length exceeds that of any block.
fn parse_row(row: &Ipld, offsets: Offsets) -> Option<Row> {
    let Ipld::List(fields) = row else { return None };
    let [Ipld::Bytes(cid), Ipld::Integer(len), rest @ ..] = &fields[..] else { return None };
    let offset = match (offsets, rest) {
        (Offsets::Implied, []) => 0,
        (Offsets::Stored, [Ipld::Integer(offset)]) => u64::try_from(*offset).ok()?,
        _ => return None,
    };

    let cid = Cid::try_from(&cid[..]).ok()?;
    let len = u32::try_from(*len).ok()?;
    (len as usize <= Block::MAX_LEN).then_some(Row { cid, offset, len })
}
