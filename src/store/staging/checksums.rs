//! Checksums of a staging file's synced bytes, which detect damage when the file is recovered.
//!
//! A staging file holds the uncommitted writes to a user's file. Its *record* in the metadata has a
//! checksum for each 64 KiB *chunk* of the file. A record consists of *pages*: byte strings keyed
//! by the index of a *leaf* (a block of file data). The checksums use reserved indexes.
//!
//! A synced file is overwritten in place, so a mismatch after a crash need not be damage. Each set
//! of checksums therefore has a *generation*. Before the first overwrite, that number is stored in
//! the file's *tag*, an extended attribute. Recovery then judges a mismatch by the tag:
//!
//! - If the tag is older than the record's generation, the mismatch is reported as damage. It could
//!   also be an overwrite whose tag was lost in a power cut.
//! - Otherwise, or if there is no tag, the file may have been overwritten. The checksum is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

use crate::store::disk::DiskFile;

/// The number of bytes that one checksum covers.
const CHUNK_BYTES: u64 = 64 << 10;
const CHUNKS_PER_PAGE: u64 = 16;
/// A sync reads back at most this many changed chunks. A larger change is left to the commit.
const MAX_CHANGED_CHUNKS: usize = 512;
/// The most chunks that have checksums (4 GiB of data), which bounds the size of the record.
const MAX_CHUNKS: usize = 1 << 16;
/// The reserved leaf index of the generation, 8 bytes little endian. The following indexes have the
/// checksums of one MiB each, in entries of [`ENTRY_BYTES`].
const GENERATION_LEAF: u64 = (1 << 63) + 1024;
const CHECKSUM_LEAVES: Range<u64> = GENERATION_LEAF + 1..GENERATION_LEAF + (1 << 32);
/// The size of an encoded checksum: the chunk's number within its page (1 byte), then its length
/// and its hash (4 bytes each, little endian).
const ENTRY_BYTES: usize = 9;

/// The checksum of the first `len` bytes of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Checksum {
    len: u32,
    hash: u32,
}

impl Checksum {
    /// Decodes an entry of a page into the chunk's number within that page, and its checksum.
    fn decode(entry: [u8; ENTRY_BYTES]) -> (u8, Self) {
        let [number, l0, l1, l2, l3, hash @ ..] = entry;
        let len = u32::from_le_bytes([l0, l1, l2, l3]).min(CHUNK_BYTES as u32);
        (number, Self { len, hash: u32::from_le_bytes(hash) })
    }

    /// Computes the checksum of as much of `chunk` as exists and fits into `buffer`.
    fn read(file: &dyn DiskFile, chunk: u64, buffer: &mut [u8]) -> io::Result<Self> {
        let len = file.read_at(chunk * CHUNK_BYTES, buffer)?;
        Ok(Self { len: len as u32, hash: xxh3_64(&buffer[..len]) as u32 })
    }
}

/// The result of [`Checksums::verify`].
pub(super) struct Verification {
    /// The checksums that still match the file.
    pub matching: Checksums,
    /// The first damaged range.
    pub damage: Option<Range<u64>>,
}

/// The checksums of one staging file, by chunk number, and the chunks that have changed since.
#[derive(Debug, Default)]
pub(crate) struct Checksums {
    chunks: BTreeMap<u64, Checksum>,
    changed: BTreeSet<u64>,
    /// The version of the checksums. It counts from 1, once the file has been recorded.
    generation: u64,
    /// Whether bytes that the record's checksums cover have been overwritten.
    is_overwritten: bool,
}

impl Checksums {
    /// Notes that `range` of the file is about to change. It must be called before the change is
    /// made.
    pub(super) fn before_change(&mut self, file: &dyn DiskFile, range: &Range<u64>) {
        let chunks = range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES);
        // A checksum stays valid if the change begins after the bytes that it covers, as an append
        // does.
        let stale: Vec<u64> = (self.chunks.range(chunks.clone()))
            .filter(|(chunk, checksum)| {
                range.start < *chunk * CHUNK_BYTES + u64::from(checksum.len)
            })
            .map(|(chunk, _)| *chunk)
            .collect();
        if !stale.is_empty() && !self.is_overwritten {
            self.is_overwritten = true;
            set_tag(file, self.generation);
        }

        for chunk in &stale {
            self.chunks.remove(chunk);
        }
        self.add_changed(chunks);
    }

    /// Forgets all checksums, and treats the first `len` bytes of the new file as changed.
    pub(super) fn reset_for_new_file(&mut self, len: u64) {
        *self = Self::default();
        self.add_changed(0..len.div_ceil(CHUNK_BYTES));
    }

    /// Adds `chunks` to those that need a new checksum, up to [`MAX_CHANGED_CHUNKS`] in all.
    fn add_changed(&mut self, chunks: Range<u64>) {
        let capacity = MAX_CHANGED_CHUNKS.saturating_sub(self.changed.len());
        self.changed.extend(chunks.take(capacity));
    }

    /// Computes the checksums of the changed chunks. The file must be synced.
    pub(super) fn update(&mut self, file: &dyn DiskFile) {
        if self.generation == 0 {
            // Tag the file with an older generation, which means "not overwritten". If a recovery
            // finds no tag at all, the filesystem does not support them, and a mismatch proves
            // nothing.
            self.generation = file.tag().unwrap_or(0) + 1;
            set_tag(file, self.generation - 1);
        }

        if self.is_overwritten {
            self.is_overwritten = false;
            self.generation += 1;
        }

        let mut buffer = vec![0; CHUNK_BYTES as usize];
        for chunk in std::mem::take(&mut self.changed) {
            match Checksum::read(file, chunk, &mut buffer) {
                Ok(checksum) if checksum.len > 0 && self.chunks.len() < MAX_CHUNKS => {
                    self.chunks.insert(chunk, checksum);
                }
                // The chunk lies beyond the end of the file, or the record is full.
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot read back a synced staging file"),
            }
        }
    }

    /// Returns the pages for the record, by leaf index.
    pub(super) fn pages(&self) -> BTreeMap<u64, Vec<u8>> {
        let mut pages: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for (chunk, checksum) in &self.chunks {
            let page = pages.entry(CHECKSUM_LEAVES.start + chunk / CHUNKS_PER_PAGE).or_default();
            page.push((chunk % CHUNKS_PER_PAGE) as u8);
            page.extend(checksum.len.to_le_bytes());
            page.extend(checksum.hash.to_le_bytes());
        }

        if !pages.is_empty() {
            pages.insert(GENERATION_LEAF, self.generation.to_le_bytes().to_vec());
        }
        pages
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        /// The approximate memory for one entry of each collection.
        const CHECKSUM_ENTRY_BYTES: usize = 32;
        const CHANGED_ENTRY_BYTES: usize = 16;

        (self.chunks.len() * CHECKSUM_ENTRY_BYTES + self.changed.len() * CHANGED_ENTRY_BYTES) as u64
    }

    /// Compares a file that a crash left with the checksums in its record.
    pub(super) fn verify(file: &dyn DiskFile, pages: &[(u64, Vec<u8>)]) -> Verification {
        let generation = recorded_generation(pages).unwrap_or(0);
        let is_unchanged = file.tag().is_some_and(|tag| tag < generation);

        let mut matching = Self::default();
        let mut damage = None;
        let mut buffer = vec![0; CHUNK_BYTES as usize];
        for (leaf, page) in pages.iter().filter(|(leaf, _)| CHECKSUM_LEAVES.contains(leaf)) {
            let (entries, _) = page.as_chunks::<ENTRY_BYTES>();
            for &entry in entries {
                let (number, expected) = Checksum::decode(entry);
                let chunk = (leaf - CHECKSUM_LEAVES.start) * CHUNKS_PER_PAGE + u64::from(number);
                match Checksum::read(file, chunk, &mut buffer[..expected.len as usize]) {
                    Ok(found) if found == expected => {
                        matching.chunks.insert(chunk, found);
                    }
                    // The chunk may have been overwritten after the record, which is no damage.
                    Ok(_) if !is_unchanged => {}
                    Ok(_) | Err(_) => {
                        let start = chunk * CHUNK_BYTES;
                        damage.get_or_insert(start..start + u64::from(expected.len));
                    }
                }
            }
        }

        Verification { matching, damage }
    }
}

/// Returns the generation of the checksums in a record's pages, if it has any.
fn recorded_generation(pages: &[(u64, Vec<u8>)]) -> Option<u64> {
    let (_, page) = pages.iter().find(|(leaf, _)| *leaf == GENERATION_LEAF)?;
    Some(u64::from_le_bytes(*page.first_chunk()?))
}

fn set_tag(file: &dyn DiskFile, generation: u64) {
    if let Err(error) = file.set_tag(generation) {
        tracing::debug!(%error, "cannot tag a staging file");
    }
}
