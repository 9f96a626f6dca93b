//! [`FrozenStaging`]: the bytes of a staging at one moment, while its writer continues.
//!
//! A [`Staging`] holds the uncommitted changes to a file. *Freezing* it lets a reader hash a
//! consistent state without blocking the writer. The *live* file is the one that the writer uses.
//!
//! Freezing does not copy the staging file. Both sides share it, and before the writer changes a
//! page of it for the first time, it saves that page in a sparse file without a name
//! (copy-before-write). The layout that a crash recovers is therefore the same as without a freeze.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use cairnfs_base::runtime::descriptor_share;
use cairnfs_base::types::SegmentId;
use parking_lot::Mutex;

use super::base::BaseReader;
use super::overlay::{Body, StagedLeaves, Staging};
use super::page_map::{PAGE, PageMap, PageRun};
use crate::disk::{Disk, DiskFile, FileStat, OpenMode, Region};
use crate::error::Result;
use crate::layout::{self, SegmentKind};

/// Bytes copied at a time, and the unit of the bitmaps of saved pages.
const COPY_BYTES: u64 = 1 << 20;

/// The number of [`PinPermit`]s in this process.
static PINNED_FILES: AtomicUsize = AtomicUsize::new(0);

/// The right to keep one unlinked file open.
///
/// The store's pool of file descriptors closes files and reopens them by path. An unlinked file has
/// no path, so it must be *pinned*: kept open outside the pool. Pinned files get at most half of
/// the descriptors, so that a freeze never makes a writer fail.
#[derive(Debug)]
struct PinPermit;

impl PinPermit {
    fn acquire() -> io::Result<Self> {
        let half_of_descriptors = descriptor_share(2, usize::MAX);
        let previous_count = PINNED_FILES.fetch_add(1, Ordering::Relaxed);

        // Dropping the permit undoes the count, also after a refusal.
        let permit = Self;
        if previous_count >= half_of_descriptors {
            return Err(io::Error::other(
                "too many open files changed at once for the descriptor limit (ulimit -Hn)",
            ));
        }
        Ok(permit)
    }
}

impl Drop for PinPermit {
    fn drop(&mut self) {
        let previous_count = PINNED_FILES.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(previous_count > 0, "a permit was not counted");
    }
}

/// A read-only [`Staging`] that later writes do not change.
pub struct FrozenStaging {
    staging: Staging,
}

impl FrozenStaging {
    /// Returns the id of the staging that was frozen.
    pub fn id(&self) -> SegmentId {
        self.staging.id
    }

    #[expect(clippy::len_without_is_empty, reason = "the length of a file")]
    pub fn len(&self) -> u64 {
        self.staging.len
    }

    /// Returns the size of the committed content on which the staging began.
    pub fn original_size(&self) -> u64 {
        self.staging.original_size
    }

    /// Returns the change counter that `leaf` (a block of file data) had at the freeze.
    pub fn generation(&self, leaf: u64) -> u64 {
        self.staging.generation(leaf)
    }

    /// See [`Staging::leaves_to_commit`].
    pub fn leaves_to_commit(&self, all: bool) -> Result<StagedLeaves> {
        self.staging.leaves_to_commit(all)
    }

    /// Reads one leaf. Its unchanged bytes come from `base`, the committed content.
    pub fn read_leaf(&self, leaf: u64, base: &dyn BaseReader) -> Result<Vec<u8>> {
        let size = self.staging.options.leaf_size;
        let mut bytes = vec![0; self.staging.len.saturating_sub(leaf * size).min(size) as usize];
        self.staging.read_at(leaf * size, &mut bytes, base)?;
        Ok(bytes)
    }

    /// Syncs the file, and fails if the bytes that were read may differ from those written. Pages
    /// whose writeback failed can read as zeros, and only a sync reports that.
    pub fn confirm(mut self) -> Result<()> {
        self.staging.sync_bytes()
    }
}

/// A staging file as it was at a freeze.
#[derive(Debug)]
pub(crate) struct FrozenFile {
    disk: Arc<dyn Disk>,
    live: Arc<dyn DiskFile>,
    len: u64,
    /// The name under which the file of saved pages is created.
    path: PathBuf,
    saved: Mutex<SavedPages>,
}

/// The error with which saving a page has failed. An `io::Error` cannot be cloned for each read.
#[derive(Debug)]
struct SaveFailure {
    kind: io::ErrorKind,
    text: String,
}

/// The old content of the pages that the writer has changed since the freeze.
#[derive(Debug)]
struct SavedPages {
    /// The pages that have been saved.
    pages: PageMap,
    /// A sparse file that holds the old content of `pages`, each at its own offset.
    file: Option<Arc<dyn DiskFile>>,
    /// Keeps the live file readable after its removal.
    pinned: Option<Arc<dyn DiskFile>>,
    /// One each for `file` and `pinned`.
    permits: Vec<PinPermit>,
    /// Set if a page could not be saved. The writer continues, and the reader fails.
    failure: Option<SaveFailure>,
}

impl SavedPages {
    fn fail(&mut self, error: &io::Error) {
        self.failure = Some(SaveFailure { kind: error.kind(), text: error.to_string() });
    }

    fn check(&self) -> io::Result<()> {
        let Some(SaveFailure { kind, text }) = &self.failure else { return Ok(()) };
        Err(io::Error::new(*kind, format!("cannot keep the earlier data: {text}")))
    }
}

/// Fills `buf`, with zeros after the end of the file.
fn read_padded(file: &dyn DiskFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
    let count = file.read_at(offset, buf)?;
    buf[count..].fill(0);
    Ok(())
}

impl FrozenFile {
    /// Creates the file of saved pages, and removes its name so that it vanishes when it is closed.
    fn create_unnamed(&self) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(&self.path, OpenMode::CreateNew)?;
        let pinned = file.pin();
        self.disk.remove(&self.path)?;
        Ok(pinned?.unwrap_or(file))
    }

    /// Saves the pages of `range` that have not changed yet.
    fn save_pages(&self, saved: &mut SavedPages, range: Range<u64>) -> io::Result<()> {
        let mut page = range.start / PAGE;
        let end = range.end.min(self.len).div_ceil(PAGE);
        while page < end {
            let PageRun { is_set: is_saved, end: stop } =
                saved.pages.run(page, end.min(page + COPY_BYTES / PAGE));
            if !is_saved {
                let mut bytes = vec![0; ((stop - page) * PAGE) as usize];
                read_padded(self.live.as_ref(), page * PAGE, &mut bytes)?;
                // The file is created when the first page is saved.
                let file = if let Some(file) = saved.file.take() {
                    file
                } else {
                    saved.permits.push(PinPermit::acquire()?);
                    self.create_unnamed()?
                };
                saved.file.insert(file).write_at(page * PAGE, &bytes)?;
                saved.pages.set(page, stop);
            }
            page = stop;
        }

        Ok(())
    }

    /// Like [`FrozenFile::save_pages`], but skips holes. They still read as zeros after a
    /// truncation or a punch.
    fn save_pages_with_data(&self, saved: &mut SavedPages, range: Range<u64>) -> io::Result<()> {
        let mut position = range.start;
        let end = range.end.min(self.len);
        while position < end
            && let Some(start) = self.live.next_data(position)?.filter(|start| *start < end)
        {
            position = self.live.next_hole(start)?.unwrap_or(end).clamp(start + 1, end);
            self.save_pages(saved, start..position)?;
        }
        Ok(())
    }

    /// Calls `read` on the live file without blocking its writer. If that fails and the file has
    /// been pinned for its removal, retries with the pinned handle.
    fn with_live<T>(&self, mut read: impl FnMut(&dyn DiskFile) -> io::Result<T>) -> io::Result<T> {
        let result = read(self.live.as_ref());
        if result.is_ok() {
            return result;
        }

        // The pool cannot reopen a file that has been removed.
        let pinned = self.saved.lock().pinned.clone();
        match pinned {
            Some(file) => read(file.as_ref()),
            None => result,
        }
    }
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

/// Each read goes to the live file first, and then overlays the saved pages. The writer saves a
/// page before it changes it, so any page that changed during the read is among them.
impl DiskFile for FrozenFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.len.saturating_sub(offset).min(buf.len() as u64);
        self.with_live(|live| read_padded(live, offset, &mut buf[..count as usize]))?;
        let saved = self.saved.lock();
        saved.check()?;

        let Some(file) = &saved.file else { return Ok(count as usize) };
        let mut position = offset;
        let end = offset + count;
        while position < end {
            let PageRun { is_set: is_saved, end: stop } =
                saved.pages.run(position / PAGE, end.div_ceil(PAGE));
            let stop = end.min(stop * PAGE);
            if is_saved {
                let part = &mut buf[(position - offset) as usize..(stop - offset) as usize];
                read_padded(file.as_ref(), position, part)?;
            }
            position = stop;
        }

        Ok(count as usize)
    }

    /// Answers conservatively: the only hole that it reports is the end of the file, and it may
    /// report data where there was a hole at the freeze.
    fn seek(&self, offset: u64, region: Region) -> io::Result<Option<u64>> {
        if region == Region::Hole {
            return Ok((offset < self.len).then_some(self.len));
        }
        let live = self.with_live(|live| live.next_data(offset))?;
        let saved = self.saved.lock();
        saved.check()?;
        let saved_data = match &saved.file {
            Some(file) => file.next_data(offset)?,
            None => None,
        };
        Ok(live.into_iter().chain(saved_data).min().filter(|position| *position < self.len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.live.sync_data()?;
        let file = self.saved.lock().file.clone();
        if let Some(file) = file {
            file.sync_data()?;
        }
        Ok(())
    }

    fn is_lost(&self) -> bool {
        self.live.is_lost()
    }

    fn stat(&self) -> io::Result<FileStat> {
        Ok(FileStat { len: self.len, ..self.with_live(|live| live.stat())? })
    }

    fn uncache(&self, _: u64, _: u64) -> io::Result<()> {
        Ok(())
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        read_only()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn reserve(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }

    fn punch(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }
}

/// The frozen readers of a staging's current file.
#[derive(Default)]
pub struct FrozenReaders {
    readers: Vec<Weak<FrozenFile>>,
}

impl FrozenReaders {
    pub fn is_empty(&self) -> bool {
        self.readers.iter().all(|reader| reader.strong_count() == 0)
    }

    /// Adds a reader, and forgets those that have been dropped.
    fn register(&mut self, reader: &Arc<FrozenFile>) {
        self.readers.retain(|reader| reader.strong_count() > 0);
        self.readers.push(Arc::downgrade(reader));
    }

    /// Runs `step` for each reader. A failure only fails that reader, and never the writer.
    fn for_each_reader(&self, step: impl Fn(&FrozenFile, &mut SavedPages) -> io::Result<()>) {
        for reader in self.readers.iter().filter_map(Weak::upgrade) {
            let mut saved = reader.saved.lock();
            if saved.failure.is_none()
                && let Err(error) = step(&reader, &mut saved)
            {
                saved.fail(&error);
            }
        }
    }

    /// Saves the old data of `range` for each reader. It must be called before the range is
    /// written.
    pub(crate) fn before_write(&self, range: &Range<u64>) {
        self.for_each_reader(|reader, saved| reader.save_pages(saved, range.clone()));
    }

    /// Saves the old data of `range` for each reader. It must be called before the range is punched
    /// out or truncated away.
    pub(crate) fn before_discard(&self, range: &Range<u64>) {
        self.for_each_reader(|reader, saved| reader.save_pages_with_data(saved, range.clone()));
    }

    /// Keeps the file readable for each reader. It must be called before the file is removed.
    pub fn before_removal(&self) {
        self.for_each_reader(|reader, saved| {
            saved.permits.push(PinPermit::acquire()?);
            saved.pinned = reader.live.pin()?;
            Ok(())
        });
    }
}

impl Staging {
    /// Returns the staged bytes as they are now. It takes no I/O.
    pub fn freeze(&mut self) -> FrozenStaging {
        let body = match &self.body {
            Body::Nothing => Body::Nothing,
            Body::Memory(bytes) => Body::Memory(bytes.to_vec().into()),
            Body::File { path, file } => {
                let pages = PageMap::new(COPY_BYTES);
                let name = layout::staging_name(self.ino, layout::new_id(SegmentKind::Flat));
                let frozen = Arc::new(FrozenFile {
                    disk: Arc::clone(&self.disk),
                    live: Arc::clone(file),
                    len: self.len,
                    path: self.dir.join(name),
                    saved: Mutex::new(SavedPages {
                        pages,
                        file: None,
                        pinned: None,
                        permits: Vec::new(),
                        failure: None,
                    }),
                });

                self.frozen.register(&frozen);
                Body::File { path: path.clone(), file: frozen }
            }
        };

        let disk = Arc::clone(&self.disk);
        let staging = Self {
            id: self.id,
            len: self.len,
            original_size: self.original_size,
            body,
            valid: self.valid.clone(),
            checksums: self.checksums.covering(&(0..self.len)),
            damaged: Arc::clone(&self.damaged),
            generations: self.generations.clone(),
            poisoned: self.poisoned,
            ..Self::on(disk, &self.dir, self.ino, self.base_size, self.options)
        };
        FrozenStaging { staging }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::Ino;

    use super::*;
    use crate::StagingOptions;

    const OPTIONS: StagingOptions = StagingOptions { memory_limit: 8192, leaf_size: 16384 };
    const SPAN: u64 = 100_000;

    struct Base(Vec<u8>);

    impl BaseReader for Base {
        fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<()> {
            buf.copy_from_slice(&self.0[offset as usize..][..buf.len()]);
            Ok(())
        }
    }

    fn random_bytes(random: &mut fastrand::Rng, len: u64) -> Vec<u8> {
        (0..len).map(|_| random.u8(1..)).collect()
    }

    /// Rebuilds the file as a commit does: only the leaves that it lists differ from the base.
    fn rebuilt(frozen: &FrozenStaging, base: &Base) -> Vec<u8> {
        let mut bytes = base.0.clone();
        let size = OPTIONS.leaf_size as usize;
        bytes.resize(frozen.len() as usize, 0xff);
        let StagedLeaves { data, zeros } = frozen.leaves_to_commit(false).unwrap();
        for run in zeros {
            bytes[run.start as usize * size..run.end as usize * size].fill(0);
        }

        for leaf in data {
            let read = frozen.read_leaf(leaf, base).unwrap();
            bytes[leaf as usize * size..][..read.len()].copy_from_slice(&read);
        }
        bytes
    }

    #[test]
    fn frozen_bytes_survive_any_later_change() {
        for seed in 0..200 {
            let dir = tempfile::tempdir().unwrap();
            let mut random = fastrand::Rng::with_seed(seed);
            let len = random.u64(..SPAN) >> random.u32(..6);
            let base = Base(random_bytes(&mut random, len));
            let mut staging = Staging::over(dir.path(), Ino(2), len, OPTIONS);
            let mut model = base.0.clone();
            let mut frozen = Vec::new();
            for _ in 0..30 {
                let start = random.u64(..SPAN) >> random.u32(..4);
                let end = start + random.u64(1..20_000);
                match random.u32(..8) {
                    0 | 1 => frozen.push((staging.freeze(), model.clone())),
                    2 => {
                        let len = if random.bool() { 0 } else { start };
                        staging.set_len(len, &base).unwrap();
                        model.resize(len as usize, 0);
                    }
                    3 => {
                        staging.zero_range(start..end, false, &base).unwrap();
                        model.resize(model.len().max(end as usize), 0);
                        model[start as usize..end as usize].fill(0);
                    }
                    _ => {
                        let data = random_bytes(&mut random, end - start);
                        staging.write_at(start, &data, &base).unwrap();
                        model.resize(model.len().max(end as usize), 0);
                        model[start as usize..end as usize].copy_from_slice(&data);
                    }
                }
            }

            staging.discard().unwrap();
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "seed {seed}");
            for (frozen, expected) in frozen {
                assert!(rebuilt(&frozen, &base) == expected, "seed {seed}");
            }
        }
    }
}
