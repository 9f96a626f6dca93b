//! Keeps the checksums of a staging file in its record, and verifies the file after a crash.
//!
//! The checksums use reserved leaf indexes of the record, and are condensed to one for each *chunk*
//! of 16 pages.
//!
//! A synced file is overwritten in place, so a mismatch after a crash need not be damage. Each set
//! of checksums therefore has a *generation*, and the file has a [`Tag`] that refers to it:
//!
//! - Before an overwrite, its region is durably *opened* in the tag. A mismatch there may be a
//!   write that was never synced, which a program must be able to read, so it is taken as it is.
//! - Any other mismatch is damage, and the chunk cannot be read until it is repaired or
//!   overwritten.
//! - Once a record has all overwrites, the tag is *closed*, which means that it opens nothing.
//!
//! Opening costs a flush, so the tag is closed at most once in each tick of the commit timer. For
//! the same reason, the first overwrite opens all regions that are expected to follow, and any
//! unexpected one opens the whole file.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use super::checksums::{
    CHUNK_BYTES, CHUNK_PAGES, Chunk, LostChunk, PAGE_BYTES, PageChecksum, PageChecksums, pages_of,
};
use super::page_map::PAGE;
use super::tag::{Regions, Tag, TagSlot};
use crate::disk::{Disk, DiskFile};

/// The reserved leaf index of the generation, 8 bytes little endian. The following indexes have the
/// checksums of one MiB each, as encoded [`Entry`] values.
pub(super) const GENERATION_LEAF: u64 = (1 << 63) + (1 << 33);
const CHECKSUM_LEAVES: Range<u64> = GENERATION_LEAF + 1..GENERATION_LEAF + (1 << 32);
/// The same indexes in the records of releases up to 0.3.0; see [`suspects_of_old_record`].
const OLD_GENERATION_LEAF: u64 = (1 << 63) + 1024;
const OLD_CHECKSUM_LEAVES: Range<u64> = OLD_GENERATION_LEAF + 1..OLD_GENERATION_LEAF + (1 << 32);

const CHUNKS_PER_LEAF: u64 = 16;
const ENTRY_BYTES: usize = 9;
const SCAN_BYTES: u64 = 1 << 20;

type Pages = [(u64, Vec<u8>)];

/// What a record stores about one chunk. Bit `n` of a mask stands for the chunk's page `n`.
struct Entry {
    /// The chunk's number within its MiB.
    number: u8,
    /// The pages that `hash` covers. The others were holes, which a later write may have filled.
    written: u16,
    /// The pages that an earlier recovery has found damaged. Those that are also `written` are
    /// valid again if they match `hash`.
    lost: u16,
    hash: u32,
}

impl Entry {
    fn of(number: u8, chunk: &Chunk, original: Option<&LostChunk>) -> Self {
        let mut written = 0;
        let mut lost = 0;
        for (page, checksum) in chunk.iter().enumerate() {
            match *checksum {
                PageChecksum::HOLE => {}
                PageChecksum::LOST => lost |= 1 << page,
                _ => written |= 1 << page,
            }
        }

        match original {
            Some(&LostChunk { pages, hash }) if written == 0 => {
                Self { number, written: pages, lost, hash }
            }
            _ => Self { number, written, lost, hash: hash_of(chunk, written) },
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.number);
        out.extend(self.written.to_le_bytes());
        out.extend(self.lost.to_le_bytes());
        out.extend(self.hash.to_le_bytes());
    }

    fn decode(bytes: [u8; ENTRY_BYTES]) -> Self {
        let [number, w0, w1, l0, l1, hash @ ..] = bytes;
        Self {
            number,
            written: u16::from_le_bytes([w0, w1]),
            lost: u16::from_le_bytes([l0, l1]),
            hash: u32::from_le_bytes(hash),
        }
    }
}

pub(super) fn pages_in(mask: u16) -> impl Iterator<Item = u64> {
    (0..CHUNK_PAGES).filter(move |page| mask & (1 << page) != 0)
}

/// Condenses the checksums of the pages in `mask`.
pub(super) fn hash_of(chunk: &Chunk, mask: u16) -> u32 {
    let checksums = pages_in(mask).map(|page| chunk[page as usize].expected());
    let bytes: Vec<u8> = checksums.flat_map(|PageChecksum(value)| value.to_le_bytes()).collect();
    xxh3_64(&bytes) as u32
}

/// Returns the record's pages for the changed checksums. An empty page is to be deleted.
pub(super) fn changed_pages(checksums: &PageChecksums) -> Vec<(u64, Vec<u8>)> {
    let mut leaves: Vec<u64> =
        checksums.changed.iter().map(|chunk| chunk / CHUNKS_PER_LEAF).collect();
    leaves.dedup();

    let mut pages = Vec::with_capacity(leaves.len());
    for leaf in leaves {
        let mut page = Vec::new();
        for number in 0..CHUNKS_PER_LEAF {
            let index = leaf * CHUNKS_PER_LEAF + number;
            let chunk = checksums.chunk(index);
            if chunk != Chunk::default() {
                Entry::of(number as u8, &chunk, checksums.lost.get(&index)).encode(&mut page);
            }
        }
        pages.push((CHECKSUM_LEAVES.start + leaf, page));
    }
    pages
}

/// The relation between a staging file and the checksums in its record.
#[derive(Debug)]
pub(crate) struct RecordedChecksums {
    generation: u64,
    /// The length of the file in its record, or 0 if no record names it.
    file_len: u64,
    slot: TagSlot,
    /// The generation since which `overwritten` is complete, and the regions that are durably open.
    tag: Tag,
    /// The recorded bytes that have changed since the tag was last closed.
    overwritten: Regions,
    /// The overwrites that are likely before the tag is closed again.
    expected: Regions,
    /// When the tag was last open, every overwrite was an expected one.
    is_predictable: bool,
    /// Recorded bytes have been overwritten since the last record.
    is_overwritten: bool,
    /// The tag has not been closed since the last tick of the commit timer.
    may_close: bool,
}

impl Default for RecordedChecksums {
    fn default() -> Self {
        Self {
            generation: 1,
            file_len: 0,
            slot: TagSlot::Unset,
            tag: Tag::default(),
            overwritten: Regions::default(),
            expected: Regions::default(),
            is_predictable: true,
            is_overwritten: false,
            may_close: true,
        }
    }
}

impl RecordedChecksums {
    pub(super) fn file_len(&self) -> u64 {
        self.file_len
    }

    /// Returns the generation for the next record.
    pub(super) fn next_generation(&self) -> u64 {
        self.generation + u64::from(self.is_overwritten)
    }

    /// Notes that the staging has switched to a file that no record names yet.
    pub(super) fn reset_for_new_file(&mut self) {
        *self = Self { generation: self.next_generation(), ..Self::default() };
    }

    /// Tags the file at `path` if it is new. The sync that must follow makes the tag durable.
    pub(super) fn tag_new_file(&mut self, disk: &dyn Disk, path: &Path, file: &dyn DiskFile) {
        if matches!(self.slot, TagSlot::Unset) && self.file_len == 0 {
            self.slot = TagSlot::create(disk, path, file).unwrap_or_else(|error| {
                tracing::warn!(%error, path = %path.display(), "cannot tag a staging file");
                TagSlot::Attribute
            });
        }
    }

    /// Removes the tag of a file that will not be changed again.
    pub(super) fn remove_tag(&self, disk: &dyn Disk) {
        self.slot.remove(disk);
    }

    /// Opens `change` in the tag. It must succeed before those recorded bytes are overwritten.
    pub(super) fn before_overwrite(
        &mut self,
        file: &dyn DiskFile,
        change: &Regions,
    ) -> io::Result<()> {
        let is_first = self.overwritten.is_empty();
        if is_first {
            // A file that grows is usually overwritten near its end.
            let future_chunks = self.file_len.next_multiple_of(CHUNK_BYTES)..u64::MAX;
            self.expected.add(change);
            self.expected.add(&Regions::of(&future_chunks, false));
        }

        if !self.tag.open.covers(change) {
            let mut open = self.expected.clone();
            if !is_first || !self.is_predictable {
                open.add(&Regions::whole_file(self.overwritten.may_shrink || change.may_shrink));
            }
            debug_assert!(open.covers(&self.overwritten), "a tag hides an earlier overwrite");

            let tag = Tag { since: self.tag.since, open };
            self.slot.write_durably(file, &tag)?;
            self.tag = tag;
        }

        self.overwritten.add(change);
        self.is_overwritten = true;
        Ok(())
    }

    /// Closes the tag if the record has every overwrite. That needs no flush: an earlier tag stays
    /// true until the next opening, and this one does not apply to an earlier record.
    fn close(&mut self, file: &dyn DiskFile) {
        if self.is_overwritten || self.overwritten.is_empty() {
            return;
        }

        self.tag = Tag { since: self.generation, open: Regions::default() };
        if let Err(error) = self.slot.write(file, &self.tag) {
            tracing::debug!(%error, "cannot tag a staging file");
        }
        self.may_close = false;
        self.is_predictable = self.expected.covers(&self.overwritten);
        self.expected = std::mem::take(&mut self.overwritten);
    }

    /// Notes that a record has all checksums of `file`, which is `len` bytes long.
    pub(super) fn note_recorded(&mut self, file: &dyn DiskFile, len: u64, has_damage: bool) {
        self.generation = self.next_generation();
        self.is_overwritten = false;
        self.file_len = len;
        // Known damage must also be found by the next mount.
        if self.may_close || has_damage {
            self.close(file);
        }
    }

    /// Does the work of a tick of the commit timer.
    pub(super) fn tick(&mut self, file: &dyn DiskFile) {
        self.may_close = true;
        self.close(file);
    }

    /// Returns the state of a file that a crash left with the record `pages`, in which it is `len`
    /// bytes long. `open` is the result of [`open_regions`].
    pub(super) fn recovered(slot: TagSlot, pages: &Pages, len: u64, open: &Regions) -> Self {
        // The record stays the judge of the file until the next one is durable.
        let generation = generation_in(pages, GENERATION_LEAF).unwrap_or(1);
        Self {
            generation,
            file_len: len,
            slot,
            // After a crash of the daemon, the tag that was found need not be durable.
            tag: Tag { since: generation, open: Regions::default() },
            overwritten: open.clone(),
            is_overwritten: !open.is_empty(),
            ..Self::default()
        }
    }
}

/// Returns where a file with this `tag` may have been changed since the record with these `pages`.
pub(super) fn open_regions(tag: Option<&Tag>, pages: &Pages) -> Regions {
    match (tag, generation_in(pages, GENERATION_LEAF)) {
        (Some(tag), Some(generation)) if tag.since <= generation => tag.open.clone(),
        _ => Regions::whole_file(true),
    }
}

/// Returns whether the record with these `pages` lists all pages that have data.
pub(super) fn has_checksums(pages: &Pages) -> bool {
    generation_in(pages, GENERATION_LEAF).is_some()
}

/// Computes the checksums of a file of `len` bytes that a crash left. Pages that its record shows
/// to be damaged are lost. `open` is the result of [`open_regions`], and `cut_at` is the offset
/// from which the file's data was missing, if any.
pub(super) fn verify(
    file: &dyn DiskFile,
    len: u64,
    pages: &Pages,
    open: &Regions,
    cut_at: Option<u64>,
) -> io::Result<PageChecksums> {
    let mut checksums = scan(file, len)?;
    for (chunk, bytes) in entries(pages, CHECKSUM_LEAVES) {
        let Entry { written, lost, hash, .. } = Entry::decode(bytes);
        let was_damaged = (written & lost) != 0;
        let is_cut = cut_at.is_some_and(|offset| chunk >= offset / CHUNK_BYTES);
        let must_match = was_damaged || is_cut || !open.has_chunk(chunk);
        let is_damaged = must_match && hash_of(&checksums.chunk(chunk), written) != hash;

        let lost = if is_damaged { lost | written } else { lost & !written };
        for page in pages_in(lost) {
            checksums.set(chunk * CHUNK_PAGES + page, PageChecksum::LOST);
        }
        if is_damaged {
            checksums.lost.insert(chunk, LostChunk { pages: written, hash });
        }
    }

    checksums.clear(len.div_ceil(PAGE)..u64::MAX);
    Ok(checksums)
}

/// Returns whether a file has exactly the bytes that its record describes, in its first `len`.
pub(super) fn matches_record(file: &dyn DiskFile, len: u64, pages: &Pages) -> io::Result<bool> {
    if !has_checksums(pages) || file.stat()?.len < len {
        return Ok(false);
    }
    let checksums = verify(file, len, pages, &Regions::default(), None)?;
    let is_intact = |page| checksums.get(page) != PageChecksum::LOST;
    Ok(checksums.lost.is_empty() && checksums.data_pages(0..u64::MAX).all(is_intact))
}

/// Returns the checksums of the first `len` bytes of a file. Unreadable pages are lost.
fn scan(file: &dyn DiskFile, len: u64) -> io::Result<PageChecksums> {
    let mut checksums = PageChecksums::default();
    let mut buffer = vec![0; SCAN_BYTES.min(len) as usize];
    let mut position = 0;
    while position < len
        && let Some(data) = file.next_data(position)?.filter(|data| *data < len)
    {
        let hole = file.next_hole(data)?.unwrap_or(len).max(data + 1);
        let end = hole.next_multiple_of(PAGE).min(len);
        position = data / PAGE * PAGE;
        while position < end {
            let bytes = &mut buffer[..(end - position).min(SCAN_BYTES) as usize];
            scan_pages(file, position / PAGE, bytes, &mut checksums);
            position += bytes.len() as u64;
        }
    }
    Ok(checksums)
}

/// Adds the checksums of the pages that fit into `buffer`, from the page `first` onwards.
fn scan_pages(file: &dyn DiskFile, first: u64, buffer: &mut [u8], checksums: &mut PageChecksums) {
    match file.read_at(first * PAGE, buffer) {
        Ok(count) => checksums.set_from(first, &buffer[..count]),
        Err(_) if buffer.len() > PAGE_BYTES => {
            for (page, buffer) in (first..).zip(buffer.chunks_mut(PAGE_BYTES)) {
                scan_pages(file, page, buffer, checksums);
            }
        }
        Err(error) => {
            tracing::warn!(%error, offset = first * PAGE, "cannot read a page of a staging file");
            checksums.set(first, PageChecksum::LOST);
        }
    }
}

fn generation_in(pages: &Pages, index: u64) -> Option<u64> {
    let (_, page) = pages.iter().find(|(leaf, _)| *leaf == index)?;
    Some(u64::from_le_bytes(*page.first_chunk()?))
}

/// Returns the encoded entries that the indexes `leaves` hold, each with its chunk's number.
fn entries(pages: &Pages, leaves: Range<u64>) -> Vec<(u64, [u8; ENTRY_BYTES])> {
    let mut entries = Vec::new();
    for (leaf, page) in pages.iter().filter(|(leaf, _)| leaves.contains(leaf)) {
        let first_chunk = (leaf - leaves.start) * CHUNKS_PER_LEAF;
        let (encoded, _) = page.as_chunks::<ENTRY_BYTES>();
        entries.extend(encoded.iter().map(|entry| (first_chunk + u64::from(entry[0]), *entry)));
    }
    entries
}

/// Returns the pages that contradict a record of a release up to 0.3.0, whose entries have a
/// chunk's number, length and XXH3. Those releases did not flush the tag, so a mismatch may be a
/// later write. It makes the journal's version preferable, but does not make the pages unreadable.
pub(super) fn suspects_of_old_record(
    file: &dyn DiskFile,
    tag: Option<&Tag>,
    pages: &Pages,
) -> BTreeSet<u64> {
    let mut suspects = BTreeSet::new();
    let is_closed = tag
        .zip(generation_in(pages, OLD_GENERATION_LEAF))
        .is_some_and(|(tag, generation)| tag.open.is_empty() && tag.since <= generation);
    if !is_closed {
        return suspects;
    }

    for (chunk, [_, l0, l1, l2, l3, hash @ ..]) in entries(pages, OLD_CHECKSUM_LEAVES) {
        let start = chunk * CHUNK_BYTES;
        let len = u64::from(u32::from_le_bytes([l0, l1, l2, l3])).min(CHUNK_BYTES);
        let mut bytes = vec![0; len as usize];
        let is_read = file.read_at(start, &mut bytes).is_ok_and(|count| count == bytes.len());
        if !is_read || xxh3_64(&bytes) as u32 != u32::from_le_bytes(hash) {
            suspects.extend(pages_of(&(start..start + len)));
        }
    }
    suspects
}
