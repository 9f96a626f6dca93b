//! Dispatches between the pack file formats. A backend may mix formats; the file extension
//! identifies each pack's.
//!
//! A pack of either format holds many blocks and a label.

use std::ops::Range;

use bytes::Bytes;
use cairnfs_base::types::error::{Result, damaged};
use cairnfs_base::types::{Block, Cid, Timestamp, cid};
use uuid::Uuid;

use super::label::{Contents, Label, Read, Row, Sealed};
use super::parquet_page::Page;
use super::{car, parquet, parquet_page};

/// The file format of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PackFormat {
    /// `CARv2`, with the label at the start.
    Car,
    /// Parquet, with the label near the end.
    Parquet,
}

impl PackFormat {
    /// Returns the format's name, which is also its URL scheme and file extension.
    pub fn name(self) -> &'static str {
        match self {
            Self::Car => "car",
            Self::Parquet => "parquet",
        }
    }

    /// Returns the format for a file extension or URL scheme.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Car, Self::Parquet].into_iter().find(|format| format.name() == name)
    }

    /// Returns the format of a pack from its name, defaulting to CAR.
    pub(super) fn of(pack: &str) -> Self {
        let Some((_, extension)) = pack.rsplit_once('.') else { return Self::Car };
        Self::named(extension).unwrap_or(Self::Car)
    }

    /// Encodes distinct blocks, in order, as the pack `id`. `created` is a Unix time in seconds.
    ///
    /// # Errors
    /// Fails if there are no blocks, or too many. Encoder errors do not occur in practice.
    pub(super) fn seal_as(
        self,
        backend: Uuid,
        id: Uuid,
        created: i64,
        contents: &Contents<'_>,
    ) -> Result<Sealed> {
        match self {
            Self::Car => car::seal(backend, id, created, contents),
            Self::Parquet => {
                let blocks = contents.blocks().collect::<Result<Vec<_>>>()?;
                parquet::seal(backend, id, created, &blocks)
            }
        }
    }

    /// Encodes a pack with a new random ID.
    ///
    /// # Errors
    /// As [`Self::seal_as`].
    pub(super) fn seal(
        self,
        backend: Uuid,
        now: Timestamp,
        contents: &Contents<'_>,
    ) -> Result<Sealed> {
        self.seal_as(backend, Uuid::new_v4(), now.seconds, contents)
    }

    /// Returns the read size that usually covers the label.
    pub(super) fn label_read_len(self) -> u64 {
        match self {
            Self::Car => car::LABEL_READ_BYTES,
            Self::Parquet => parquet::TAIL,
        }
    }

    /// Returns the range in which to look for the label of a pack of `len` bytes: its first
    /// `read_len` bytes for CAR, and its last ones for Parquet.
    pub(super) fn part(self, read_len: u64, len: u64) -> Range<u64> {
        let read_len = read_len.min(len);
        match self {
            Self::Car => 0..read_len,
            Self::Parquet => len - read_len..len,
        }
    }

    /// Parses the label of a pack of `len` bytes from the range given by [`Self::part`].
    pub(super) fn read_label(self, part: &[u8], len: u64) -> Result<Read> {
        match self {
            Self::Car => car::read_label(part),
            Self::Parquet => parquet::read_label(part, len),
        }
    }

    /// Recovers the contents of a pack whose label is unreadable.
    pub(super) fn scan(self, backend: Uuid, bytes: &[u8]) -> Label {
        match self {
            Self::Car => car::scan(backend, bytes),
            Self::Parquet => parquet::scan(backend, bytes),
        }
    }

    /// Returns the label of a whole pack, or else what a scan finds.
    pub(super) fn label_or_scan(self, backend: Uuid, bytes: &[u8]) -> Label {
        match self.read_label(bytes, bytes.len() as u64) {
            Ok(Read::Whole(label)) => label,
            _ => self.scan(backend, bytes),
        }
    }

    /// Returns whether `row` can be within a pack of `len` bytes.
    pub(super) fn is_within(self, row: &Row, len: u64) -> bool {
        match self {
            Self::Car => row.offset + u64::from(row.len) <= len,
            // A compressed page may be shorter than its block, so only the offset can be checked.
            Self::Parquet => row.offset < len,
        }
    }

    /// Returns the pack range to read for `part` of the block at `offset` with `len` bytes.
    pub(super) fn range(self, offset: u64, len: u32, part: &Range<u64>) -> Range<u64> {
        match self {
            Self::Car => offset + part.start..offset + part.end,
            Self::Parquet => offset..offset + parquet_page::max_stored_len(len),
        }
    }

    /// Returns the block of `row` if it is intact in `bytes`, which begin at offset `start` of the
    /// pack. It is a copy, because a slice would keep all of `bytes` in memory.
    pub(super) fn block(self, bytes: &Bytes, start: u64, row: &Row) -> Option<Block> {
        let whole = 0..u64::from(row.len);
        let range = self.range(row.offset, row.len, &whole);
        let index = |offset: u64| offset.saturating_sub(start).min(bytes.len() as u64) as usize;
        let stored = bytes.slice(index(range.start)..index(range.end));
        let data = self.data(stored, &row.cid, row.len, &whole).ok()?;
        let block = Block { cid: row.cid, data: Bytes::copy_from_slice(&data) };
        block.is_intact().then_some(block)
    }

    /// Extracts `part` of a block from the bytes read for [`Self::range`].
    ///
    /// A partial read is verified here if the whole block is available, as in Parquet. The caller
    /// verifies whole blocks.
    ///
    /// # Errors
    /// Fails if the bytes are truncated or do not belong to this block.
    pub(super) fn data(
        self,
        stored: Bytes,
        id: &Cid,
        len: u32,
        part: &Range<u64>,
    ) -> Result<Bytes> {
        let part = part.start as usize..part.end as usize;
        if self == Self::Car {
            if stored.len() != part.len() {
                return Err(damaged("it is truncated"));
            }
            return Ok(stored);
        }

        let block = Page::read(&stored)?.value(len as usize)?;
        if block.len() != len as usize {
            return Err(damaged(format!("block {id} has {} bytes there, not {len}", block.len())));
        }
        if part.len() < block.len() && cid::verify(id, &block) != cid::Verdict::Match {
            return Err(damaged(format!("block {id} does not match its hash")));
        }
        Ok(block.slice(part))
    }
}
