//! The file behind a [`Staging`]: spilling to disk, syncing, recovery after a crash, and removal.
//!
//! A staging's changes are kept in memory until they *spill* to a staging file. Sealing turns that
//! file into an immutable segment of the store, and retiring sets it aside for later removal.
//!
//! A sync makes the staging file durable, and the metadata then stores a record of it. The record
//! is a list of byte strings, keyed by the index of a leaf. The API calls these entries `pages`.
//! Most are bitmaps of the leaf's valid 4 KiB pages. Reserved indexes hold other entries, such as
//! the header that names the file.
//!
//! After a crash, [`Staging::adopt`] rebuilds the staging from the file and its record. A file that
//! a record may still refer to is retired instead of removed, and one that has become a segment is
//! copied before it is changed.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::runtime::{failpoint, if_exists};
use cairnfs_base::types::{Ino, SegmentId};

use super::base::BaseReader;
use super::checksums::{CHUNK_BYTES, PageChecksum, pages_of};
use super::frozen::FrozenReaders;
use super::header::{Header, encode_header, parse_header};
use super::overlay::{Body, Staging, StagingOptions, create};
use super::page_map::PAGE;
use super::record::APPEND_LEAVES;
use super::recorded_checksums::{
    RecordedChecksums, has_checksums, matches_record, open_regions, suspects_of_old_record, verify,
};
use super::tag::{Regions, TagSlot};
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Result, StoreError};
use crate::file_pool::system_disk;
use crate::layout;
use crate::layout::{Layout, SegmentKind};

const COPY_BUFFER_BYTES: usize = 1 << 20;
/// The most missing bytes that a file keeps as unreadable ones if its record does not say where its
/// holes are. Each lost page takes memory, so a longer file ends after them.
const MAX_UNLISTED_LOSS_BYTES: u64 = 16 << 30;

/// The sizes that the staged record of a file stores, in bytes.
#[derive(Clone, Copy)]
pub(crate) struct StagedSizes {
    /// The size of the file.
    pub size: u64,
    /// The size of the part of the base that is still visible.
    pub base_size: u64,
    /// The full size of the base.
    pub original_size: u64,
}

impl Staging {
    /// The reserved leaf index under which [`Staging::pages`] stores its header: the id of the
    /// staging file and the full size of the base, each 8 bytes little endian. No file is large
    /// enough to have a real leaf at this index.
    pub const HEADER_LEAF: u64 = u64::MAX;

    /// The reserved leaf index under which [`Staging::pages`] inlines a small file: the full size
    /// of the base (8 bytes, little endian), followed by the file's data. Such a record has no
    /// staging file.
    pub const BYTES_LEAF: u64 = u64::MAX - 1;

    /// Recovers a staging file after a crash, given its persisted pages.
    ///
    /// The file may be newer than the record. As on a local filesystem, later appends are discarded
    /// and a later truncation is kept. If the file was sealed but its index entries were lost, the
    /// data is copied back from the segment, which is left unchanged. Data that is found damaged
    /// or missing cannot be read until it is overwritten.
    ///
    /// `sizes` holds the file size, the visible size of the base, and the full size of the base.
    ///
    /// # Errors
    /// `Io` if the file cannot be opened or the pages are invalid.
    pub fn adopt(
        dir: &Path,
        ino: Ino,
        sizes: (u64, u64, u64),
        pages: &[(u64, Vec<u8>)],
        options: StagingOptions,
    ) -> Result<Self> {
        let (size, base_size, original_size) = sizes;
        let sizes = StagedSizes { size, base_size, original_size };
        Self::adopt_on(system_disk(), dir, ino, sizes, pages, options)
    }

    /// Like [`Staging::adopt`], but on `disk` instead of the real filesystem.
    pub(crate) fn adopt_on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        ino: Ino,
        sizes: StagedSizes,
        pages: &[(u64, Vec<u8>)],
        options: StagingOptions,
    ) -> Result<Self> {
        let StagedSizes { size, base_size, original_size } = sizes;
        // A small file is inlined in its record, and has no staging file.
        if let Some((_, row)) = pages.iter().find(|(leaf, _)| *leaf == Self::BYTES_LEAF) {
            let mut staging = Self::on(disk, dir, ino, 0, options);
            if staging.load_inlined_file(row) != Some(size) {
                return Err(StoreError::invalid(
                    dir,
                    "a staged record's length does not match its data",
                ));
            }
            return Ok(staging);
        }

        let Header { id, base_size: original_size } = match find_header(pages) {
            Some(header) => parse_header(header)
                .ok_or_else(|| StoreError::invalid(dir, "a staged record has a bad header"))?,
            None => {
                Header { id: find_only_file(disk.as_ref(), dir, ino)?, base_size: original_size }
            }
        };

        let mut staging = Self::on(disk, dir, ino, base_size, options);
        staging.recorded = true;
        staging.original_size = original_size.max(base_size);
        // The indexes from `APPEND_LEAVES` on are reserved. Those below it hold the bitmaps.
        for (leaf, bits) in pages.iter().filter(|(leaf, _)| *leaf < APPEND_LEAVES.start) {
            if !staging.valid.import(*leaf, bits) {
                return Err(StoreError::invalid(dir, "a staged bitmap does not fit the leaf size"));
            }
        }

        let path = dir.join(layout::staging_name(ino, id));
        let open = staging.adopt_file(id, path, size, pages)?;
        staging.replay_appends(pages)?;
        let cut_at = staging.restore_length(size, pages, &open)?;
        staging.recover_checksums(pages, &open, cut_at)?;
        Ok(staging)
    }

    /// Returns whether a crash has left a file's staged data as its record describes it, with this
    /// `size` and these `pages`. `store` is the store's directory, in which nothing is changed. A
    /// file that cannot be read is not intact.
    pub fn is_intact(store: &Path, ino: Ino, size: u64, pages: &[(u64, Vec<u8>)]) -> bool {
        let Some(id) = Self::id_in(pages) else { return Self::has_bytes(pages) };
        let path = Layout::new(store).staging().join(layout::staging_name(ino, id));
        let file = system_disk().open(&path, OpenMode::Read);
        file.and_then(|file| matches_record(file.as_ref(), size, pages)).unwrap_or(false)
    }

    /// Loads an inlined file into memory and returns its length.
    fn load_inlined_file(&mut self, row: &[u8]) -> Option<u64> {
        let (size, bytes) = row.split_first_chunk::<8>()?;
        self.original_size = u64::from_le_bytes(*size);
        self.len = bytes.len() as u64;
        self.allow_large_row();
        self.body = Body::Memory(bytes.to_vec().into());
        Some(self.len)
    }

    /// Returns whether [`Staging::pages`] inlines the whole file, so that one flush makes both the
    /// data and its record durable.
    #[must_use]
    pub fn is_row(&self) -> bool {
        let Body::Memory(bytes) = &self.body else { return false };
        (1..=self.record.inline_limit()).contains(&bytes.len())
    }

    /// Adopts the file at `path`, or a copy if the file is sealed or has another link, or an empty
    /// file if it is missing. Returns where the file may have been changed since its record, in
    /// which it is `size` bytes long.
    fn adopt_file(
        &mut self,
        id: SegmentId,
        path: PathBuf,
        size: u64,
        pages: &[(u64, Vec<u8>)],
    ) -> Result<Regions> {
        let open_if_exists = |path: &Path, mode| {
            if_exists(self.disk.open(path, mode)).map_err(|error| StoreError::io(path, error))
        };

        // If the staging name is gone, the file was sealed or retired before the crash.
        let segment_path = Layout::new(self.dir.parent().unwrap_or(&self.dir)).file(id);
        let (found_path, file) = if let Some(file) = open_if_exists(&path, OpenMode::ReadWrite)? {
            (path.clone(), file)
        } else if let Some(file) = open_if_exists(&segment_path, OpenMode::Read)? {
            (segment_path.clone(), file)
        } else {
            let open = Regions::default();
            self.record.checksums =
                RecordedChecksums::recovered(TagSlot::Unset, pages, size, &open);
            self.record.missing_file = Some(path);
            self.switch_to_new_file(|_| Ok(()))?;
            return Ok(open);
        };

        let io = |error| StoreError::io(&found_path, error);
        let stat = file.stat().map_err(io)?;
        let slot = TagSlot::open(self.disk.as_ref(), &path).map_err(io)?;
        let tag = slot.read(file.as_ref());
        let open = open_regions(tag.as_ref(), pages);
        *self.damaged.lock() = suspects_of_old_record(file.as_ref(), tag.as_ref(), pages);
        self.record.checksums = RecordedChecksums::recovered(slot, pages, size, &open);

        // A second link means that a crash during the rename has left the segment's name as well.
        let is_segment = found_path == segment_path || stat.links >= 2;
        if is_segment {
            self.switch_to_copy(file.as_ref())?;
        } else {
            self.id = id;
            // Keep new ids above this one, in case the clock was set back.
            layout::note_id(id);
            self.body = Body::File { path: found_path, file };
        }
        Ok(open)
    }

    /// Returns the path of the staging file that was missing after a crash, if one was, and the
    /// path at which a later mount would accept it.
    pub fn missing_file(&self) -> Option<(&Path, PathBuf)> {
        Some((self.record.missing_file.as_deref()?, self.staging_path()))
    }

    /// Switches to a copy of `from` under a new id, because segments are immutable.
    fn switch_to_copy(&mut self, from: &dyn DiskFile) -> Result<()> {
        self.switch_to_new_file(|to| copy_sparse(from, to))
    }

    /// Switches to a file with a new id, to which `fill` gives its data.
    fn switch_to_new_file(
        &mut self,
        fill: impl FnOnce(&dyn DiskFile) -> std::io::Result<()>,
    ) -> Result<()> {
        self.id = layout::new_id(SegmentKind::Flat);
        let path = self.staging_path();
        let file = create(self.disk.as_ref(), &path)?;
        fill(file.as_ref()).map_err(|error| StoreError::io(&path, error))?;
        self.body = Body::File { path, file };
        self.record.checksums.reset_for_new_file();
        self.frozen = FrozenReaders::default();
        self.mark_unsynced();
        self.dir_synced = false;
        Ok(())
    }

    /// Copies a sealed file before it is modified. Sealing hands the file to the store, even if the
    /// commit fails afterwards.
    pub(super) fn copy_if_sealed(&mut self) -> Result<()> {
        if self.sealed
            && let Body::File { file, .. } = &self.body
        {
            let file = file.clone();
            self.record.checksums.remove_tag(self.disk.as_ref());
            self.switch_to_copy(file.as_ref())?;
        }
        self.sealed = false;
        Ok(())
    }

    /// Switches to a new file on truncation to zero. The recorded file is left intact, so a crash
    /// recovers the old data and never a mix of old and new.
    pub(super) fn restart_empty(&mut self) -> Result<()> {
        self.remove_or_retire()?;
        self.id = layout::new_id(SegmentKind::Flat);
        self.body = Body::Nothing;
        self.checksums.clear(0..u64::MAX);
        self.damaged = Arc::default();
        self.record.checksums.reset_for_new_file();
        self.frozen = FrozenReaders::default();
        self.mark_unsynced();
        self.dir_synced = false;
        self.sealed = false;
        self.recorded = false;
        Ok(())
    }

    /// Gives the file the length `size` that it has in its record, unless it may have been
    /// truncated since. Returns the length that it had, if it has lost its end to damage instead.
    fn restore_length(
        &mut self,
        size: u64,
        pages: &[(u64, Vec<u8>)],
        open: &Regions,
    ) -> Result<Option<u64>> {
        let Body::File { path, file } = &self.body else { return Ok(None) };
        let found = file.stat().map_err(|error| StoreError::io(path, error))?.len;

        // A truncation to zero starts a new file, and a suspect page was not changed on purpose.
        let lacks_suspect = self.damaged.lock().last().is_some_and(|page| page * PAGE >= found);
        let may_be_truncated =
            open.may_shrink && open.has_chunk(found / CHUNK_BYTES) && found > 0 && !lacks_suspect;
        let cut_at = (found < size && !may_be_truncated).then_some(found);

        self.len = match cut_at {
            None => size.min(found),
            Some(_) if has_checksums(pages) => size,
            Some(_) => size.min(found.max(self.base_size) + MAX_UNLISTED_LOSS_BYTES),
        };
        self.base_size = self.base_size.min(self.len);
        self.valid.clear_from(self.base_size.div_ceil(PAGE));

        // In an open region, the next recovery would take the added zeros for data. The record's
        // file therefore stays as it is.
        if cut_at.is_some() && !open.is_empty() {
            let file = file.clone();
            self.switch_to_copy(file.as_ref())?;
        }
        if found != self.len
            && let Body::File { path, file } = &self.body
        {
            file.set_len(self.len).map_err(|error| StoreError::io(path, error))?;
        }
        Ok(cut_at)
    }

    /// Computes the checksums of an adopted file, and notes the pages that are damaged.
    fn recover_checksums(
        &mut self,
        pages: &[(u64, Vec<u8>)],
        open: &Regions,
        cut_at: Option<u64>,
    ) -> Result<()> {
        let Body::File { path, file } = &self.body else { return Ok(()) };
        let verified = verify(file.as_ref(), self.len, pages, open, cut_at);
        let mut checksums = verified.map_err(|error| StoreError::io(path, error))?;

        // Without checksums, any missing page that does not come from the base may have had data.
        if let Some(offset) = cut_at.filter(|_| !has_checksums(pages)) {
            let base_pages = self.base_size.div_ceil(PAGE);
            let missing = pages_of(&(offset..self.len));
            for page in missing.filter(|page| *page >= base_pages || self.valid.is_set(*page)) {
                checksums.set(page, PageChecksum::LOST);
            }
        }

        // The file's bytes mean nothing where the base shows through.
        let base_pages = checksums.data_pages(pages_of(&(0..self.base_size)));
        let unused: Vec<u64> = base_pages.filter(|page| !self.valid.is_set(*page)).collect();
        for page in unused {
            checksums.set(page, PageChecksum::HOLE);
        }

        let is_lost = |page: &u64| checksums.get(*page) == PageChecksum::LOST;
        self.damaged.lock().extend(checksums.data_pages(0..u64::MAX).filter(is_lost));
        self.checksums = checksums;
        Ok(())
    }

    /// Moves the staged data from memory into a file.
    ///
    /// # Errors
    /// `NoSpace`, `Io`.
    pub fn spill(&mut self) -> Result<()> {
        let bytes = match &self.body {
            Body::File { .. } => return Ok(()),
            Body::Memory(bytes) => bytes.as_slice(),
            Body::Nothing => &[],
        };

        let path = self.staging_path();
        let file = create(self.disk.as_ref(), &path)?;
        let filled = file.set_len(self.len).and_then(|()| file.write_at(0, bytes));
        if let Err(error) = filled {
            if let Err(error) = self.disk.remove(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot remove a staging file");
            }
            return Err(StoreError::io(&path, error));
        }
        failpoint::reach("store.staging.spilled");
        self.checksums.set_from(0, bytes);

        if matches!(self.body, Body::Memory(_)) {
            // The in-memory body included the whole base, so every page is valid.
            self.valid.set(0, self.base_size.div_ceil(PAGE));
        }

        self.body = Body::File { path, file };
        Ok(())
    }

    /// Spills the data and makes the file durable with fdatasync. A failed sync poisons the
    /// staging, so all later syncs fail too.
    ///
    /// # Errors
    /// `Poisoned`, `NoSpace`, `Io`.
    pub fn sync(&mut self) -> Result<()> {
        self.check_poison()?;
        self.spill()?;
        if let Body::File { path, file } = &self.body {
            self.record.checksums.tag_new_file(self.disk.as_ref(), path, file.as_ref());
        }

        self.sync_bytes()?;
        if !self.dir_synced {
            // A failure returns early, and leaves the staging poisoned.
            self.poisoned = true;
            self.disk.sync_dir(&self.dir).map_err(|error| StoreError::io(&self.dir, error))?;
            self.poisoned = false;
            self.dir_synced = true;
            failpoint::reach("store.staging.named");
        }

        self.recorded = true;
        Ok(())
    }

    /// Syncs the file's data to detect writeback errors. Call this after reading data back to store
    /// it elsewhere: pages that failed to write may read as zeros, and only a sync reports that.
    ///
    /// # Errors
    /// `Poisoned`, `NoSpace`, `Io`, as for [`Staging::sync`].
    pub fn sync_bytes(&mut self) -> Result<()> {
        self.check_poison()?;
        let Body::File { path, file } = &self.body else { return Ok(()) };
        if self.synced {
            return Ok(());
        }

        // A failure returns early, and leaves the staging poisoned.
        self.poisoned = true;
        file.sync_data().map_err(|error| StoreError::io(path, error))?;
        self.poisoned = false;
        self.synced = true;
        failpoint::reach("store.staging.synced");
        Ok(())
    }

    /// Starts writing the file's data to the disk, so that its sync has less to wait for.
    pub fn start_writeback(&self) {
        if let Body::File { file, .. } = &self.body
            && !self.synced
        {
            file.start_writeback();
        }
    }

    /// Checks that no sync of this file has failed.
    ///
    /// # Errors
    /// `Poisoned` after a failed sync, which leaves the file's contents unknown.
    pub fn check_poison(&self) -> Result<()> {
        let lost = matches!(&self.body, Body::File { file, .. } if file.is_lost());
        if self.poisoned || lost { Err(StoreError::Poisoned) } else { Ok(()) }
    }

    /// Returns the entries to persist in `StagedRecord::pages`: the valid-page bitmaps by leaf, and
    /// a header that identifies the file. A file without a base needs no bitmaps. A small in-memory
    /// file is returned inline instead.
    #[must_use]
    pub fn pages(&self) -> Vec<(u64, Vec<u8>)> {
        if let Body::Memory(bytes) = &self.body
            && self.is_row()
        {
            let mut row = self.original_size.to_le_bytes().to_vec();
            row.extend_from_slice(bytes);
            return vec![(Self::BYTES_LEAF, row)];
        }

        let header = encode_header(self.id, self.original_size);
        let mut pages = self.valid.export();
        pages.push((Self::HEADER_LEAF, header));
        pages
    }

    /// Returns whether `pages`, from [`Staging::pages`], inline the whole file.
    #[must_use]
    pub fn has_bytes(pages: &[(u64, Vec<u8>)]) -> bool {
        pages.iter().any(|(leaf, _)| *leaf == Self::BYTES_LEAF)
    }

    /// Returns the id of the file that `pages`, from [`Staging::pages`], refer to.
    #[must_use]
    pub fn id_in(pages: &[(u64, Vec<u8>)]) -> Option<SegmentId> {
        find_header(pages).and_then(parse_header).map(|header| header.id)
    }

    /// Frees the disk space outside `data`, which must list all dirty non-zero leaves in order. All
    /// other bytes are zeros or belong to the base. Does nothing if the file occupies little more
    /// than `data`.
    ///
    /// # Errors
    /// `Io`.
    pub fn give_back(&self, data: impl Iterator<Item = Range<u64>> + Clone) -> Result<()> {
        let Body::File { path, file } = &self.body else { return Ok(()) };
        let io = |error| StoreError::io(path, error);
        let allocated = file.stat().map_err(io)?.allocated;
        let needed: u64 = data.clone().map(|range| range.end - range.start).sum();
        if self.sealed || allocated <= needed.saturating_add(self.options.leaf_size) {
            return Ok(());
        }

        let mut position = 0;
        // The empty range at the end punches the gap after the last data.
        for range in data.chain(std::iter::once(self.len..self.len)) {
            if position < range.start {
                file.punch(position, range.start - position).map_err(io)?;
            }
            position = range.end;
        }

        // Truncate to free KEEP_SIZE preallocation, because ext4 does not punch past the end.
        file.set_len(self.len).map_err(io)
    }

    /// Same as [`Staging::discard`], which also leaves a file that has become a segment in place.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard_unless_sealed(self) -> Result<()> {
        self.discard()
    }

    /// Removes the staging file. A file whose sync was acknowledged is instead retired to the
    /// segment directory, unindexed, where recovery can find it by id if a crash restores its
    /// record. See [`crate::Aside`].
    ///
    /// # Errors
    /// `Io`.
    pub fn discard(self) -> Result<()> {
        self.remove_or_retire()
    }

    /// Removes or retires the file, unless it has become a segment.
    pub(super) fn remove_or_retire(&self) -> Result<()> {
        let Body::File { path, file } = &self.body else { return Ok(()) };
        self.record.checksums.remove_tag(self.disk.as_ref());
        if self.sealed {
            return Ok(());
        }

        self.frozen.before_removal();
        let removed = if self.recorded {
            self.retire_file(path, file.as_ref())
        } else {
            self.disk.remove(path)
        };
        if_exists(removed).map_err(|error| StoreError::io(path, error))?;
        Ok(())
    }

    /// Moves the file to the segment directory, unindexed, and lists it for later removal.
    fn retire_file(&self, path: &Path, file: &dyn DiskFile) -> std::io::Result<()> {
        let bytes = file.stat()?.allocated;
        let layout = Layout::new(self.dir.parent().unwrap_or(&self.dir));
        self.disk.make_dir(&layout.folder(self.id))?;
        self.disk.rename(path, &layout.file(self.id))?;
        failpoint::reach("store.staging.set_aside");
        self.retired.add(self.ino, self.id, bytes);
        Ok(())
    }

    /// Makes space in memory for an append that takes a new file beyond the usual limit. Returns
    /// false for any other write. Such a file is then committed without a staging file, which
    /// would cost more than its data.
    pub(super) fn extend_memory(&mut self, written: std::ops::Range<u64>) -> bool {
        let is_append_to_new_file = self.base_size == 0 && written.start == self.len;
        let is_within_limits =
            written.end > self.options.memory_limit && written.end <= self.new_file_limit;
        let old: &[u8] = match &self.body {
            _ if !is_append_to_new_file || !is_within_limits => return false,
            Body::Memory(bytes) if bytes.capacity() as u64 >= written.end => return true,
            Body::Memory(bytes) => bytes,
            Body::Nothing if self.len == 0 => &[],
            Body::Nothing | Body::File { .. } => return false,
        };

        let mut bytes = Buffer::with_capacity((written.end as usize).next_power_of_two());
        bytes.extend_from_slice(old);
        self.body = Body::Memory(bytes);
        true
    }

    /// Prepares the body for writes up to `end`: in memory if small enough, otherwise in a file.
    pub(super) fn materialize(&mut self, end: u64, base: &dyn BaseReader) -> Result<()> {
        self.copy_if_sealed()?;
        let is_small = end.max(self.len) <= self.options.memory_limit;
        match &self.body {
            Body::Nothing if is_small => {
                let mut bytes = vec![0; self.len as usize];
                self.read_base(0, &mut bytes, base)?;
                self.body = Body::Memory(bytes.into());
                Ok(())
            }
            Body::Memory(_) if is_small => Ok(()),
            _ => self.spill(),
        }
    }

    fn staging_path(&self) -> PathBuf {
        self.dir.join(layout::staging_name(self.ino, self.id))
    }
}

fn find_header(pages: &[(u64, Vec<u8>)]) -> Option<&[u8]> {
    let header = pages.iter().find(|(leaf, _)| *leaf == Staging::HEADER_LEAF);
    header.map(|(_, header)| header.as_slice())
}

/// Finds the file of a record that has no header. Fails unless the inode has exactly one.
fn find_only_file(disk: &dyn Disk, dir: &Path, ino: Ino) -> Result<SegmentId> {
    let names = disk.list(dir).map_err(|error| StoreError::io(dir, error))?;
    let mut files = names
        .iter()
        .filter_map(|name| layout::parse_staging_name(name))
        .filter(|(owner, _)| *owner == ino);
    match (files.next(), files.next()) {
        (Some((_, id)), None) => Ok(id),
        _ => Err(StoreError::invalid(dir, format!("inode {ino} has no single staging file"))),
    }
}

/// Copies a file, and keeps its holes.
fn copy_sparse(from: &dyn DiskFile, to: &dyn DiskFile) -> std::io::Result<()> {
    let len = from.stat()?.len;
    to.set_len(len)?;
    let mut buf = vec![0; COPY_BUFFER_BYTES];
    let mut position = 0;
    while let Some(start) = from.next_data(position)? {
        let end = from.next_hole(start)?.unwrap_or(len);
        position = start;
        while position < end {
            let wanted = (end - position).min(buf.len() as u64) as usize;
            let count = from.read_at(position, &mut buf[..wanted])?;
            if count == 0 {
                return Ok(());
            }
            to.write_at(position, &buf[..count])?;
            position += count as u64;
        }
    }

    Ok(())
}
