//! Reads and changes the file of a [`Staging`], and keeps its checksums in step.
//!
//! A change to a part of a page first reads and verifies the rest. It fails if that is damaged,
//! because the page's new checksum would otherwise make the damage look valid. Overwriting a whole
//! page always succeeds, and ends its damage.

use std::collections::BTreeSet;
use std::ops::Range;

use super::base::BaseReader;
use super::checksums::{CHUNK_BYTES, CheckedFile, Chunk, PAGE_BYTES, PageChecksum, pages_of};
use super::overlay::{Body, Staging};
use super::page_map::PAGE;
use super::recorded_checksums::{hash_of, pages_in};
use super::tag::Regions;
use crate::error::{Result, StoreError};

impl Staging {
    fn checked_file(&self) -> Result<CheckedFile<'_>> {
        let Body::File { path, file } = &self.body else {
            return Err(StoreError::invalid(&self.dir, "staged bytes are not in a file"));
        };
        Ok(CheckedFile { path, file: file.as_ref(), len: self.len, checksums: &self.checksums })
    }

    /// Fills `buf` with verified bytes of the file. A failure marks the pages as damaged.
    pub(super) fn read_file(&self, offset: u64, buf: &mut [u8]) -> Result<()> {
        let pages = pages_of(&(offset..offset + buf.len() as u64));
        self.checked_file()?.read(offset, buf).inspect_err(|_| self.damaged.lock().extend(pages))
    }

    /// Writes to the file without marking pages valid. A failed write is truncated back to the
    /// staged length, because the excess would become visible later.
    pub(super) fn write_file(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        debug_assert!(!self.sealed, "writing to a file that has become a segment");

        let range = offset..offset + data.len() as u64;
        let mut checksums = Vec::with_capacity(data.len() / PAGE_BYTES + 2);
        for page in pages_of(&range) {
            let part = part_in_page(&range, page);
            let bytes = &data[(part.start - offset) as usize..(part.end - offset) as usize];
            checksums.push(self.checksum_after(part.start, bytes)?);
        }

        // The record has no checksums for holes and for later appends.
        let recorded = offset..range.end.min(self.record.checksums.file_len());
        if !recorded.is_empty() && self.checksums.data_pages(pages_of(&recorded)).next().is_some() {
            self.before_overwrite(&Regions::of(&recorded, false))?;
        }

        self.synced = false;
        self.frozen.before_write(&range);
        let CheckedFile { path, file, len, .. } = self.checked_file()?;
        if let Err(mut error) = file.write_at(offset, data) {
            if range.end > len
                && let Err(truncation_error) = file.set_len(len)
            {
                error = truncation_error;
            }
            let error = StoreError::io(path, error);
            self.mark_unsynced();
            self.accept_partial_change(pages_of(&(offset..range.end.min(len))));
            return Err(error);
        }

        for (page, checksum) in pages_of(&range).zip(checksums) {
            self.checksums.set(page, checksum);
        }
        self.forget_damage(&range);
        self.record.note_write(offset, data);
        Ok(())
    }

    /// Zeroes a range within the file, and frees its space.
    pub(super) fn punch_file(&mut self, range: &Range<u64>) -> Result<()> {
        let is_truncation = false;
        self.discard_from_file(range, is_truncation, |target| {
            target.file.punch(range.start, range.end - range.start)
        })
    }

    /// Gives the file a new length. The caller updates the staged length.
    pub(super) fn resize_file(&mut self, len: u64) -> Result<()> {
        if len < self.len {
            let is_truncation = true;
            return self.discard_from_file(&(len..self.len), is_truncation, |target| {
                target.file.set_len(len)
            });
        }
        let CheckedFile { path, file, .. } = self.checked_file()?;
        file.set_len(len).map_err(|error| StoreError::io(path, error))
    }

    /// Runs `discard`, which removes the bytes of `range` from the file.
    fn discard_from_file(
        &mut self,
        range: &Range<u64>,
        is_truncation: bool,
        discard: impl FnOnce(&CheckedFile<'_>) -> std::io::Result<()>,
    ) -> Result<()> {
        let pages = pages_of(range);
        let mut edges = Vec::new();
        for page in BTreeSet::from([pages.start, pages.end - 1]) {
            let part = part_in_page(range, page);
            if self.keeps_data_beside(&part) {
                let zeros = &[0; PAGE_BYTES][..(part.end - part.start) as usize];
                edges.push((page, self.checksum_after(part.start, zeros)?));
            }
        }

        if range.start < self.record.checksums.file_len() {
            self.before_overwrite(&Regions::of(range, is_truncation))?;
        }
        self.frozen.before_discard(range);
        let target = self.checked_file()?;
        if let Err(error) = discard(&target) {
            let error = StoreError::io(target.path, error);
            let data_pages: Vec<u64> = self.checksums.data_pages(pages).collect();
            self.accept_partial_change(data_pages);
            return Err(error);
        }

        self.checksums.clear(pages);
        for (page, checksum) in edges {
            self.checksums.set(page, checksum);
        }
        self.forget_damage(range);
        Ok(())
    }

    /// Returns the bytes of `page` that lie within the staged length. The range may be empty.
    fn stored_part(&self, page: u64) -> Range<u64> {
        let start = page * PAGE;
        start..self.len.clamp(start, start + PAGE)
    }

    /// Returns whether the page that contains `part` has written data outside of it.
    fn keeps_data_beside(&self, part: &Range<u64>) -> bool {
        let page = part.start / PAGE;
        let stored = self.stored_part(page);
        (stored.start < part.start || part.end < stored.end)
            && self.checksums.get(page) != PageChecksum::HOLE
    }

    /// Returns the checksum of a page after `data`, which lies within it, is written at `offset`.
    fn checksum_after(&self, offset: u64, data: &[u8]) -> Result<PageChecksum> {
        if data.len() == PAGE_BYTES {
            return Ok(PageChecksum::of(data));
        }

        let mut bytes = [0; PAGE_BYTES];
        let stored = self.stored_part(offset / PAGE);
        if self.keeps_data_beside(&(offset..offset + data.len() as u64)) {
            self.read_file(stored.start, &mut bytes[..(stored.end - stored.start) as usize])?;
        }
        bytes[(offset - stored.start) as usize..][..data.len()].copy_from_slice(data);
        Ok(PageChecksum::of(&bytes))
    }

    /// Tags the file, so that a recovery does not take the coming change for damage.
    fn before_overwrite(&mut self, change: &Regions) -> Result<()> {
        let Body::File { path, file } = &self.body else { return Ok(()) };
        let tagged = self.record.checksums.before_overwrite(file.as_ref(), change);
        tagged.map_err(|error| StoreError::io(path, error))
    }

    /// Takes the checksums of `pages` from the file, after a failed change that may have been
    /// applied in part. A page that is damaged or unreadable keeps its checksum.
    fn accept_partial_change(&mut self, pages: impl IntoIterator<Item = u64>) {
        let Body::File { file, .. } = &self.body else { return };
        for page in pages {
            let mut bytes = [0; PAGE_BYTES];
            if !self.damaged.lock().contains(&page)
                && file.read_at(page * PAGE, &mut bytes).is_ok()
                && !self.checksums.get(page).matches(&bytes)
            {
                self.checksums.set(page, PageChecksum::of(&bytes));
            }
        }
    }

    /// Notes that the pages of `range` have been replaced or verified.
    fn forget_damage(&self, range: &Range<u64>) {
        let mut damaged = self.damaged.lock();
        if !damaged.is_empty() {
            let pages = pages_of(range);
            damaged.extract_if(pages, |_| true).for_each(drop);
        }
    }

    /// Returns the range from the first to the last page that was found damaged. After a failed
    /// read it includes all pages of that read, until [`Staging::find_damage`] has run.
    pub fn damage(&self) -> Option<Range<u64>> {
        let damaged = self.damaged.lock();
        Some(damaged.first()? * PAGE..self.len.min((damaged.last()? + 1) * PAGE))
    }

    /// Verifies the whole file. Returns the damaged pages for which [`Staging::repair_page`] can
    /// recognise the right bytes.
    pub fn find_damage(&self) -> Vec<u64> {
        let Ok(file) = self.checked_file() else { return Vec::new() };
        let all_pages = pages_of(&(0..self.len));
        let suspects = self.damaged.lock().clone();
        let suspect_holes = (suspects.range(all_pages.clone()).copied())
            .filter(|page| self.checksums.get(*page) == PageChecksum::HOLE);

        let mut bytes = [0; PAGE_BYTES];
        let mut damaged = BTreeSet::new();
        for page in self.checksums.data_pages(all_pages).chain(suspect_holes) {
            let Range { start, end } = self.stored_part(page);
            if file.read(start, &mut bytes[..(end - start) as usize]).is_err() {
                damaged.insert(page);
            }
        }

        self.damaged.lock().clone_from(&damaged);
        damaged.into_iter().filter(|page| self.checksums.get(*page) != PageChecksum::LOST).collect()
    }

    /// Returns the bytes of `page`, for another staging's [`Staging::repair_page`].
    pub fn read_page(&self, page: u64, base: &dyn BaseReader) -> Result<Vec<u8>> {
        let mut bytes = vec![0; PAGE_BYTES];
        let count = self.read_at(page * PAGE, &mut bytes, base)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// Rewrites a damaged page from `earlier`, its bytes in an earlier version of the file, if the
    /// result matches the page's checksum. Returns whether it does.
    pub fn repair_page(&mut self, page: u64, earlier: &[u8]) -> Result<bool> {
        let Range { start, end } = self.stored_part(page);
        if start == end || !self.damaged.lock().contains(&page) {
            return Ok(false);
        }
        self.copy_if_sealed()?;
        let CheckedFile { path, file, len, .. } = self.checked_file()?;

        // What has been appended since can only come from the file, or else be zeros.
        let mut local = vec![0; (end - start) as usize];
        if let Err(error) = file.read_at(start, &mut local) {
            tracing::debug!(%error, "cannot read a damaged page");
        }
        let zeros = vec![0; local.len()];
        let shared = earlier.len().min(local.len());
        let candidates = [local, zeros].map(|mut bytes| {
            bytes[..shared].copy_from_slice(&earlier[..shared]);
            bytes
        });
        let checksum = self.checksums.get(page);
        let Some(bytes) = candidates.iter().find(|bytes| checksum.matches(bytes)) else {
            return Ok(false);
        };

        // The damage may have shortened the file.
        file.set_len(len).map_err(|error| StoreError::io(path, error))?;
        self.mark_unsynced();
        self.write_file(start, bytes)?;
        Ok(true)
    }

    /// Returns the chunks that were found damaged after a crash, and for which
    /// [`Staging::repair_chunk`] can recognise the right bytes.
    pub fn lost_chunks(&self) -> Vec<u64> {
        self.checksums.lost.keys().copied().collect()
    }

    /// Returns the bytes of a chunk, for another staging's [`Staging::repair_chunk`].
    pub fn read_chunk(&self, number: u64, base: &dyn BaseReader) -> Result<Vec<u8>> {
        let mut bytes = vec![0; CHUNK_BYTES as usize];
        let count = self.read_at(number * CHUNK_BYTES, &mut bytes, base)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// Rewrites the lost pages of a chunk from `earlier`, its bytes in an earlier version of the
    /// file, if they match what was recorded. Returns whether they do.
    pub fn repair_chunk(&mut self, number: u64, mut earlier: Vec<u8>) -> Result<bool> {
        let Some(&lost) = self.checksums.lost.get(&number) else { return Ok(false) };
        let start = number * CHUNK_BYTES;
        earlier.resize(self.len.saturating_sub(start).min(CHUNK_BYTES) as usize, 0);

        let mut chunk = Chunk::default();
        for (checksum, bytes) in chunk.iter_mut().zip(earlier.chunks(PAGE_BYTES)) {
            *checksum = PageChecksum::of(bytes);
        }
        if hash_of(&chunk, lost.pages) != lost.hash {
            return Ok(false);
        }

        self.copy_if_sealed()?;
        self.mark_unsynced();
        for page in pages_in(lost.pages) {
            if let Some(bytes) = earlier.chunks(PAGE_BYTES).nth(page as usize) {
                self.write_file(start + page * PAGE, bytes)?;
            }
        }
        Ok(true)
    }
}

/// Returns the part of `range` that lies in `page`.
fn part_in_page(range: &Range<u64>, page: u64) -> Range<u64> {
    range.start.max(page * PAGE)..range.end.min((page + 1) * PAGE)
}
