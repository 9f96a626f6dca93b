//! Incremental updates to the metadata record of a staged file. See `src/docs/design/writes.md`.
//!
//! A staged file's record has what is needed to recover it after a crash. The record consists of
//! *pages*: byte strings that are keyed by the index of a leaf. Some indexes beyond any real leaf
//! are reserved for other data.
//!
//! Small files and small appends are inlined in the record, so that an fsync flushes only the
//! database, and not the staging file as well. [`Staging::is_row`] returns whether a whole file is
//! inlined.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use super::overlay::{Body, Staging};
use super::recorded_checksums::{GENERATION_LEAF, RecordedChecksums, changed_pages};
use crate::error::StoreError;

/// Maximum bytes inlined in a record per sync. They are written twice, which is cheaper than a
/// second flush.
pub(super) const MAX_INLINE_BYTES: usize = 16 << 10;
/// The limit for appended bytes. It is higher, because a sync of a file that has grown also commits
/// the journal of its filesystem.
const MAX_APPEND_BYTES: usize = 128 << 10;
/// The limit for a file's first record after [`Staging::allow_large_row`].
const MAX_FIRST_INLINE_BYTES: usize = 128 << 10;
/// Reserved leaf indexes that log, in order, the appends that the file may lose in a crash. Each
/// entry is an offset (8 bytes, little endian) followed by the data. When the range is used up, the
/// file itself is synced.
pub(super) const APPEND_LEAVES: Range<u64> = 1 << 63..(1 << 63) + 64;

/// The estimated memory for one entry of [`Record::pages`].
const PAGE_MEMORY_BYTES: usize = 96;

/// An update to the pages of a staged record, keyed by leaf index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StagedPages {
    /// Replaces all pages of the record.
    All(Vec<(u64, Vec<u8>)>),
    /// Updates only these pages. An empty value deletes the page.
    Changed(Vec<(u64, Vec<u8>)>),
}

/// A staging's view of its metadata record, from which the next update is computed.
#[derive(Default)]
pub struct Record {
    /// A copy of the record's pages, without checksums and inlined file data. Reading them from the
    /// database would slow down with each sync, because a scan visits every old version of a page.
    pages: BTreeMap<u64, Vec<u8>>,
    /// Set while the file has only been appended to since it was synced and recorded.
    tail: Option<Tail>,
    /// Whether the first record may inline up to [`MAX_FIRST_INLINE_BYTES`].
    allows_large_inline: bool,
    pub(super) checksums: RecordedChecksums,
    /// The file that the record named after a crash, if it did not exist.
    pub(super) missing_file: Option<PathBuf>,
}

/// Data appended since the last record update. It is buffered instead of read back, because pages
/// that failed to write may read as zeros.
struct Tail {
    /// The index in [`APPEND_LEAVES`] under which these bytes will be logged.
    leaf: u64,
    /// The file offset at which `bytes` start.
    offset: u64,
    bytes: Vec<u8>,
}

impl Record {
    /// Returns the size up to which a file is inlined in its record.
    pub(crate) fn inline_limit(&self) -> usize {
        let is_first_record = self.pages.is_empty();
        if self.allows_large_inline && is_first_record {
            MAX_FIRST_INLINE_BYTES
        } else {
            MAX_INLINE_BYTES
        }
    }

    pub fn memory_bytes(&self) -> u64 {
        let tail = self.tail.as_ref().map_or(0, |tail| tail.bytes.capacity());
        (self.pages.len() * PAGE_MEMORY_BYTES + tail) as u64
    }

    /// Tracks a successful write, dropping the tail unless the write is an append that fits.
    pub fn note_write(&mut self, offset: u64, data: &[u8]) {
        let Some(tail) = &mut self.tail else { return };
        let buffered = tail.bytes.len();
        let is_append = offset == tail.offset + buffered as u64;
        if is_append && buffered + data.len() <= MAX_APPEND_BYTES {
            tail.bytes.extend_from_slice(data);
        } else {
            self.tail = None;
        }
    }
}

impl Staging {
    /// Lets the first record inline a larger file. Most files are written only once, and a staging
    /// file of their own would cost two more flushes.
    pub fn allow_large_row(&mut self) {
        self.record.allows_large_inline = true;
    }

    /// Notes a change that can only be made durable by syncing the file.
    pub(super) fn mark_unsynced(&mut self) {
        self.synced = false;
        self.record.tail = None;
    }

    /// Returns whether [`Staging::record`] alone captures all changes, without a [`Staging::sync`].
    #[must_use]
    pub fn fits_record(&self) -> bool {
        self.is_row() || (self.loggable_appends().is_some() && self.check_poison().is_ok())
    }

    /// Returns the unsynced appends, if they are the only change and [`APPEND_LEAVES`] has an
    /// index left for them.
    fn loggable_appends(&self) -> Option<&Tail> {
        if self.synced {
            return None;
        }
        let fits = |tail: &&Tail| !tail.bytes.is_empty() && APPEND_LEAVES.contains(&tail.leaf);
        self.record.tail.as_ref().filter(fits)
    }

    /// Updates the record by calling `put`, which must be atomic.
    ///
    /// # Errors
    /// Returns the error from `put`.
    pub fn record<E>(&mut self, put: impl FnOnce(StagedPages) -> Result<(), E>) -> Result<(), E> {
        let mut next_leaf = APPEND_LEAVES.start;
        if let Some(&Tail { leaf, offset, ref bytes }) = self.loggable_appends() {
            let entry = [&offset.to_le_bytes(), &bytes[..]].concat();
            let mut pages = changed_pages(&self.checksums);
            pages.push((leaf, entry));
            put(StagedPages::Changed(pages))?;
            // Remember only that the page exists, so that a later update deletes it.
            self.record.pages.insert(leaf, Vec::new());
            next_leaf = leaf + 1;
        } else {
            self.record_changed_pages(put)?;
        }

        self.checksums.changed.clear();
        if let Body::File { file, .. } = &self.body {
            let has_damage = self.damage().is_some();
            self.record.checksums.note_recorded(file.as_ref(), self.len, has_damage);
        }

        // Start to buffer the next appends. Only data in a staging file needs that.
        let tail = Tail { leaf: next_leaf, offset: self.len, bytes: Vec::new() };
        self.record.tail = (!self.is_in_memory()).then_some(tail);
        Ok(())
    }

    /// Calls `put` with the pages that differ from the record's. That also deletes its logged
    /// appends.
    fn record_changed_pages<E>(
        &mut self,
        put: impl FnOnce(StagedPages) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut new = BTreeMap::from_iter(self.pages());
        // A recovery relies on the checksums only if the record has their generation.
        if !self.is_in_memory() && self.synced {
            let generation = self.record.checksums.next_generation();
            new.insert(GENERATION_LEAF, generation.to_le_bytes().to_vec());
        }

        let old = &self.record.pages;
        let changed = new.iter().filter(|(leaf, page)| old.get(leaf) != Some(page));
        let mut pages: Vec<_> = changed.map(|(leaf, page)| (*leaf, page.clone())).collect();
        let removed = old.keys().filter(|leaf| !new.contains_key(leaf));
        pages.extend(removed.map(|leaf| (*leaf, Vec::new())));
        pages.extend(changed_pages(&self.checksums));
        if old.is_empty() {
            pages.retain(|(_, page)| !page.is_empty());
            put(StagedPages::All(pages))?;
        } else {
            put(StagedPages::Changed(pages))?;
        }

        // The copy in memory does not keep the inlined file data.
        new.entry(Self::BYTES_LEAF).and_modify(|bytes| *bytes = Vec::new());
        self.record.pages = new;
        Ok(())
    }

    /// Lets a recovery rely on the recorded checksums again, unless the file has been overwritten
    /// since its record. The commit timer calls this in each tick.
    pub fn close_tag(&mut self) {
        if let Body::File { file, .. } = &self.body {
            self.record.checksums.tick(file.as_ref());
        }
    }

    /// Replays a record's logged appends after a crash, skipping those that start beyond the end of
    /// a file that has since been truncated.
    pub(super) fn replay_appends(&self, pages: &[(u64, Vec<u8>)]) -> Result<(), StoreError> {
        let Body::File { path, file } = &self.body else { return Ok(()) };
        let io = |error| StoreError::io(path, error);
        for (_, page) in pages.iter().filter(|(leaf, _)| APPEND_LEAVES.contains(leaf)) {
            let too_short = || StoreError::invalid(path, "an append in its record has no offset");
            let (offset, bytes) = page.split_first_chunk().ok_or_else(too_short)?;
            let offset = u64::from_le_bytes(*offset);
            if file.stat().map_err(io)?.len >= offset {
                file.write_at(offset, bytes).map_err(io)?;
            }
        }

        Ok(())
    }
}
