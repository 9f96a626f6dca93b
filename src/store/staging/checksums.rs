//! [`PageChecksums`]: what each 4 KiB page of a staging file must contain.
//!
//! A staging file holds the uncommitted writes to a user's file. The checksums are computed from
//! the bytes that the writer passed, and every read of the file is verified against them. Damage on
//! the local disk can therefore reach neither a reader, nor a block, nor the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;

use cairnfs_base::runtime::buffers;
use cairnfs_base::types::Checksum;

use super::page_map::PAGE;
use crate::disk::{DiskFile, Region};
use crate::error::{Result, StoreError};

pub(super) const PAGE_BYTES: usize = PAGE as usize;
/// The number of pages in a *chunk*, whose checksums are kept together.
pub(super) const CHUNK_PAGES: u64 = 16;
pub(super) const CHUNK_BYTES: u64 = CHUNK_PAGES * PAGE;
/// The approximate memory for one chunk's checksums.
const CHUNK_MEMORY_BYTES: u64 = 128;

static ZERO_PAGE: LazyLock<PageChecksum> = LazyLock::new(|| PageChecksum::of(&[0; PAGE_BYTES]));

/// The checksum of a page, or one of two special values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PageChecksum(pub u32);

impl PageChecksum {
    /// The page was never written or was punched out, so it reads as zeros.
    pub const HOLE: Self = Self(0);
    /// The page was found damaged after a crash. No data matches it.
    pub const LOST: Self = Self(1);

    /// Returns the checksum of a page. A short one, at the end of a file, is padded with zeros.
    pub fn of(bytes: &[u8]) -> Self {
        let Checksum(crc) = if bytes.len() == PAGE_BYTES {
            Checksum::of(bytes)
        } else {
            let mut page = [0; PAGE_BYTES];
            page[..bytes.len()].copy_from_slice(bytes);
            Checksum::of(&page)
        };
        Self((crc as u32).max(Self::LOST.0 + 1))
    }

    /// Returns the checksum of the bytes that a read must yield, which are zeros for a hole.
    pub fn expected(self) -> Self {
        if self == Self::HOLE { *ZERO_PAGE } else { self }
    }

    pub fn matches(self, bytes: &[u8]) -> bool {
        self.expected() == Self::of(bytes)
    }
}

pub(super) type Chunk = [PageChecksum; CHUNK_PAGES as usize];

/// What a record knew about a chunk that was found damaged after a crash. Unlike a lost page, the
/// chunk as a whole can thus still be recognised in another copy.
#[derive(Debug, Clone, Copy)]
pub(super) struct LostChunk {
    /// Bit `n` stands for the chunk's page `n`.
    pub pages: u16,
    /// The condensed checksums of those pages.
    pub hash: u32,
}

/// Returns the pages that a range of bytes touches.
pub(super) fn pages_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE..bytes.end.div_ceil(PAGE)
}

fn chunks_of(pages: &Range<u64>) -> Range<u64> {
    let first = pages.start / CHUNK_PAGES;
    first..pages.end.div_ceil(CHUNK_PAGES).max(first)
}

/// The checksums of all pages of one staging file.
#[derive(Debug, Default)]
pub struct PageChecksums {
    /// By chunk number. A chunk without an entry is a hole.
    chunks: BTreeMap<u64, Chunk>,
    /// The chunks that have changed since the file was last recorded in the metadata.
    pub(super) changed: BTreeSet<u64>,
    /// By chunk number. An entry goes when one of its pages is overwritten.
    pub(super) lost: BTreeMap<u64, LostChunk>,
}

impl PageChecksums {
    pub(super) fn chunk(&self, number: u64) -> Chunk {
        self.chunks.get(&number).copied().unwrap_or_default()
    }

    pub(super) fn get(&self, page: u64) -> PageChecksum {
        let chunk = self.chunks.get(&(page / CHUNK_PAGES));
        chunk.map_or(PageChecksum::HOLE, |chunk| chunk[(page % CHUNK_PAGES) as usize])
    }

    pub(super) fn set(&mut self, page: u64, checksum: PageChecksum) {
        let number = page / CHUNK_PAGES;
        let chunk = self.chunks.entry(number).or_default();
        let previous = std::mem::replace(&mut chunk[(page % CHUNK_PAGES) as usize], checksum);
        if previous == PageChecksum::LOST {
            self.lost.remove(&number);
        }
        if *chunk == Chunk::default() {
            self.chunks.remove(&number);
        }
        self.changed.insert(number);
    }

    /// Sets the checksums of the pages that `bytes` holds, from the page `first` onwards.
    pub(super) fn set_from(&mut self, first: u64, bytes: &[u8]) {
        for (page, bytes) in (first..).zip(bytes.chunks(PAGE_BYTES)) {
            self.set(page, PageChecksum::of(bytes));
        }
    }

    /// Turns `pages` into holes.
    pub(super) fn clear(&mut self, pages: Range<u64>) {
        let mut next = pages.start;
        loop {
            let Some(page) = self.data_pages(next..pages.end).next() else { return };
            self.set(page, PageChecksum::HOLE);
            next = page + 1;
        }
    }

    /// Returns those of `pages` that are not holes, in order.
    pub(super) fn data_pages(&self, pages: Range<u64>) -> impl Iterator<Item = u64> {
        let chunks = self.chunks.range(chunks_of(&pages));
        let numbered = chunks.flat_map(|(number, chunk)| (number * CHUNK_PAGES..).zip(chunk));
        numbered
            .filter(move |(page, checksum)| {
                pages.contains(page) && **checksum != PageChecksum::HOLE
            })
            .map(|(page, _)| page)
    }

    /// Returns the first offset in `bytes` that lies in a `region`.
    ///
    /// The file itself is not asked, because data that the disk has dropped looks like a hole.
    pub(super) fn seek(&self, bytes: Range<u64>, region: Region) -> Option<u64> {
        let mut pages = pages_of(&bytes);
        let page = match region {
            Region::Data => self.data_pages(pages).next(),
            Region::Hole => pages.find(|page| self.get(*page) == PageChecksum::HOLE),
        };
        page.map(|page| bytes.start.max(page * PAGE))
    }

    /// Returns a copy that can verify reads within `bytes`.
    pub(super) fn covering(&self, bytes: &Range<u64>) -> Self {
        let chunks = self.chunks.range(chunks_of(&pages_of(bytes)));
        let chunks = chunks.map(|(number, chunk)| (*number, *chunk)).collect();
        Self { chunks, ..Self::default() }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.chunks.len() as u64 * CHUNK_MEMORY_BYTES
    }
}

/// Verified reads of a staging file.
pub(super) struct CheckedFile<'a> {
    /// The file's path, for error messages.
    pub path: &'a Path,
    pub file: &'a dyn DiskFile,
    pub len: u64,
    pub checksums: &'a PageChecksums,
}

impl CheckedFile<'_> {
    /// Fills `buf` from `offset`. After an error, its contents must not be used.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> Result<()> {
        let wanted = offset..offset + buf.len() as u64;
        debug_assert!(wanted.end <= self.len, "a read ends beyond the file");

        let widened = offset / PAGE * PAGE..wanted.end.next_multiple_of(PAGE).min(self.len);
        if widened == wanted {
            return self.read_pages(offset, buf);
        }

        let len = (widened.end - widened.start) as usize;
        let pages = buffers::filled(len, |pages| self.read_pages(widened.start, pages))?;
        buf.copy_from_slice(&pages[(offset - widened.start) as usize..][..buf.len()]);
        Ok(())
    }

    fn read_pages(&self, offset: u64, buf: &mut [u8]) -> Result<()> {
        let read = self.file.read_at(offset, buf);
        let count = read.map_err(|error| StoreError::io(self.path, error))?;
        if count < buf.len() {
            let reason = format!("unexpected end of file at offset {}", offset + count as u64);
            return Err(StoreError::invalid(self.path, reason));
        }

        for (page, bytes) in (offset / PAGE..).zip(buf.chunks(PAGE_BYTES)) {
            if !self.checksums.get(page).matches(bytes) {
                let reason = format!("the uncommitted data at offset {} is damaged", page * PAGE);
                return Err(StoreError::invalid(self.path, reason));
            }
        }
        Ok(())
    }
}
