//! Writes blocks into new parts of a backup target.
//!
//! A part is a CAR of blocks. When one reaches its size limit, it is stored, followed by its index,
//! and the next block starts another.

use std::io::Write;
use std::path::Path;

use cairnfs_base::content::car::{encode_header, put_section, section_len};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{Block, cid};
use data_encoding::BASE64;

use super::browse::catalog::{BlockPlace, BlockPlaces, Catalog};
use super::codec::{Compression, FrameWriter, age_header};
use super::error::Result;
use super::index::{MAX_PART_BLOCKS, PARTS, PartIndex, PartKind};
use super::repository::Repository;

/// The size limit of a part unless the user sets one.
pub(super) const DEFAULT_PART_BYTES: u64 = 64 << 20;

/// Compression can add 0.4 % to random data, and encryption 0.03 %. One byte in this many (0.8 %)
/// is reserved for that growth.
const GROWTH_DIVISOR: u64 = 128;
/// Space that is reserved in each part for the encryption header.
const HEADER_RESERVE_BYTES: u64 = 64 << 10;

/// The part that is being filled.
struct OpenPart {
    out: FrameWriter,
    /// The number of blocks in the current frame.
    frame_blocks: u32,
    index: PartIndex,
    /// Bytes of the CAR before compression.
    bytes: u64,
    places: BlockPlaces,
}

impl OpenPart {
    /// Writes the current frame unless it is empty, and adds it to the index.
    fn end_frame(&mut self) -> Result<()> {
        if self.frame_blocks > 0 {
            let bytes = self.out.end_frame()? as u32;
            self.index.frames.push((std::mem::take(&mut self.frame_blocks), bytes));
        }
        Ok(())
    }
}

/// The parts that were stored.
#[derive(Debug, Clone, Default)]
pub(super) struct Written {
    /// Their names.
    pub parts: Vec<String>,
    pub blocks: u64,
    /// Stored size of the parts and their indexes.
    pub bytes: u64,
}

/// Writes a series of new parts of one kind. An unfinished part is discarded on drop.
pub(super) struct PartWriter<'t> {
    target: &'t Repository,
    kind: PartKind,
    compression: Compression,
    /// Maximum bytes of a CAR before compression.
    max_car_bytes: u64,
    /// The local directory that receives a plain copy of each part's index.
    index_cache: Option<&'t Path>,
    /// Learns where each block is stored.
    catalog: Option<&'t Catalog>,
    /// See [`Self::for_second_copies`].
    writes_second_copies: bool,
    open_part: Option<OpenPart>,
    written: Written,
}

impl<'t> PartWriter<'t> {
    /// Creates a writer whose parts take at most `max_stored_bytes` bytes as stored.
    pub fn new(
        target: &'t Repository,
        kind: PartKind,
        compression: Compression,
        max_stored_bytes: u64,
        index_cache: Option<&'t Path>,
    ) -> Self {
        let overhead_bytes = max_stored_bytes / GROWTH_DIVISOR + HEADER_RESERVE_BYTES;
        let max_car_bytes = max_stored_bytes.saturating_sub(overhead_bytes);
        Self {
            target,
            kind,
            compression,
            max_car_bytes,
            index_cache,
            catalog: None,
            writes_second_copies: false,
            open_part: None,
            written: Written::default(),
        }
    }

    pub fn with_catalog(self, catalog: &'t Catalog) -> Self {
        Self { catalog: Some(catalog), ..self }
    }

    /// Makes this the writer of the second copies of tree blocks, which are stored twice. Its parts
    /// name their root twice, because a content-addressed store would keep two identical parts only
    /// once.
    pub fn for_second_copies(self) -> Self {
        Self { writes_second_copies: true, ..self }
    }

    /// Appends a block, after storing the open part if the block does not fit into it.
    pub fn push(&mut self, block: &Block) -> Result<()> {
        let len = section_len(&block.cid, block.data.len() as u64);
        let is_part_full = self.open_part.as_ref().is_some_and(|part| {
            part.bytes + len > self.max_car_bytes || part.index.blocks.len() == MAX_PART_BLOCKS
        });
        if is_part_full {
            self.store_open_part()?;
        }

        let mut part = match self.open_part.take() {
            Some(part) => part,
            None => self.start_part(block)?,
        };
        put_section(&mut part.out, &block.cid, &block.data)?;
        part.frame_blocks += 1;
        if part.out.is_frame_full() {
            part.end_frame()?;
        }

        part.bytes += len;
        let len = block.data.len() as u64;
        part.places.push(&block.cid, BlockPlace { offset: part.bytes - len, len });
        part.index.blocks.push((cid::text(&block.cid), block.data.len() as u32));
        debug_assert!(part.index.blocks.len() <= MAX_PART_BLOCKS, "a part has too many blocks");
        self.open_part = Some(part);
        Ok(())
    }

    /// Starts a part. Its first block is the root that the CAR format requires.
    fn start_part(&self, first: &Block) -> Result<OpenPart> {
        let base = format!("{}-{}.car", uuid::Uuid::now_v7().simple(), self.kind.as_str());
        let part = self.target.object_name(&base, self.compression);
        let root_count = if self.writes_second_copies { 2 } else { 1 };
        let header = encode_header(&vec![first.cid; root_count]).map_err(std::io::Error::other)?;
        let mut out = self.target.writer(self.compression)?;
        out.write_all(&header)?;
        let index = PartIndex { part, blocks: Vec::new(), frames: Vec::new(), age_header: None };
        let bytes = header.len() as u64;
        Ok(OpenPart { out, frame_blocks: 0, index, bytes, places: BlockPlaces::default() })
    }

    /// Stores the open part, if there is one, and then its index.
    fn store_open_part(&mut self) -> Result<()> {
        let Some(mut part) = self.open_part.take() else { return Ok(()) };
        part.end_frame()?;
        let OpenPart { out, mut index, places, .. } = part;
        let file = out.close()?;
        if self.target.is_encrypted() {
            index.age_header = age_header(file.as_file())?.map(|header| BASE64.encode(&header));
        }

        self.written.bytes += self.target.commit(&format!("{PARTS}/{}", index.part), file)?;
        failpoint::reach("backup.part.stored");
        self.written.bytes += index.save(self.target, self.index_cache)?;
        failpoint::reach("backup.part.indexed");
        if let Some(catalog) = self.catalog {
            catalog.add_block_keys(&index.part, places.keys().collect());
            if !self.writes_second_copies {
                catalog.add_part(&index.part, &places);
            }
        }
        self.written.blocks += index.blocks.len() as u64;
        self.written.parts.push(index.part);
        Ok(())
    }

    /// Stores the last part.
    pub fn finish(mut self) -> Result<Written> {
        self.store_open_part()?;
        Ok(self.written)
    }
}
