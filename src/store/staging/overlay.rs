//! [`Staging`]: reads and writes of a changed file, as an overlay on its committed content.
//!
//! Committed content is immutable, so a write cannot change it in place. A staging keeps that
//! content as its base, and the changed bytes in its *body*. A read takes each run of bytes from
//! one or the other, and a commit rebuilds only the leaves that the body touches.
//!
//! A *page* is the 4 KiB unit in which the overlay tracks changes. A page is *valid* if the body
//! holds it. A small body is kept in memory until it spills to a file, and sealing turns that file
//! into an immutable segment of the store.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::runtime::buffers::{self, Buffer};
use cairnfs_base::types::{Cid, Ino, SegmentId};
use parking_lot::Mutex;

use super::base::{BaseReader, NoBase};
use super::checksums::{PAGE_BYTES, PageChecksums};
use super::frozen::FrozenReaders;
use super::leaf_reader::LeafReader;
use super::page_map::{Generations, PAGE, PageMap, PageRun};
use super::record::Record;
use super::retired::RetiredFiles;
use crate::disk::{Disk, DiskFile, OpenMode, Region};
use crate::error::{Result, StoreError};
use crate::file_pool::system_disk;
use crate::layout;
use crate::layout::SegmentKind;

/// Estimated disk overhead of a block in a *pack* (a file of small blocks), with its index entry.
const PACK_OVERHEAD_BYTES: u64 = 512;

/// Returns the disk space for a write of `len` bytes, and for each base leaf that it is the first
/// to change. `is_changed` returns whether a leaf has been changed before.
fn write_cost(
    base_size: u64,
    options: &StagingOptions,
    is_changed: &dyn Fn(u64) -> bool,
    offset: u64,
    len: u64,
) -> u64 {
    let leaf_size = options.leaf_size;
    let end = offset.saturating_add(len).min(base_size);
    let base_leaves = offset / leaf_size..end.div_ceil(leaf_size);
    let newly_changed = base_leaves.filter(|leaf| !is_changed(*leaf)).count() as u64;
    len.saturating_add(newly_changed.saturating_mul(leaf_size))
}

/// The leaves that a commit must rebuild.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StagedLeaves {
    /// Indexes of the leaves to hash, in ascending order.
    pub data: Vec<u64>,
    /// Runs of full, all-zero leaves that were never written or were punched out.
    pub zeros: Vec<Range<u64>>,
}

/// Size parameters of a [`Staging`].
#[derive(Debug, Clone, Copy)]
pub struct StagingOptions {
    /// Files up to this size stay in memory until sealed or synced (default 128 KiB).
    pub memory_limit: u64,
    /// The size of a full leaf, in bytes.
    pub leaf_size: u64,
}

/// A leaf of a staging file that becomes part of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedLeaf {
    /// CID of the leaf's raw block.
    pub cid: Cid,
    /// Byte offset in the staging file, which equals the offset in the user's file.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
}

/// Storage for the changed bytes.
pub enum Body {
    /// Nothing was written, so every byte is zero or comes from the base.
    Nothing,
    /// The whole file is in memory, including a copy of its small base.
    Memory(Buffer),
    /// A sparse file of the same length as the staged file.
    File {
        /// Current path of the file.
        path: PathBuf,
        /// Open for reading and writing.
        file: Arc<dyn DiskFile>,
    },
}

/// Consecutive bytes that all come from the body, or all from the base.
struct ByteRun {
    is_in_body: bool,
    /// The offset of the first byte after the run.
    stop: u64,
}

/// The uncommitted data of a file: held in memory while small, then in a sparse file that overlays
/// the base, with a bitmap of valid 4 KiB pages.
///
/// Invariants: a page that starts below `base_size` and is not valid reads from the base up to
/// `base_size`, and as zeros beyond it. Every other byte comes from the body. `base_size <= len`,
/// and `base_size` never grows.
///
/// An overlay is used instead of a reflink (FICLONE) because it works on every filesystem.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Staging {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    /// The store's queue of discarded files whose removal must wait for the metadata.
    pub(crate) retired: Arc<RetiredFiles>,
    pub ino: Ino,
    /// The file's future segment id, assigned at creation.
    pub id: SegmentId,
    pub options: StagingOptions,
    /// The size up to which a file without a base stays in memory while it is only appended to.
    pub new_file_limit: u64,
    pub len: u64,
    /// The length of the base that is still visible after any truncation.
    pub base_size: u64,
    /// Full size of the base, according to its DAG.
    pub original_size: u64,
    pub body: Body,
    /// The pages of the base that the staging file replaces.
    pub(crate) valid: PageMap,
    /// What each page of the staging file must contain.
    pub checksums: PageChecksums,
    /// The pages of the staging file that could not be read. Its frozen views report here too.
    pub damaged: Arc<Mutex<BTreeSet<u64>>>,
    /// A change counter for each leaf.
    pub generations: Generations,
    /// The state of the *record*, the metadata from which a crash recovers this staging.
    pub record: Record,
    /// The point-in-time views of the file, for which old data is saved before each change.
    pub frozen: FrozenReaders,
    /// The file's data is durable.
    pub synced: bool,
    /// The file's directory entry is durable.
    pub(crate) dir_synced: bool,
    /// A sync failed, so the file's contents are unknown.
    pub(crate) poisoned: bool,
    /// A sync was acknowledged, so a record may refer to this file until the metadata that replaces
    /// the record is persisted.
    pub recorded: bool,
    /// The file has become a segment and is immutable.
    pub sealed: bool,
}

impl Staging {
    /// The largest file that can be staged, in bytes: 16 TiB, the limit of ext4 with 4 KiB blocks.
    /// The underlying filesystem may allow less.
    pub const MAX_LEN: u64 = 1 << 44;

    /// Creates a staging with no base.
    #[must_use]
    pub fn empty(dir: &Path, ino: Ino, options: StagingOptions) -> Self {
        Self::over(dir, ino, 0, options)
    }

    /// Creates an unmodified overlay on a base of `base_size` bytes.
    #[must_use]
    pub fn over(dir: &Path, ino: Ino, base_size: u64, options: StagingOptions) -> Self {
        Self::on(system_disk(), dir, ino, base_size, options)
    }

    /// Like [`Staging::over`], but on `disk` instead of the real filesystem.
    pub fn on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        ino: Ino,
        base_size: u64,
        options: StagingOptions,
    ) -> Self {
        Self {
            disk,
            dir: dir.to_owned(),
            retired: Arc::default(),
            ino,
            id: layout::new_id(SegmentKind::Flat),
            options,
            new_file_limit: 0,
            len: base_size,
            base_size,
            original_size: base_size,
            body: Body::Nothing,
            valid: PageMap::new(options.leaf_size),
            checksums: PageChecksums::default(),
            damaged: Arc::default(),
            generations: Generations::default(),
            record: Record::default(),
            frozen: FrozenReaders::default(),
            synced: false,
            dir_synced: false,
            poisoned: false,
            recorded: false,
            sealed: false,
        }
    }

    /// Returns the id of the staging file, which is also its future segment id.
    #[must_use]
    pub fn id(&self) -> SegmentId {
        self.id
    }

    /// Returns the current file size in bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether the file size is zero.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the length of the base that is still visible after any truncation.
    #[must_use]
    pub fn base_size(&self) -> u64 {
        self.base_size
    }

    /// Returns the size of the base when staging began.
    #[must_use]
    pub fn original_size(&self) -> u64 {
        self.original_size
    }

    /// Returns whether the staging has no file on disk yet.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        !matches!(self.body, Body::File { .. })
    }

    /// Returns the bytes to charge against the memory budget.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let body = if let Body::Memory(bytes) = &self.body { bytes.capacity() as u64 } else { 0 };
        body + self.valid.memory_bytes()
            + self.checksums.memory_bytes()
            + self.record.memory_bytes()
    }

    /// Returns the bytes that a commit will write and that are not yet allocated on disk.
    #[must_use]
    pub fn owed_bytes(&self) -> u64 {
        match &self.body {
            Body::Nothing => 0,
            Body::Memory(bytes) => bytes.len() as u64 + PACK_OVERHEAD_BYTES,
            Body::File { .. } => self.valid.missing_bytes(),
        }
    }

    /// Returns the disk space that a write may need, now and at commit time. The first change to a
    /// base leaf costs the whole leaf.
    #[must_use]
    pub fn cost_of(&self, offset: u64, len: u64) -> u64 {
        match &self.body {
            Body::Nothing => Self::first_cost(self.len, &self.options, offset, len),
            Body::Memory(_) => len,
            Body::File { .. } => {
                let is_changed = |leaf| self.valid.has_page_in(leaf);
                write_cost(self.base_size, &self.options, &is_changed, offset, len)
            }
        }
    }

    /// Returns [`Staging::cost_of`] for the first write to a file of `size` bytes.
    #[must_use]
    pub fn first_cost(size: u64, options: &StagingOptions, offset: u64, len: u64) -> u64 {
        if offset.saturating_add(len).max(size) <= options.memory_limit {
            // The whole file is rewritten to a pack.
            return size + len + PACK_OVERHEAD_BYTES;
        }
        write_cost(size, options, &|_| false, offset, len)
    }

    /// Returns a counter that changes whenever the leaf may have changed. A hash computed
    /// concurrently with writes is valid only while the generation stays the same.
    #[must_use]
    pub fn generation(&self, leaf: u64) -> u64 {
        self.generations.get(leaf)
    }

    /// Reads into `buf`, stopping at the end of the file. Returns the number of bytes read.
    ///
    /// # Errors
    /// Fails if the base or the staging file cannot be read, or is damaged.
    pub fn read_at(&self, offset: u64, buf: &mut [u8], base: &dyn BaseReader) -> Result<usize> {
        let count = self.len.saturating_sub(offset).min(buf.len() as u64);
        let buf = &mut buf[..count as usize];
        match &self.body {
            Body::Nothing => self.read_base(offset, buf, base)?,
            Body::Memory(bytes) => {
                debug_assert_eq!(
                    bytes.len() as u64,
                    self.len,
                    "memory does not hold the whole file"
                );
                let start = offset.min(self.len) as usize;
                buf.copy_from_slice(&bytes[start..start + buf.len()]);
            }
            Body::File { .. } => {
                let end = offset + count;
                let mut position = offset;
                while position < end {
                    let ByteRun { is_in_body, stop } = self.byte_run(position, end);
                    let part = &mut buf[(position - offset) as usize..(stop - offset) as usize];
                    if is_in_body {
                        self.read_file(position, part)?;
                    } else {
                        self.read_base(position, part, base)?;
                    }
                    position = stop;
                }
            }
        }

        Ok(count as usize)
    }

    /// Writes `data` at `offset`, extending the file if needed.
    ///
    /// # Errors
    /// `NoSpace`, `TooLarge`, `Io`, or an error from the base, which is read to fill partially
    /// written pages. After an error, part of the range may be written, but the length is
    /// unchanged.
    pub fn write_at(&mut self, offset: u64, data: &[u8], base: &dyn BaseReader) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }

        let end = Self::checked_end(offset, data.len() as u64)?;
        // A write beyond the end also changes the leaves of the gap before it.
        self.advance_generations(offset.min(self.len), end);
        if !self.extend_memory(offset..end) {
            self.materialize(end, base)?;
        }
        if let Body::Memory(bytes) = &mut self.body {
            let overwritten = data.len().min(bytes.len().saturating_sub(offset as usize));
            let kept = bytes.len().max(offset as usize);
            bytes.resize(kept, 0);
            bytes[offset as usize..][..overwritten].copy_from_slice(&data[..overwritten]);
            bytes.extend_from_slice(&data[overwritten..]);
        } else {
            self.fill_partial_pages(offset..end, base)?;
            self.write_file(offset, data)?;
        }

        self.mark_valid(offset..end);
        self.len = self.len.max(end);
        Ok(())
    }

    /// Truncates or zero-extends the file to `len`.
    ///
    /// # Errors
    /// `NoSpace`, `TooLarge`, `Io`.
    pub fn set_len(&mut self, len: u64, _base: &dyn BaseReader) -> Result<()> {
        self.resize(len)
    }

    pub fn resize(&mut self, len: u64) -> Result<()> {
        Self::checked_end(len, 0)?;
        if len == self.len {
            return Ok(());
        }

        // A durable record or a frozen reader may still need the old data, so start a new file.
        if len == 0 && (self.recorded || !self.frozen.is_empty()) {
            self.restart_empty()?;
        }
        self.copy_if_sealed()?;

        // Spill now, so that the filesystem rejects an unsupported length here instead of at
        // commit.
        if len > self.len && len > self.options.memory_limit {
            self.spill()?;
        }

        self.generations.touch_from(self.len.min(len) / self.options.leaf_size);
        self.mark_unsynced();
        match &mut self.body {
            Body::Nothing => {}
            Body::Memory(bytes) => bytes.resize(len as usize, 0),
            Body::File { .. } => self.resize_file(len)?,
        }

        if len < self.base_size {
            self.base_size = len;
            self.valid.clear_from(len.div_ceil(PAGE));
        }
        self.len = len;
        Ok(())
    }

    /// Zeroes a range, freeing disk space where possible. Extends the file unless `keep_size` is
    /// set.
    ///
    /// # Errors
    /// Same as [`Staging::write_at`].
    pub fn zero_range(
        &mut self,
        range: Range<u64>,
        keep_size: bool,
        base: &dyn BaseReader,
    ) -> Result<()> {
        let end = Self::checked_end(range.start, range.end.saturating_sub(range.start))?;
        if end > self.len && !keep_size {
            self.resize(end)?;
        }

        let range = range.start..end.min(self.len);
        let is_already_zero = matches!(self.body, Body::Nothing) && range.start >= self.base_size;
        if range.is_empty() || is_already_zero {
            return Ok(());
        }

        self.advance_generations(range.start, range.end);
        self.materialize(self.len, base)?;
        if let Body::Memory(bytes) = &mut self.body {
            bytes[range.start as usize..range.end as usize].fill(0);
        } else {
            self.fill_partial_pages(range.clone(), base)?;
            self.mark_unsynced();
            self.punch_file(&range)?;
        }

        self.mark_valid(range);
        Ok(())
    }

    /// Preallocates disk space for a range, spilling to a file regardless of size. Extends the file
    /// unless `keep_size` is set.
    ///
    /// # Errors
    /// `NoSpace`, `TooLarge`, `Io`.
    pub fn allocate(
        &mut self,
        range: Range<u64>,
        keep_size: bool,
        _base: &dyn BaseReader,
    ) -> Result<()> {
        let end = Self::checked_end(range.start, range.end.saturating_sub(range.start))?;
        if range.is_empty() {
            return Ok(());
        }

        self.copy_if_sealed()?;
        self.spill()?;
        self.mark_unsynced();
        if let Body::File { path, file } = &self.body {
            match file.reserve(range.start, end - range.start) {
                // The filesystem cannot preallocate, so only the length is set.
                Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {}
                other => other.map_err(|error| StoreError::io(path, error))?,
            }
        }
        if end > self.len && !keep_size { self.resize(end) } else { Ok(()) }
    }

    /// Returns the offset of the next data or hole at or after `offset`. Returns `None` if `offset`
    /// is past the end or no data follows.
    ///
    /// # Errors
    /// `Io`, or an error from the base.
    pub fn seek(&self, offset: u64, hole: bool, base: &dyn BaseReader) -> Result<Option<u64>> {
        let region = if hole { Region::Hole } else { Region::Data };
        let mut position = offset;
        while position < self.len {
            let ByteRun { is_in_body, stop } = self.byte_run(position, self.len);
            let found = if is_in_body {
                self.seek_in_body(position..stop, region)
            } else if position < self.base_size {
                // The part of the last page beyond the base is zeros.
                let end = stop.min(self.base_size);
                let found = base.seek(position, hole)?.filter(|found| *found < end);
                found.or((hole && end < stop).then_some(end))
            } else {
                hole.then_some(position)
            };
            if found.is_some() {
                return Ok(found);
            }
            position = stop;
        }

        Ok((hole && offset < self.len).then_some(self.len))
    }

    /// Seeks within the body, ignoring the base.
    fn seek_in_body(&self, range: Range<u64>, region: Region) -> Option<u64> {
        match &self.body {
            Body::File { .. } => self.checksums.seek(range, region),
            // Nothing was written, so everything after the base is a hole.
            Body::Nothing => (region == Region::Hole).then_some(range.start),
            Body::Memory(_) => (region == Region::Data).then_some(range.start),
        }
    }

    /// Estimates the number of bytes outside holes, given that the base has `base_holes` bytes of
    /// holes. Does not open a file.
    ///
    /// # Errors
    /// `Io`.
    pub fn data_bytes(&self, base_holes: u64) -> Result<u64> {
        let base_bytes = self.base_size.saturating_sub(base_holes);
        let body_bytes = match &self.body {
            Body::Nothing => 0,
            Body::Memory(_) => self.len,
            Body::File { path, file } => {
                file.stat().map_err(|error| StoreError::io(path, error))?.allocated
            }
        };
        Ok(base_bytes.saturating_add(body_bytes).min(self.len))
    }

    /// Returns the sorted, disjoint runs of leaves that differ from the base's DAG: written leaves,
    /// leaves beyond the old end, and the old or new last leaf if its length changed.
    #[must_use]
    pub fn dirty_runs(&self) -> Vec<Range<u64>> {
        debug_assert!(self.base_size <= self.len, "the base is visible beyond the end of the file");

        let leaf_size = self.options.leaf_size;
        let leaf_count = self.len.div_ceil(leaf_size);

        // Resizing affected everything from this offset. Below it, only written leaves differ.
        let changed_from = if self.base_size < self.original_size {
            self.base_size
        } else if self.len > self.original_size {
            self.original_size
        } else {
            self.len
        };

        // The division rounds down, so a leaf that ends exactly at `changed_from` is unchanged.
        let has_original_extent = self.len == changed_from && changed_from == self.original_size;
        let first_resized_leaf = if has_original_extent {
            leaf_count
        } else {
            (changed_from / leaf_size).min(leaf_count)
        };

        // List the written leaves, then add the resized ones, joining the two if they touch.
        let mut runs = self.valid.leaf_runs(first_resized_leaf);
        match runs.last_mut() {
            Some(last) if last.end == first_resized_leaf => last.end = leaf_count,
            _ if first_resized_leaf < leaf_count => runs.push(first_resized_leaf..leaf_count),
            _ => {}
        }
        runs
    }

    /// Returns the leaves that a commit must rebuild, or every leaf if `all` is set.
    ///
    /// # Errors
    /// `Poisoned` after a failed sync.
    pub fn leaves_to_commit(&self, all: bool) -> Result<StagedLeaves> {
        self.check_poison()?;
        let mut leaves = StagedLeaves::default();
        let whole_file = std::iter::once(0..self.len.div_ceil(self.options.leaf_size));
        let runs = if all { whole_file.collect() } else { self.dirty_runs() };
        for run in runs {
            self.classify_leaves(run, &mut leaves);
        }
        Ok(leaves)
    }

    /// Adds each leaf of `run` to `leaves`: as zeros if it is a full leaf without data, and
    /// otherwise as a leaf to hash.
    fn classify_leaves(&self, run: Range<u64>, leaves: &mut StagedLeaves) {
        let leaf_size = self.options.leaf_size;
        let mut leaf = run.start;
        while leaf < run.end {
            let data_offset = self.next_data(leaf * leaf_size, (run.end * leaf_size).min(self.len));
            let next_data_leaf = data_offset.map_or(run.end, |offset| offset / leaf_size);
            // A short last leaf cannot use the full-size zero leaf, so it ends the zeros too.
            let zeros_end = next_data_leaf.min(self.len / leaf_size).max(leaf);
            if zeros_end > leaf {
                match leaves.zeros.last_mut() {
                    Some(last) if last.end == leaf => last.end = zeros_end,
                    _ => leaves.zeros.push(leaf..zeros_end),
                }
            }

            if zeros_end < run.end {
                leaves.data.push(zeros_end);
            }
            leaf = zeros_end + 1;
        }
    }

    /// Returns the first offset in `from..end` that may hold data. The base counts as data.
    fn next_data(&self, from: u64, end: u64) -> Option<u64> {
        let mut position = from;
        while position < end {
            let ByteRun { is_in_body, stop } = self.byte_run(position, end);
            if !is_in_body {
                return Some(position);
            }
            if let Some(found) = self.seek_in_body(position..stop, Region::Data) {
                return Some(found);
            }
            position = stop;
        }

        None
    }

    /// Copies the leaf's remaining base data into the staging, so that the leaf can be read without
    /// the base and sealed.
    ///
    /// # Errors
    /// Fails if the base cannot be read or the staging file cannot be written.
    pub fn complete_leaf(&mut self, leaf: u64, base: &dyn BaseReader) -> Result<()> {
        let Some(range) = self.leaf_range(leaf) else { return Ok(()) };
        let mut position = range.start;
        while position < range.end {
            let ByteRun { is_in_body, stop } = self.byte_run(position, range.end);
            if !is_in_body && matches!(self.body, Body::Nothing) {
                // Create the body, which may copy the whole base, and look at this run again.
                self.materialize(self.len, base)?;
                continue;
            }

            if !is_in_body {
                self.copy_if_sealed()?;
                let bytes = buffers::filled((stop - position) as usize, |buf| {
                    self.read_base(position, buf, base)
                })?;
                self.write_file(position, &bytes)?;
                self.mark_valid(position..stop);
            }
            position = stop;
        }

        Ok(())
    }

    /// Reads a leaf completed by [`Staging::complete_leaf`]. The last leaf may be short.
    ///
    /// # Errors
    /// `Io`, including when the leaf still depends on the base.
    pub fn read_leaf(&self, leaf: u64, buffer: &mut Vec<u8>) -> Result<()> {
        let range = self.leaf_range(leaf).unwrap_or(0..0);
        buffer.resize((range.end - range.start) as usize, 0);
        self.read_at(range.start, buffer, &NoBase)?;
        Ok(())
    }

    fn leaf_range(&self, leaf: u64) -> Option<Range<u64>> {
        let start = leaf.checked_mul(self.options.leaf_size).filter(|start| *start < self.len)?;
        Some(start..(start + self.options.leaf_size).min(self.len))
    }

    /// Returns a handle that reads one leaf without this staging's lock, or `None` if the leaf is
    /// in memory or still depends on the base. The data read is valid only if
    /// [`Staging::generation`] is unchanged afterwards.
    #[must_use]
    pub fn leaf_reader(&self, leaf: u64) -> Option<LeafReader> {
        let Body::File { path, file } = &self.body else { return None };
        let Range { start, end } = self.leaf_range(leaf)?;
        let ByteRun { is_in_body, stop } = self.byte_run(start, end);
        if !is_in_body || stop != end {
            return None;
        }

        Some(LeafReader {
            path: path.clone(),
            file: file.clone(),
            file_len: self.len,
            checksums: Arc::new(self.checksums.covering(&(start..end))),
            offset: start,
            len: (end - start) as usize,
            generation: self.generation(leaf),
        })
    }

    /// Returns the run that starts at `position`, up to `end` at most. Requires
    /// `position < end <= len`.
    fn byte_run(&self, position: u64, end: u64) -> ByteRun {
        debug_assert!(position < end && end <= self.len, "a run is empty or ends beyond the file");
        match &self.body {
            Body::Nothing if position < self.base_size => {
                ByteRun { is_in_body: false, stop: self.base_size.min(end) }
            }
            Body::Nothing | Body::Memory(_) => ByteRun { is_in_body: true, stop: end },
            Body::File { .. } => {
                let base_pages = self.base_size.div_ceil(PAGE);
                let page = position / PAGE;
                if page >= base_pages {
                    return ByteRun { is_in_body: true, stop: end };
                }
                let PageRun { is_set, end: end_page } = self.valid.run(page, base_pages);
                // Everything after the base's last page also comes from the body.
                let stop = if is_set && end_page == base_pages { end } else { end_page * PAGE };
                ByteRun { is_in_body: is_set, stop: stop.min(end) }
            }
        }
    }

    /// Fills `buf` from the base, and with zeros beyond its visible end.
    pub(super) fn read_base(
        &self,
        offset: u64,
        buf: &mut [u8],
        base: &dyn BaseReader,
    ) -> Result<()> {
        let visible = self.base_size.saturating_sub(offset).min(buf.len() as u64) as usize;
        if visible > 0 {
            base.read_at(offset, &mut buf[..visible])?;
        }
        buf[visible..].fill(0);
        Ok(())
    }

    /// Fills the unwritten parts of the first and last page of `written` from the base, so that
    /// both pages can be marked valid.
    fn fill_partial_pages(&mut self, written: Range<u64>, base: &dyn BaseReader) -> Result<()> {
        debug_assert!(!written.is_empty(), "an empty write has no edges");
        let first = written.start / PAGE;
        let last = (written.end - 1) / PAGE;
        self.fill_partial_page(first, &written, base)?;
        if last == first { Ok(()) } else { self.fill_partial_page(last, &written, base) }
    }

    /// Copies `page` from the base, unless it is valid or `written` covers it.
    fn fill_partial_page(
        &mut self,
        page: u64,
        written: &Range<u64>,
        base: &dyn BaseReader,
    ) -> Result<()> {
        let start = page * PAGE;
        let end = (start + PAGE).min(self.len);
        let is_covered_to = |offset| written.start <= start && written.end >= offset;
        if start >= self.base_size || self.valid.is_set(page) || is_covered_to(end) {
            return Ok(());
        }

        let bytes = &mut [0; PAGE_BYTES][..(end - start) as usize];
        if !is_covered_to(self.base_size) {
            self.read_base(start, bytes, base)?;
        }
        self.write_file(start, bytes)
    }

    /// Records that the pages of `range` no longer come from the base.
    fn mark_valid(&mut self, range: Range<u64>) {
        let base_pages = self.base_size.div_ceil(PAGE);
        self.valid.set(range.start / PAGE, range.end.div_ceil(PAGE).min(base_pages));
    }

    /// Advances the generation of the leaves that the bytes `start..end` lie in.
    fn advance_generations(&mut self, start: u64, end: u64) {
        let size = self.options.leaf_size;
        self.generations.touch(start.min(end - 1) / size, (end - 1) / size);
    }

    /// Returns the end of a range. Fails with `TooLarge` if it exceeds [`Self::MAX_LEN`].
    fn checked_end(offset: u64, len: u64) -> Result<u64> {
        offset.checked_add(len).filter(|end| *end <= Self::MAX_LEN).ok_or(StoreError::TooLarge)
    }
}

impl fmt::Debug for Staging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Staging")
            .field("ino", &self.ino)
            .field("id", &self.id)
            .field("len", &self.len)
            .field("base_size", &self.base_size)
            .field("in_memory", &self.is_in_memory())
            .finish_non_exhaustive()
    }
}

/// Creates a new file, open for reading and writing.
pub(crate) fn create(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn DiskFile>> {
    disk.open(path, OpenMode::CreateNew).map_err(|error| StoreError::io(path, error))
}
