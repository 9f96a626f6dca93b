//! A pool that bounds the number of file descriptors held by writable files.
//!
//! A volume may have any number of files being written, but a process has a descriptor limit. The
//! pool uses at most a share of that limit. It closes an idle file (second-chance eviction) to free
//! a descriptor, and reopens it on its next use.
//!
//! Closing a file with dirty pages can lose a writeback error, because the kernel stores the error
//! in the inode and may evict both. A dirty file is therefore synced before it is closed. If that
//! sync fails, the file is marked lost: `is_lost` returns true and every later sync fails. Nothing
//! else may write to a pooled file, because its size is cached while it is closed.
//!
//! Lock order: a file's `syncing`, its `state`, then the pool's `eviction_queue` or the file's
//! `cached_stat`. A thread never waits for one file's lock while holding another's.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use cairnfs_base::runtime::{DiskSpace, descriptor_share};
use parking_lot::Mutex;

use super::disk::{Disk, DiskFile, FileStat, OpenMode, RealDisk, Region};

/// Upper bound on pooled descriptors, however high the process limit is.
const MAX_OPEN_FILES: usize = 4096;

/// The pool's limit is the process's descriptor limit divided by this.
const LIMIT_DIVISOR: usize = 4;

/// The descriptor limit is per process, so all stores share one pool.
static SYSTEM_DISK: LazyLock<Arc<dyn Disk>> = LazyLock::new(|| {
    Arc::new(PooledDisk::new(Arc::new(RealDisk), descriptor_share(LIMIT_DIVISOR, MAX_OPEN_FILES)))
});

/// Returns the host filesystem, with a bounded number of open files.
pub(super) fn system_disk() -> Arc<dyn Disk> {
    Arc::clone(&SYSTEM_DISK)
}

/// The accounting of open descriptors that all files of a [`PooledDisk`] share.
#[derive(Debug)]
struct Pool {
    /// The number of open files at which idle ones are closed. It is exceeded if all are in use.
    limit: usize,
    /// The number of files that have a descriptor now.
    open: AtomicUsize,
    /// The open files, in order of opening. Recently used files are moved to the back.
    eviction_queue: Mutex<VecDeque<Weak<Slot>>>,
}

/// The part of a [`PooledFile`] through which the pool can close it.
#[derive(Debug)]
struct Slot {
    state: Mutex<State>,
    /// Set while the file is closed or closing, so that `stat` neither reopens it nor waits for the
    /// sync.
    cached_stat: Mutex<Option<FileStat>>,
    /// Held during a sync. The kernel reports a writeback error only once, so a second caller must
    /// wait for the first one's result.
    syncing: Mutex<()>,
    /// The file was used since eviction last passed it, so it gets a second chance.
    used: AtomicBool,
}

/// The descriptor of a pooled file, and what is needed to close and reopen it safely.
#[derive(Debug)]
struct State {
    path: PathBuf,
    /// `None` while the pool has the file closed.
    file: Option<Arc<dyn DiskFile>>,
    /// A write has completed since the last sync started.
    dirty: bool,
    /// A sync failed, so written data may be lost.
    failed: bool,
}

impl Pool {
    /// Closes files until one more may be opened.
    fn evict_idle(&self) {
        // Each file is visited at most twice; the first visit clears its `used` flag.
        let mut attempts = 2 * self.eviction_queue.lock().len();
        while self.open.load(Ordering::Acquire) >= self.limit && attempts > 0 {
            attempts -= 1;
            let Some(weak) = self.eviction_queue.lock().pop_front() else { return };
            let Some(slot) = weak.upgrade() else { continue };
            let gets_second_chance = slot.used.swap(false, Ordering::AcqRel);
            if gets_second_chance || !slot.try_close(self) {
                self.eviction_queue.lock().push_back(weak);
            }
        }
    }

    /// Counts a file that was opened, and queues it for eviction.
    fn register_open(&self, slot: &Arc<Slot>) {
        self.open.fetch_add(1, Ordering::AcqRel);
        let mut queue = self.eviction_queue.lock();
        // Prune the entries left by dropped files.
        if queue.len() > 4 * self.limit {
            queue.retain(|slot| slot.strong_count() > 0);
        }
        queue.push_back(Arc::downgrade(slot));
    }

    fn register_close(&self) {
        let open = self.open.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(open > 0, "more files were closed than opened");
    }
}

impl Slot {
    /// Syncs the file if it is dirty and closes it. Returns false if it is in use.
    fn try_close(&self, pool: &Pool) -> bool {
        let Some(mut state) = self.state.try_lock() else { return false };
        let Some(file) = state.file.take() else { return true };
        // Another handle exists, so an operation on the file is in progress.
        if Arc::strong_count(&file) > 1 {
            state.file = Some(file);
            return false;
        }

        *self.cached_stat.lock() = file.stat().ok();
        if state.dirty {
            if let Err(error) = file.sync_data() {
                tracing::error!(%error, path = %state.path.display(), "cannot sync a file");
                state.failed = true;
            }
            state.dirty = false;
        }
        drop(file);
        pool.register_close();
        true
    }
}

/// A [`Disk`] that pools the descriptors of writable files. Read-only files bypass the pool,
/// because the store keeps those in a bounded cache of their own.
#[derive(Debug, Clone)]
pub(super) struct PooledDisk {
    inner: Arc<dyn Disk>,
    pool: Arc<Pool>,
}

impl PooledDisk {
    pub fn new(inner: Arc<dyn Disk>, limit: usize) -> Self {
        let open = AtomicUsize::new(0);
        let eviction_queue = Mutex::default();
        Self { inner, pool: Arc::new(Pool { limit, open, eviction_queue }) }
    }

    fn open_pooled(&self, path: &Path, mode: OpenMode) -> io::Result<PooledFile> {
        self.pool.evict_idle();
        let file = Some(self.inner.open(path, mode)?);
        let state = State { path: path.to_owned(), file, dirty: false, failed: false };
        let slot = Arc::new(Slot {
            state: Mutex::new(state),
            cached_stat: Mutex::default(),
            syncing: Mutex::default(),
            used: AtomicBool::new(true),
        });
        self.pool.register_open(&slot);
        Ok(PooledFile { disk: self.clone(), slot })
    }
}

impl Disk for PooledDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        match mode {
            OpenMode::Read => self.inner.open(path, mode),
            OpenMode::ReadWrite | OpenMode::CreateNew => {
                Ok(Arc::new(self.open_pooled(path, mode)?))
            }
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.make_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.inner.list(path)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.inner.space(path)
    }
}

/// A writable file whose descriptor may be closed between operations.
#[derive(Debug)]
struct PooledFile {
    disk: PooledDisk,
    slot: Arc<Slot>,
}

impl PooledFile {
    /// Returns the file, reopening it if needed. It stays open while the handle is held.
    fn file(&self) -> io::Result<Arc<dyn DiskFile>> {
        self.slot.used.store(true, Ordering::Release);
        loop {
            if let Some(file) = &self.slot.state.lock().file {
                return Ok(Arc::clone(file));
            }

            // Eviction locks other files, so it must run without this file's lock.
            self.disk.pool.evict_idle();
            let mut state = self.slot.state.lock();
            if state.file.is_none() {
                state.file = Some(self.disk.inner.open(&state.path, OpenMode::ReadWrite)?);
                *self.slot.cached_stat.lock() = None;
                self.disk.pool.register_open(&self.slot);
            }
        }
    }

    /// Runs a write and then marks the file dirty. If the flag were set first, a concurrent sync
    /// could clear it and still miss the data. The handle is held until the flag is set, so that
    /// the pool cannot close the file in between.
    fn write_and_mark_dirty<T>(
        &self,
        write: impl FnOnce(&dyn DiskFile) -> io::Result<T>,
    ) -> io::Result<T> {
        let file = self.file()?;
        let result = write(file.as_ref());
        self.slot.state.lock().dirty = true;
        drop(file);
        result
    }
}

impl DiskFile for PooledFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.file()?.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_and_mark_dirty(|file| file.write_at(offset, data))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write_and_mark_dirty(|file| file.set_len(len))
    }

    fn stat(&self) -> io::Result<FileStat> {
        let cached_stat = *self.slot.cached_stat.lock();
        match cached_stat {
            Some(stat) => Ok(stat),
            None => self.file()?.stat(),
        }
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        self.write_and_mark_dirty(|file| file.reserve(offset, len))
    }

    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        self.write_and_mark_dirty(|file| file.punch(offset, len))
    }

    fn seek(&self, offset: u64, region: Region) -> io::Result<Option<u64>> {
        self.file()?.seek(offset, region)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _syncing = self.slot.syncing.lock();
        let file = {
            let mut state = self.slot.state.lock();
            if state.failed {
                return Err(io::Error::other("an earlier sync of this file failed"));
            }
            // A closed file was synced when it was closed.
            let Some(file) = state.file.clone() else { return Ok(()) };
            state.dirty = false;
            file
        };

        let synced = file.sync_data();
        if synced.is_err() {
            self.slot.state.lock().failed = true;
        }
        synced
    }

    fn sync_all(&self) -> io::Result<()> {
        // Closing a file syncs only its data, so a closed one is reopened.
        let file = self.file()?;
        let _syncing = self.slot.syncing.lock();
        file.sync_all().inspect_err(|_| self.slot.state.lock().failed = true)
    }

    fn start_writeback(&self) {
        // A file that cannot be reopened fails its sync too.
        if let Ok(file) = self.file() {
            file.start_writeback();
        }
    }

    fn uncache(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file()?.uncache(offset, len)
    }

    fn set_tag(&self, tag: &[u8]) -> io::Result<()> {
        self.file()?.set_tag(tag)
    }

    fn tag(&self) -> Option<Vec<u8>> {
        self.file().ok()?.tag()
    }

    fn is_lost(&self) -> bool {
        self.slot.state.lock().failed
    }

    fn renamed(&self, to: &Path) {
        to.clone_into(&mut self.slot.state.lock().path);
    }

    fn pin(&self) -> io::Result<Option<Arc<dyn DiskFile>>> {
        self.file().map(Some)
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        if self.slot.state.lock().file.take().is_some() {
            self.disk.pool.register_close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::sim::SimDisk;
    use super::*;

    fn real(limit: usize) -> PooledDisk {
        PooledDisk::new(Arc::new(RealDisk), limit)
    }

    fn create(disk: &PooledDisk, path: &Path) -> PooledFile {
        disk.open_pooled(path, OpenMode::CreateNew).unwrap()
    }

    fn open_files(disk: &PooledDisk) -> usize {
        disk.pool.open.load(Ordering::Acquire)
    }

    fn is_open(file: &PooledFile) -> bool {
        file.slot.state.lock().file.is_some()
    }

    /// Evicts `file` from a pool of size 1 by creating another file.
    fn evict(disk: &PooledDisk, file: &PooledFile) -> PooledFile {
        let other = create(disk, &PathBuf::from(format!("/other{}", fastrand::u64(..))));
        assert!(!is_open(file), "the file is evicted from the pool");
        other
    }

    #[test]
    fn a_thousand_files_are_written_with_sixteen_descriptors() {
        let dir = tempfile::tempdir().unwrap();
        let disk = real(16);
        let path = |n: usize| dir.path().join(n.to_string());
        let files: Vec<PooledFile> = (0..1000).map(|n| create(&disk, &path(n))).collect();
        for round in 0..2u64 {
            for (n, file) in files.iter().enumerate() {
                let text = format!("{n:08}");
                file.write_at(round * 8, text.as_bytes()).unwrap();
                assert!(open_files(&disk) <= 16);
            }
        }

        for (n, file) in files.iter().enumerate() {
            let mut bytes = [0; 16];
            assert_eq!(file.read_at(0, &mut bytes).unwrap(), 16);
            assert_eq!(bytes.to_vec(), format!("{n:08}{n:08}").into_bytes());
        }
        drop(files);
        assert_eq!(open_files(&disk), 0);
    }

    #[test]
    fn threads_share_a_small_descriptor_pool() {
        let dir = tempfile::tempdir().unwrap();
        let disk = real(4);
        std::thread::scope(|scope| {
            for thread in 0..8u64 {
                let dir = dir.path();
                let disk = &disk;
                scope.spawn(move || {
                    let files: Vec<PooledFile> =
                        (0..20).map(|n| create(disk, &dir.join(format!("{thread}-{n}")))).collect();
                    for round in 0..10u64 {
                        for file in &files {
                            let bytes = (thread * 100 + round).to_le_bytes();
                            file.write_at(0, &bytes).unwrap();
                        }
                        for file in &files {
                            let mut bytes = [0; 8];
                            assert_eq!(file.read_at(0, &mut bytes).unwrap(), 8);
                            assert_eq!(u64::from_le_bytes(bytes), thread * 100 + round);
                        }
                    }
                });
            }
        });

        // Each thread may exceed the limit by one while all other files are in use.
        assert_eq!(open_files(&disk), 0);
    }

    #[test]
    fn a_renamed_file_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let disk = real(1);
        let one = dir.path().join("one");
        let two = dir.path().join("two");
        let file = create(&disk, &one);
        file.write_at(0, b"bytes").unwrap();
        disk.rename(&one, &two).unwrap();
        file.renamed(&two);
        let other = create(&disk, &one);
        assert!(!is_open(&file), "the file is evicted from the pool");
        file.sync_data().unwrap();

        let mut bytes = [0; 5];
        file.read_at(0, &mut bytes).unwrap();
        assert_eq!(&bytes, b"bytes");
        drop(other);
    }

    #[test]
    fn write_during_sync_is_synced_before_close() {
        let sim = SimDisk::default();
        let disk = PooledDisk::new(Arc::new(sim.clone()), 1);
        let path = Path::new("/pack");
        let file = create(&disk, path);
        file.write_at(0, b"old").unwrap();
        disk.sync_dir(Path::new("/")).unwrap();

        // A sync runs to completion after the writer takes the file and before it writes.
        file.write_and_mark_dirty(|inner| {
            file.sync_data()?;
            inner.write_at(0, b"new")
        })
        .unwrap();
        drop(evict(&disk, &file));
        file.sync_data().unwrap();

        for seed in 0..8 {
            sim.crash(&mut fastrand::Rng::with_seed(seed));
            let mut bytes = [0; 3];
            sim.open(path, OpenMode::Read).unwrap().read_at(0, &mut bytes).unwrap();
            assert_eq!(&bytes, b"new", "seed {seed}");
        }
    }

    #[test]
    fn failed_sync_on_close_is_permanent() {
        let sim = SimDisk::default();
        let disk = PooledDisk::new(Arc::new(sim.clone()), 1);
        let file = create(&disk, Path::new("/one"));
        file.write_at(0, b"bytes").unwrap();
        assert!(!file.is_lost());

        sim.fail_syncs(true);
        drop(evict(&disk, &file));
        sim.fail_syncs(false);
        assert!(file.is_lost());
        file.sync_data().unwrap_err();
        file.write_at(0, b"again").unwrap();
        file.sync_data().unwrap_err();
        assert!(file.is_lost());
    }

    #[test]
    fn size_of_closed_file_needs_no_open() {
        let sim = SimDisk::default();
        let disk = PooledDisk::new(Arc::new(sim.clone()), 1);
        let file = create(&disk, Path::new("/one"));
        file.write_at(0, &[1; 5000]).unwrap();

        let other = evict(&disk, &file);
        other.write_at(0, &[2; 10]).unwrap();
        let syncs = sim.syncs();
        for _ in 0..3 {
            assert_eq!((file.stat().unwrap().len, file.stat().unwrap().allocated), (5000, 5000));
        }
        assert!(is_open(&other) && !is_open(&file));
        assert_eq!(sim.syncs(), syncs, "no other file is evicted");

        file.set_len(6000).unwrap();
        assert_eq!(file.stat().unwrap().len, 6000);
        drop(other);
        drop(evict(&disk, &file));
        assert_eq!(file.stat().unwrap().len, 6000);
    }
}
