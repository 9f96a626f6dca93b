//! The open root directory of a backend, with its marker and temporary files.
//!
//! A disk can be unmounted or replaced while the backend is open, which leaves another directory at
//! the same path. [`Root`] therefore holds descriptors of the directories that it opened, and
//! compares their identity with the path on request. The marker file tells a backend from an empty
//! mount point. New files are written in `tmp` and then renamed, so a crash leaves no partial file
//! under its final name, unless that is marked as provisional.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::runtime::{Writeback, write_direct};
use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, FlockOperation, Mode, OFlags, RenameFlags, Stat};
use rustix::io::Errno;
use uuid::Uuid;

use super::errno::{classify_read_error, errno_of, explain};
use super::provisional::{self, Provisional, is_provisional};
use super::sync::Syncer;
use crate::error::{BackendError, ErrorKind, Result};
use crate::marker::{
    MARKER, MARKER_MAX, Marker, MarkerCopy, MarkerRepair, SECOND_MARKER, either, is_lost, no_marker,
};

/// Entries allowed in a directory without a marker. They cover everything that an interrupted
/// initialization can leave behind.
const OWN_ENTRIES: [&str; 6] = ["blocks", "names", "tmp", "packs", "journal", "lost+found"];
/// On filesystems without locks, a temporary file of this age is assumed to be left over from a
/// crash.
const STALE_AGE: Duration = Duration::from_hours(24);

/// The open root directory of a backend. Operations are relative to its file descriptors, so
/// nothing is ever written to another directory that later takes over the path.
pub(super) struct Root {
    pub path: PathBuf,
    /// The backend's ID, from its marker.
    pub id: Uuid,
    /// The device number of the filesystem.
    pub device: u64,
    /// Whether the filesystem is on this host, so that its lookups are never stale.
    pub is_local: bool,
    pub is_writable: bool,
    /// The root directory itself.
    pub dir: OwnedFd,
    /// The subdirectory of the block files.
    pub blocks: OwnedFd,
    /// The subdirectory of the names, which are mutable pointers to CIDs.
    pub names: OwnedFd,
    pub sync: Syncer,
    /// Whether this process has synced the entry of the journal's folder.
    pub is_journal_folder_durable: Mutex<bool>,
    tmp: OwnedFd,
    identity_at_open: FileIdentity,
    /// The identity of `blocks` at open, or `None` for a read-only copy without that folder.
    blocks_identity: Option<FileIdentity>,
}

/// The device and inode number, which together identify a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FileIdentity {
    device: u64,
    inode: u64,
}

impl From<&Stat> for FileIdentity {
    fn from(stat: &Stat) -> Self {
        Self { device: stat.st_dev, inode: stat.st_ino }
    }
}

pub(super) fn open_dir(parent: impl AsFd, path: &str) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::openat(parent, path, flags, Mode::empty())
}

/// Opens one of the backend's own directories. A tool that copied the backend may have skipped it
/// because it was empty. It is then created or, if the backend is read-only, replaced by an empty
/// directory.
fn open_subdirectory(root: &OwnedFd, name: &str, writable: bool) -> Result<OwnedFd, Errno> {
    match open_dir(root, name) {
        Err(Errno::NOENT) if writable => {
            make_dir(root, name)?;
            Syncer::new(root).dir(root)?;
            open_dir(root, name)
        }
        Err(Errno::NOENT) => empty_directory(),
        other => other,
    }
}

/// Opens a directory that is empty and stays so, because it has been removed.
fn empty_directory() -> Result<OwnedFd, Errno> {
    let scratch = tempfile::tempdir().map_err(|error| errno_of(&error))?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(scratch.path(), flags, Mode::empty())
}

/// Creates a directory. Returns `false` if it already exists.
pub(super) fn make_dir(parent: impl AsFd, name: &str) -> Result<bool, Errno> {
    match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
        Ok(()) => Ok(true),
        Err(Errno::EXIST) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// Flushes the file's data as `close` would, but keeps the file open and locked. Some network
/// filesystems upload data, or report a failed upload, only on `close`.
pub(super) fn flush(file: &File) -> Result<(), Errno> {
    let copy = file.try_clone().map_err(|error| errno_of(&error))?;
    nix::unistd::close(copy).map_err(|errno| Errno::from_raw_os_error(errno as i32))
}

pub(super) fn evict_from_page_cache(file: impl AsFd) -> Result<(), Errno> {
    let to_end = None;
    rustix::fs::fadvise(file, 0, to_end, Advice::DontNeed)
}

/// Returns the sorted UTF-8 entry names of a directory, without `.` and `..`.
pub(super) fn entries(dir: impl AsFd) -> Result<Vec<String>, Errno> {
    entries_after(dir, "")
}

/// Like [`entries`], but returns only the names that sort after `after`.
pub(super) fn entries_after(dir: impl AsFd, after: &str) -> Result<Vec<String>, Errno> {
    let mut names = Vec::new();
    for entry in rustix::fs::Dir::read_from(dir)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Ok("." | "..") => {}
            // Filter before copying and sorting: in a large directory, few names are new.
            Ok(name) if name <= after => {}
            Ok(name) => names.push(name.to_owned()),
            Err(_) => tracing::debug!("ignoring a file whose name is not valid UTF-8"),
        }
    }

    names.sort_unstable();
    Ok(names)
}

impl Root {
    /// Opens the backend at `path`, initializing it first if needed when both `create` and
    /// `writable` are set.
    pub(super) fn open(path: &Path, create: bool, writable: bool) -> Result<Self> {
        let fail = |action: &'static str| move |errno| explain(path, action, errno);
        if create && writable {
            create_path(path)?;
        }

        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(path, flags, Mode::empty()).map_err(fail("open"))?;
        let marker = match read_marker(path, &root)? {
            Some(marker) => marker,
            None if create && writable => initialize(path, &root)?,
            None => {
                let hint = "mount its disk if it is not mounted";
                return Err(no_marker(&path.to_string_lossy(), hint));
            }
        };

        let open_folder = |name: &str| open_subdirectory(&root, name, writable);
        let blocks = open_folder("blocks").map_err(fail("open the folder `blocks` of"))?;
        let names = open_folder("names").map_err(fail("open the folder `names` of"))?;

        // A read-only backend never uses `tmp`, so any descriptor will do.
        let tmp = if writable { open_folder("tmp") } else { open_dir(&root, ".") };
        let tmp = tmp.map_err(fail("open the folder `tmp` of"))?;

        let stat = rustix::fs::fstat(&root).map_err(fail("stat"))?;
        let blocks_stat = rustix::fs::fstat(&blocks).map_err(fail("stat"))?;
        let has_blocks = writable || path.join("blocks").exists();
        let root_dir = Self {
            path: path.to_owned(),
            id: marker.id,
            device: stat.st_dev,
            is_local: super::sync::is_local(&root),
            is_writable: writable,
            is_journal_folder_durable: Mutex::default(),
            dir: root,
            sync: Syncer::new(&blocks),
            identity_at_open: FileIdentity::from(&stat),
            blocks_identity: has_blocks.then(|| FileIdentity::from(&blocks_stat)),
            blocks,
            names,
            tmp,
        };

        if writable {
            root_dir.remove_stale_temporaries();
        }
        Ok(root_dir)
    }

    /// Fails unless the path still refers to the directory that was opened. This prevents writing
    /// to an unmounted disk or a replaced directory, and reporting its blocks as missing. Costs two
    /// `stat` calls.
    pub(super) fn check(&self) -> Result<()> {
        match self.is_unchanged() {
            Ok(true) => Ok(()),
            Ok(false) => {
                let message = format!(
                    "{} is not the directory that was opened: is its disk still mounted?",
                    self.path.display()
                );
                Err(BackendError::new(ErrorKind::Unavailable, message))
            }
            Err(errno) => Err(explain(&self.path, "find", errno)),
        }
    }

    /// Returns whether the root and `blocks` are the directories that were opened.
    fn is_unchanged(&self) -> Result<bool, Errno> {
        if FileIdentity::from(&rustix::fs::stat(&self.path)?) != self.identity_at_open {
            return Ok(false);
        }

        let blocks = self.path.join("blocks");
        match self.blocks_identity {
            Some(expected) => Ok(FileIdentity::from(&rustix::fs::stat(&blocks)?) == expected),
            None => Ok(!blocks.exists()),
        }
    }

    /// Returns the error "cannot `action` this directory", with a hint that suits `errno`.
    pub(super) fn fail(&self, action: &str, errno: Errno) -> BackendError {
        explain(&self.path, action, errno)
    }

    /// Returns whether the `errno` of a read means a bad sector on an otherwise working disk.
    pub(super) fn is_bad_sector(&self, errno: Errno) -> bool {
        classify_read_error(self.fail("read in", errno), || self.probe_read()).kind
            == ErrorKind::Corrupt
    }

    /// Rewrites each copy of the marker that is missing or damaged. Returns whether any was.
    pub(super) fn repair_marker(&self, min_format: u32) -> Result<bool> {
        self.check()?;
        let read = |name| read_marker_copy(&self.path, &self.dir, name);
        let location = self.path.to_string_lossy();
        let repair =
            MarkerRepair::plan(self.id, min_format, &location, read(MARKER), read(SECOND_MARKER))?;

        let fail = |errno| self.fail("write the marker of", errno);
        for name in &repair.names {
            let file = self.write_temporary(&repair.text)?;
            self.sync.files(&[file.as_fd()]).map_err(fail)?;
            file.move_to(self.dir.as_fd(), name).map_err(fail)?;
            self.sync.dir(&self.dir).map_err(fail)?;
        }
        Ok(!repair.names.is_empty())
    }

    /// Writes `data` to a new file in `tmp`. The caller must sync it.
    pub(super) fn write_temporary(&self, data: &[u8]) -> Result<Temporary<'_>> {
        self.fill_temporary(Mode::empty(), |mut file| file.write_all(data))
    }

    /// Like [`Self::write_temporary`], for data that will not be read soon.
    pub(super) fn write_uncached(&self, data: &[u8]) -> Result<Temporary<'_>> {
        // On a network share, each direct write would wait for a round trip.
        if !self.is_local {
            return self.write_temporary(data);
        }
        self.fill_temporary(Mode::empty(), |file| write_direct(file, data))
    }

    /// Like [`Self::write_uncached`], for a file that is meant for [`Temporary::show`].
    pub(super) fn write_provisional(&self, data: &[u8]) -> Result<Temporary<'_>> {
        debug_assert!(self.is_local, "only a local filesystem has reliable locks and modes");
        self.fill_temporary(provisional::MARK, |file| write_direct(file, data))
    }

    /// Creates and locks a new file in `tmp` with this `mark`, and lets `fill` write its content.
    fn fill_temporary(
        &self,
        mark: Mode,
        fill: impl FnOnce(&File) -> std::io::Result<()>,
    ) -> Result<Temporary<'_>> {
        // The name must be unique across processes and across instances within one process.
        let name = Uuid::new_v4().simple().to_string();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(&self.tmp, &name, flags, Mode::RUSR | Mode::WUSR | mark)
            .map_err(|errno| self.fail("write in", errno))?;
        let file = File::from(fd);
        let temporary =
            Temporary { name: TemporaryName { root_dir: self, name, moved: false }, file };

        // The lock marks the file as in use for other processes that clean `tmp`. It is exclusive
        // because NFS refuses a shared lock on a write-only file, and on SMB a shared lock forbids
        // writing.
        if let Err(errno) =
            rustix::fs::flock(&temporary.file, FlockOperation::NonBlockingLockExclusive)
        {
            tracing::debug!(%errno, "cannot lock a temporary file");
        }
        fill(&temporary.file).map_err(|error| self.fail("write in", errno_of(&error)))?;
        Ok(temporary)
    }

    /// Removes files that a crash left in `tmp`. Files in use are locked and are kept.
    fn remove_stale_temporaries(&self) {
        let names = entries(&self.tmp).unwrap_or_else(|errno| {
            tracing::debug!(%errno, "cannot list tmp; skipping its cleanup");
            Vec::new()
        });
        for name in names {
            match self.remove_if_stale(&name) {
                Ok(()) => tracing::info!(name, "removed a temporary file left by a crash"),
                Err(errno) => tracing::debug!(name, %errno, "keeping a temporary file"),
            }
        }
    }

    /// Removes a temporary file unless it is locked. On a filesystem without locks, removes it only
    /// if it is older than [`STALE_AGE`]. An error means that the file was kept.
    fn remove_if_stale(&self, name: &str) -> Result<(), Errno> {
        let flags = OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let open = |access| rustix::fs::openat(&self.tmp, name, flags | access, Mode::empty());
        // NFS grants an exclusive lock only on a file that is open for writing.
        let file = File::from(open(OFlags::RDWR).or_else(|_| open(OFlags::RDONLY))?);
        if let Err(errno) = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            let age = file.metadata().ok().and_then(|meta| meta.modified().ok()?.elapsed().ok());
            let is_locked = errno == Errno::WOULDBLOCK;
            let may_be_recent = age.is_none_or(|age| age < STALE_AGE);
            if is_locked || may_be_recent {
                return Err(errno);
            }
        }
        rustix::fs::unlinkat(&self.tmp, name, AtFlags::empty())
    }

    /// Probes the physical disk with a small synced write. The page cache can keep serving reads
    /// and writes long after a disk has failed.
    ///
    /// If the backend cannot be written (the kernel remounts a failing disk read-only), reads a few
    /// bytes instead.
    pub(super) fn probe_disk(&self, writable: bool) -> Result<()> {
        if !writable {
            return self.probe_read();
        }

        let result = self.probe_write();
        if let Err(error) = &result
            && matches!(error.kind, ErrorKind::Full | ErrorKind::ReadOnly | ErrorKind::Denied)
        {
            self.probe_read()?;
        }
        result
    }

    /// Reads from the disk. One readable copy of the marker shows that the disk works.
    fn probe_read(&self) -> Result<()> {
        let Err(error) = self.read_marker_start(MARKER) else { return Ok(()) };
        self.read_marker_start(SECOND_MARKER).or(Err(error))
    }

    /// Reads the start of a marker, bypassing the page cache if possible.
    fn read_marker_start(&self, name: &str) -> Result<()> {
        let fail = |errno| self.fail("read the marker of", errno);
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let marker = rustix::fs::open(self.path.join(name), flags, Mode::empty()).map_err(fail)?;
        // Evict the marker from the page cache. If that fails, the read may be served from memory.
        if let Err(errno) = evict_from_page_cache(&marker) {
            tracing::debug!(%errno, "cannot evict the marker from the page cache");
        }
        rustix::io::read(&marker, &mut [0; 16]).map(drop).map_err(fail)
    }

    /// Writes and syncs a small probe file, then removes it.
    fn probe_write(&self) -> Result<()> {
        let name = format!("probe-{}", Uuid::new_v4().simple());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let fail = |errno| self.fail("write in", errno);
        let fd =
            rustix::fs::openat(&self.tmp, &name, flags, Mode::RUSR | Mode::WUSR).map_err(fail)?;
        let file = File::from(fd);
        let result = rustix::io::write(&file, b"probe")
            .and_then(|_| rustix::fs::fdatasync(&file))
            .and_then(|()| flush(&file));

        // Some network shares cannot remove an open file.
        drop(file);
        rustix::fs::unlinkat(&self.tmp, &name, AtFlags::empty()).map_err(fail)?;
        result.map_err(fail)
    }
}

/// A file in `tmp`. It is deleted on drop unless it was moved to its final name.
pub(super) struct Temporary<'a> {
    /// Declared before `name` so that it is closed first: some network shares cannot remove an open
    /// file.
    file: File,
    name: TemporaryName<'a>,
}

/// The directory entry of a [`Temporary`], which is unlinked on drop unless it was moved.
struct TemporaryName<'a> {
    root_dir: &'a Root,
    name: String,
    moved: bool,
}

impl Temporary<'_> {
    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Starts write-back of the file without waiting for it.
    pub(super) fn write_back(&self) {
        Writeback::all(&self.file);
    }

    /// Evicts the file from the page cache. Call this after syncing it.
    pub(super) fn uncache(&self) {
        if let Err(errno) = evict_from_page_cache(&self.file) {
            tracing::debug!(%errno, "cannot evict a block from the page cache");
        }
    }

    /// Renames a file from [`Root::write_provisional`] to `name` in `dir`. The caller must sync the
    /// result. The file is synced first if it lacks its mark, or replaces another file.
    pub(super) fn show<'d>(
        self,
        dir: BorrowedFd<'d>,
        name: &'d str,
    ) -> Result<Provisional<'d>, Errno> {
        let Self { file, name: mut source } = self;
        let tmp = &source.root_dir.tmp;
        let is_shown = is_provisional(&rustix::fs::fstat(&file)?)
            && rustix::fs::renameat_with(tmp, &source.name, dir, name, RenameFlags::NOREPLACE)
                .is_ok();
        if !is_shown {
            rustix::fs::fsync(&file)?;
            rustix::fs::renameat(tmp, &source.name, dir, name)?;
        }

        source.moved = true;
        Ok(Provisional::new(file, dir, name))
    }

    /// Renames the file to `name` in `dir`, replacing any existing file. The rename is not durable
    /// until `dir` is synced.
    pub(super) fn move_to(self, dir: BorrowedFd<'_>, name: &str) -> Result<(), Errno> {
        let Self { file, name: mut source } = self;
        flush(&file)?;
        let rename = || rustix::fs::renameat(&source.root_dir.tmp, &source.name, dir, name);
        match rename() {
            // Some network shares cannot rename an open file.
            Err(Errno::BUSY | Errno::TXTBSY | Errno::ACCESS) => {
                drop(file);
                rename()?;
            }
            result => result?,
        }

        source.moved = true;
        Ok(())
    }
}

impl Drop for TemporaryName<'_> {
    fn drop(&mut self) {
        if self.moved {
            return;
        }
        if let Err(errno) = rustix::fs::unlinkat(&self.root_dir.tmp, &self.name, AtFlags::empty()) {
            tracing::debug!(%errno, "cannot remove a temporary file until the next open");
        }
    }
}

/// Durably creates the directory and any missing parents.
fn create_path(path: &Path) -> Result<()> {
    if path.exists() {
        return Ok(());
    }

    let fail = |error: std::io::Error| explain(path, "make", errno_of(&error));
    let Some(parent) = path.parent() else { return Ok(()) };
    create_path(parent)?;

    // Owner-only, because the backend holds the data of every file regardless of its mode.
    if let Err(error) = std::fs::DirBuilder::new().mode(0o700).create(path)
        && error.kind() != std::io::ErrorKind::AlreadyExists
    {
        return Err(fail(error));
    }

    let parent = File::open(parent).map_err(fail)?;
    Syncer::new(&parent).dir(&parent).map_err(|errno| explain(path, "make", errno))
}

/// Returns the ID of the backend at `path`, or `None` if the directory or its marker is missing.
pub fn marker_at(path: &Path) -> Result<Option<Uuid>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(root) => Ok(read_marker(path, &root)?.map(|marker| marker.id)),
        // An automount point without its disk gives ENODEV.
        Err(Errno::NOENT | Errno::NODEV) => Ok(None),
        Err(errno) => Err(explain(path, "open", errno)),
    }
}

/// Reads the marker, or its second copy if the first is missing or damaged.
fn read_marker(path: &Path, root: &OwnedFd) -> MarkerCopy {
    let first = read_marker_copy(path, root, MARKER);
    if !is_lost(&first) {
        return first;
    }
    either(first, read_marker_copy(path, root, SECOND_MARKER)).map_err(|error| match error.kind {
        // If neither copy can be read, the whole disk may have failed.
        ErrorKind::Corrupt => BackendError { kind: ErrorKind::Other, ..error },
        _ => error,
    })
}

/// Reads one copy of the marker. A bad sector counts as `Corrupt` without a probe of the disk,
/// because [`read_marker`] goes on to try the other copy.
fn read_marker_copy(path: &Path, root: &OwnedFd, name: &str) -> MarkerCopy {
    let fail = |errno| classify_read_error(explain(path, "read the marker of", errno), || Ok(()));
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let fd = match rustix::fs::openat(root, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        other => other.map_err(fail)?,
    };

    let mut bytes = Vec::new();
    File::from(fd)
        .take(MARKER_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| fail(errno_of(&error)))?;
    Marker::decode(&bytes, &path.display().to_string()).map(Some)
}

/// Initializes a backend in an empty directory, or completes an interrupted initialization. The
/// marker is written last.
fn initialize(path: &Path, root: &OwnedFd) -> Result<Marker> {
    let fail = |errno| explain(path, "create a backend in", errno);
    let names = entries(root).map_err(fail)?;
    let unrelated_entry = names.iter().find(|name| !OWN_ENTRIES.contains(&name.as_str()));
    if let Some(name) = unrelated_entry {
        let message = format!(
            "{} is not a backend and not empty (it contains `{}`): choose an empty or new \
             directory",
            path.display(),
            name.escape_debug()
        );
        return Err(BackendError::new(ErrorKind::Invalid, message));
    }

    for folder in ["blocks", "names", "tmp"] {
        make_dir(root, folder).map_err(fail)?;
    }

    let tmp = open_dir(root, "tmp").map_err(fail)?;
    super::suitability::check(path, &tmp)?;

    let text = Marker::new().encode()?;
    let name = Uuid::new_v4().simple().to_string();
    write_new_file(&tmp, &name, &text).map_err(fail)?;

    match install_marker(&tmp, &name, root) {
        // Another process may have created the marker first, and may have cleaned `tmp`.
        Ok(()) | Err(Errno::EXIST | Errno::NOENT) => {}
        Err(errno) => return Err(fail(errno)),
    }

    if let Err(errno) = rustix::fs::unlinkat(&tmp, &name, AtFlags::empty()) {
        tracing::trace!(%errno, "cannot remove the temporary marker file");
    }
    Syncer::new(root).dir(root).map_err(fail)?;
    read_marker(path, root)?.ok_or_else(|| fail(Errno::NOENT))
}

/// Creates the file `name` with the content `data`, syncs it and closes it.
fn write_new_file(dir: &OwnedFd, name: &str, data: &[u8]) -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(data).and_then(|()| file.sync_all()).map_err(|error| errno_of(&error))?;
    flush(&file)
}

/// Moves the marker into place unless one exists, so that two processes creating the backend
/// concurrently agree on its ID.
///
/// Any error but `EEXIST` falls through to the next method, because filesystems report an
/// unsupported call with many different errnos, even `EIO`.
fn install_marker(tmp: &OwnedFd, name: &str, root: &OwnedFd) -> Result<(), Errno> {
    let linked = rustix::fs::linkat(tmp, name, root, MARKER, AtFlags::empty());
    if matches!(linked, Ok(()) | Err(Errno::EXIST)) {
        return linked;
    }

    let renamed = rustix::fs::renameat_with(tmp, name, root, MARKER, RenameFlags::NOREPLACE);
    if matches!(renamed, Ok(()) | Err(Errno::EXIST)) {
        return renamed;
    }

    // The last resort is not atomic. The loser of a race sees the marker's ID change and stops
    // trusting its replicas.
    match rustix::fs::statat(root, MARKER, AtFlags::empty()) {
        Ok(_) => Err(Errno::EXIST),
        Err(Errno::NOENT) => rustix::fs::renameat(tmp, name, root, MARKER),
        Err(errno) => Err(errno),
    }
}
