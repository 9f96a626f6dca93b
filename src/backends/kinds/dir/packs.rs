//! The pack store of a directory backend. Packs are stored as `packs/<name>`, where the name
//! may begin with a subfolder. The head is updated under a file lock.
//!
//! The head's tag identifies its current version, so that a writer can replace it by
//! compare-and-swap.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::runtime::{SpaceReserve, buffers, failpoint};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::backend::DirBackend;
use super::blocking::run;
use super::blocks::Blocks;
use super::errno::{classify_read_error, errno_of, explain};
use super::provisional::Provisional;
use super::root::{FileIdentity, entries, entries_after, make_dir, open_dir};
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::{HeadState, PackStore, Tag, folder_number, is_index, is_pack, is_spare};
use crate::layout::pack_layout::PackHealth;
use crate::operation::may_use_reserve;

const FOLDER: &str = "packs";
const HEAD: &str = "head";
/// The file that is locked while the head is replaced.
const LOCK: &str = "lock";
/// The file that keeps free space for the head on a full disk.
const RESERVE: &str = "reserve";
const RESERVE_BYTES: u64 = 4 << 20;
/// The free space that must remain after the reserve is allocated.
const RESERVE_MARGIN_BYTES: u64 = 32 << 20;
/// The number of subfolders, from the last one back, to which a writer may have been adding packs.
const RECENT_SUBFOLDERS: usize = 2;

fn is_subfolder(name: &str) -> bool {
    folder_number(name).is_some()
}

/// A [`PackStore`] on the `packs` directory of a backend.
pub struct Packs {
    folder: Arc<Folder>,
    threads: Arc<Semaphore>,
}

/// The open `packs` directory, with the blocking operations on it.
struct Folder {
    blocks: Arc<Blocks>,
    dir: OwnedFd,
    /// The identity of `dir`, which its path must keep.
    identity: FileIdentity,
    writable: bool,
    /// Packs whose directory sync failed. They may not be durable, so they are reported as absent.
    unsynced_packs: Mutex<BTreeSet<String>>,
    /// The subfolder that was last found to exist durably.
    durable_subfolder: Mutex<String>,
}

impl DirBackend {
    /// Opens the pack store, creating its directory if the backend is writable.
    pub(crate) fn packs(&self) -> Result<Packs> {
        let root_dir = &self.blocks.root_dir;
        let fail = |errno| root_dir.fail("open the folder `packs` of", errno);
        let writable = self.read_only.is_none();
        let root = open_dir(rustix::fs::CWD, &root_dir.path.to_string_lossy());
        let root = root.map_err(fail)?;
        root_dir.check()?;

        let dir = match open_dir(&root, FOLDER) {
            Err(Errno::NOENT) if writable => {
                make_dir(&root, FOLDER).map_err(fail)?;
                root_dir.sync.dir(&root).map_err(fail)?;
                open_dir(&root, FOLDER)
            }
            other => other,
        }
        .map_err(fail)?;

        if writable {
            // A crash may have left entries that are visible but not durable. Sync before trusting
            // them.
            root_dir.sync.dir(&dir).map_err(fail)?;
            let names = open_dir(&dir, ".").and_then(entries).map_err(fail)?;
            for name in names.iter().rev().filter(|name| is_subfolder(name)).take(RECENT_SUBFOLDERS)
            {
                let subfolder = open_dir(&dir, name).map_err(fail)?;
                root_dir.sync.dir(&subfolder).map_err(fail)?;
            }
        }

        let identity = FileIdentity::from(&rustix::fs::fstat(&dir).map_err(fail)?);
        let blocks = Arc::clone(&self.blocks);
        let folder = Folder {
            blocks,
            dir,
            identity,
            writable,
            unsynced_packs: Mutex::default(),
            durable_subfolder: Mutex::default(),
        };
        Ok(Packs { folder: Arc::new(folder), threads: Arc::clone(&self.threads) })
    }

    /// Returns whether the `packs` directory exists, even if it is empty.
    pub(crate) fn has_packs(&self) -> bool {
        self.blocks.root_dir.path.join(FOLDER).is_dir()
    }
}

impl Folder {
    fn fail(&self, action: &str, errno: Errno) -> BackendError {
        self.blocks.root_dir.fail(action, errno)
    }

    /// Runs [`super::root::Root::check`], and also checks that `packs` is still the directory that
    /// was opened.
    fn check(&self) -> Result<()> {
        let root_dir = &self.blocks.root_dir;
        root_dir.check()?;
        let path = root_dir.path.join(FOLDER);
        match rustix::fs::stat(&path) {
            Ok(stat) if FileIdentity::from(&stat) == self.identity => Ok(()),
            Ok(_) => {
                let text = "is not the directory that was opened: was it replaced?";
                let message = format!("{} {text}", path.display());
                Err(BackendError::new(ErrorKind::Unavailable, message))
            }
            Err(errno) => Err(explain(&path, "find", errno)),
        }
    }

    /// Like [`Self::write_durably`], but keeps space in reserve for the head.
    ///
    /// Deleting a packed block requires a write of the head, so that write must succeed on a full
    /// disk. A reserve file is therefore allocated after data has been written, and is released if
    /// the head does not fit.
    fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let reserve = self.reserve();
        // A spare is a copy of the first bytes of a pack.
        let is_data = is_pack(name) || is_index(name) || is_spare(name);
        match self.write_durably(name, bytes) {
            Ok(()) if is_data => {
                reserve.claim();
                Ok(())
            }
            Err(error) if error.kind == ErrorKind::Full && !is_data && reserve.release() => {
                self.write_durably(name, bytes)
            }
            result => result,
        }
    }

    fn reserve(&self) -> SpaceReserve {
        let path = self.blocks.root_dir.path.join(RESERVE);
        SpaceReserve { path, bytes: RESERVE_BYTES, margin_bytes: RESERVE_MARGIN_BYTES }
    }

    /// Like [`Self::write`] for a pack, which is provisional until it is durable.
    fn write_provisionally(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let root_dir = &self.blocks.root_dir;
        if !root_dir.is_local {
            return self.write(name, bytes);
        }

        self.check()?;
        let fail = |errno| root_dir.fail("write a pack in", errno);
        let subfolder = self.create_subfolder_of(name).map_err(fail)?;
        let file = root_dir.write_provisional(bytes)?;
        let file = file.show(self.dir.as_fd(), name).map_err(fail)?;
        failpoint::reach("backend.pack.provisional");

        if let Err(errno) = file.sync(|| root_dir.sync.dir(subfolder.as_ref().unwrap_or(&self.dir)))
        {
            self.unsynced_packs.lock().insert(name.to_owned());
            return Err(root_dir.fail("sync", errno));
        }
        self.reserve().claim();
        Ok(())
    }

    fn find_provisional<'f>(&'f self, name: &'f str) -> Result<Option<Provisional<'f>>> {
        Provisional::find(self.dir.as_fd(), name)
            .map_err(|errno| self.fail("sync a pack in", errno))
    }

    /// Implements [`PackStore::settle`].
    fn settle(&self, name: &str, health: PackHealth) -> Result<()> {
        let Some(file) = self.find_provisional(name)? else { return Ok(()) };
        if health == PackHealth::Damaged {
            return file.set_aside().map_err(|errno| self.fail("rename a pack in", errno));
        }

        let folder = name.split_once('/').map_or(".", |(folder, _)| folder);
        let sync_name = || self.blocks.root_dir.sync.dir(open_dir(&self.dir, folder)?);
        file.sync(sync_name).map_err(|errno| self.fail("sync", errno))
    }

    /// Writes the file `name` atomically and durably.
    fn write_durably(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.check()?;
        let root_dir = &self.blocks.root_dir;
        let fail = |errno| root_dir.fail("write a pack in", errno);
        let subfolder = self.create_subfolder_of(name).map_err(fail)?;
        let file = root_dir.write_uncached(bytes)?;
        failpoint::reach("backend.pack.written");
        root_dir.sync.files(&[file.as_fd()]).map_err(fail)?;
        failpoint::reach("backend.pack.synced");
        file.move_to(self.dir.as_fd(), name).map_err(fail)?;
        failpoint::reach("backend.pack.shown");

        match root_dir.sync.dir(subfolder.as_ref().unwrap_or(&self.dir)) {
            Ok(()) => {
                self.unsynced_packs.lock().remove(name);
                Ok(())
            }
            Err(errno) => {
                self.unsynced_packs.lock().insert(name.to_owned());
                Err(root_dir.fail("sync", errno))
            }
        }
    }

    /// Opens the subfolder of a pack that has one, after creating it durably if necessary.
    fn create_subfolder_of(&self, pack: &str) -> Result<Option<OwnedFd>, Errno> {
        let Some((name, _)) = pack.split_once('/') else { return Ok(None) };
        let mut durable = self.durable_subfolder.lock();
        if make_dir(&self.dir, name)? || *durable != name {
            durable.clear();
            self.blocks.root_dir.sync.dir(&self.dir)?;
            name.clone_into(&mut durable);
        }
        open_dir(&self.dir, name).map(Some)
    }

    fn open(&self, name: &str) -> Result<Option<File>> {
        // Use `O_NONBLOCK` in case the path is a FIFO.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        match rustix::fs::openat(&self.dir, name, flags, Mode::empty()) {
            Ok(file) => Ok(Some(File::from(file))),
            // Report the pack as missing only if the backend itself is still available.
            Err(Errno::NOENT) => self.check().map(|()| None),
            Err(errno) => Err(self.fail("read a pack in", errno)),
        }
    }

    /// Reads the part of `range` that lies within the file. Returns `None` if the file is missing.
    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let Some(file) = self.open(name)? else { return Ok(None) };
        let probe = || {
            self.check()?;
            self.blocks.root_dir.probe_disk(self.writable)
        };
        let fail = |error: std::io::Error| {
            classify_read_error(self.fail("read a pack in", errno_of(&error)), probe)
        };

        let len = file.metadata().map_err(fail)?.len();
        let range = range.unwrap_or(0..len);
        let start = range.start.min(len);
        let end = range.end.min(len);
        let size = end.saturating_sub(start) as usize;
        buffers::filled(size, |buf| file.read_exact_at(buf, start)).map(Some).map_err(fail)
    }

    /// Returns the head. A head in a bad sector is returned as empty, so that it can be replaced
    /// like any other damaged head.
    fn read_head(&self) -> Result<Option<Bytes>> {
        let whole_file = None;
        match self.read(HEAD, whole_file) {
            Err(error) if error.kind == ErrorKind::Corrupt => Ok(Some(Bytes::new())),
            head => head,
        }
    }

    /// Returns the size of a file, or `None` if it is missing or may not be durable.
    fn length(&self, name: &str) -> Result<Option<u64>> {
        if self.unsynced_packs.lock().contains(name) {
            return Ok(None);
        }

        match rustix::fs::statat(&self.dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile => {
                Ok(Some(stat.st_size.unsigned_abs()))
            }
            Ok(_) | Err(Errno::NOENT) => self.check().map(|()| None),
            Err(errno) => Err(self.fail("stat a pack in", errno)),
        }
    }

    /// Returns the name and size of up to `limit` packs whose names sort after `after`.
    fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        // A cursor in a subfolder continues with that subfolder, and then with the entries after it.
        let (after_top, after_subfolder) = match after.split_once('/') {
            Some((subfolder, _)) => (subfolder, Some(subfolder.to_owned())),
            None => (after, None),
        };

        let mut packs = Vec::new();
        for entry in after_subfolder.into_iter().chain(self.names_in(".", after_top)?) {
            let names = if is_subfolder(&entry) {
                let names = self.names_in(&entry, "")?.into_iter();
                names.map(|name| format!("{entry}/{name}")).collect()
            } else {
                vec![entry]
            };
            for name in names.into_iter().filter(|name| is_pack(name) && name.as_str() > after) {
                if packs.len() < limit
                    && let Some(len) = self.length(&name)?
                {
                    packs.push((name, len));
                }
            }
            if packs.len() == limit {
                break;
            }
        }

        self.check()?;
        Ok(packs)
    }

    /// Returns the sorted names after `after` in a subfolder, or in `.`. A missing one has none.
    fn names_in(&self, folder: &str, after: &str) -> Result<Vec<String>> {
        // Open a new file description so that the directory is read from the start.
        match open_dir(&self.dir, folder).and_then(|dir| entries_after(dir, after)) {
            Err(Errno::NOENT) => Ok(Vec::new()),
            names => names.map_err(|errno| self.fail("list", errno)),
        }
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        self.check()?;
        for name in names {
            match rustix::fs::unlinkat(&self.dir, name, AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(errno) => return Err(self.fail("remove a pack from", errno)),
            }
        }

        let folders =
            names.iter().map(|name| name.split_once('/').map_or(".", |(folder, _)| folder));
        for folder in folders.collect::<BTreeSet<_>>() {
            match open_dir(&self.dir, folder).and_then(|dir| self.blocks.root_dir.sync.dir(&dir)) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(errno) => return Err(self.fail("sync", errno)),
            }
        }
        Ok(())
    }

    /// Replaces the head if its tag is `expected`. Returns `false` if another writer changed it.
    fn swap_head(&self, expected: Option<&Tag>, head: &[u8]) -> Result<bool> {
        let fail = |errno| self.fail("lock the head of", errno);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC;
        let lock = rustix::fs::openat(&self.dir, LOCK, flags, Mode::RUSR | Mode::WUSR);
        let lock = lock.map_err(fail)?;
        match rustix::fs::flock(&lock, FlockOperation::LockExclusive) {
            // If the filesystem has no locks, the swap is not atomic. Concurrent writers are then
            // kept apart only by the fencing that the backend's names provide.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOLCK | Errno::INVAL) => {}
            Err(errno) => return Err(fail(errno)),
        }

        let current_tag = self.read_head()?.map(|bytes| Tag::of(&bytes));
        if current_tag.as_ref() != expected {
            return Ok(false);
        }
        self.write(HEAD, head).map(|()| true)
    }
}

impl Packs {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Folder) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        run(&self.threads, &self.folder, work).await
    }
}

#[async_trait]
impl PackStore for Packs {
    fn location(&self) -> String {
        self.folder.blocks.root_dir.path.join(FOLDER).display().to_string()
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let name = name.to_owned();
        self.run(move |folder| folder.write(&name, &bytes)).await
    }

    async fn put_provisionally(&self, name: &str, bytes: Bytes) -> Result<()> {
        let name = name.to_owned();
        self.run(move |folder| folder.write_provisionally(&name, &bytes)).await
    }

    async fn is_provisional(&self, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.run(move |folder| Ok(folder.find_provisional(&name)?.is_some())).await
    }

    async fn settle(&self, name: &str, health: PackHealth) -> Result<()> {
        let name = name.to_owned();
        self.run(move |folder| folder.settle(&name, health)).await
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let name = name.to_owned();
        self.run(move |folder| folder.read(&name, range)).await
    }

    async fn length(&self, name: &str) -> Result<Option<u64>> {
        let name = name.to_owned();
        self.run(move |folder| folder.length(&name)).await
    }

    /// Uses large pages, because every page reads and sorts the top directory.
    fn page(&self) -> usize {
        1 << 16
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        let after = after.to_owned();
        self.run(move |folder| folder.list(&after, limit)).await
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let names = names.to_vec();
        self.run(move |folder| folder.delete(&names)).await
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState> {
        Ok(HeadState::of(self.run(Folder::read_head).await?, known))
    }

    async fn swap(&self, expected: Option<&Tag>, head: Bytes) -> Result<bool> {
        let expected = expected.cloned();
        self.run(move |folder| folder.swap_head(expected.as_ref(), &head)).await
    }

    async fn repair_marker(&self, min_format: u32) -> Result<bool> {
        self.run(move |folder| folder.blocks.root_dir.repair_marker(min_format)).await
    }

    fn hold(&self, bytes: u64) {
        self.folder.blocks.pack_bytes.store(bytes, Ordering::Relaxed);
    }

    async fn refuse_beyond_capacity(&self, additional_bytes: u64) -> Result<()> {
        if self.folder.blocks.capacity.is_none() || may_use_reserve() {
            return Ok(());
        }
        self.run(move |folder| folder.blocks.refuse_beyond_capacity(additional_bytes)).await
    }
}
