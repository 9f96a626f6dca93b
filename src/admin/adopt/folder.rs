//! Access to the plain folder. Other programs may change it at any time, so no symbolic link is
//! followed below its top.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::io::Errno;

use crate::runtime::{Room, rename_new};
use crate::types::{Name, Suggestion};

/// The free space that a move needs beside its largest file, for metadata and the store's reserves.
pub(crate) const RESERVE_BYTES: u64 = 96 << 20;
/// Holds files while they are checked. It is not hidden, because it explains an incomplete folder.
pub(crate) const WORK_DIRECTORY: &str = "CAIRN-MOVE-IN-PROGRESS";
const NOTICE: &str = "README.txt";
const DIRECTORY: OFlags =
    OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Returns how many bytes may exist twice on the filesystem of `path`. Other programs keep the
/// other half of its free space.
pub(crate) fn spare_bytes(path: &Path) -> io::Result<u64> {
    Ok(Room::at(path)?.available.saturating_sub(RESERVE_BYTES) / 2)
}

/// Replaces the emptied folder with a new directory. A process that is still inside the old one then
/// gets an error, instead of writing files that the mount hides.
pub(crate) fn renew(folder: &Path) -> io::Result<()> {
    let old = fs::metadata(folder)?;
    let parent = folder.parent().unwrap_or(folder);
    if fs::metadata(parent)?.dev() != old.dev() {
        return Err(io::Error::other("it is the top of a filesystem"));
    }
    let mut new = tempfile::Builder::new().prefix(".cairn-").tempdir_in(parent)?;
    let opened = open_for_reading(new.path())?;
    std::os::unix::fs::fchown(&opened, Some(old.uid()), Some(old.gid()))?;
    opened.set_permissions(old.permissions())?;
    fs::rename(new.path(), folder)?;
    new.disable_cleanup(true);
    Ok(())
}

/// Turns the errors of a path that was removed or replaced into `None`.
pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Returns `name` for 0, and otherwise the name for that further version of it.
pub(super) fn conflict_name(name: &OsStr, number: u32) -> OsString {
    let suffix = if number == 0 { String::new() } else { format!(".cairn-conflict-{number}") };
    let kept = name.len().min(Name::MAX_LEN - suffix.len());
    OsString::from_vec([&name.as_bytes()[..kept], suffix.as_bytes()].concat())
}

/// Opens an entry read-only, without changing its access time if this user may.
pub(super) fn open_for_reading(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match openat(CWD, path, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => Ok(openat(CWD, path, flags, Mode::empty())?.into()),
        opened => Ok(opened?.into()),
    }
}

/// An open directory. Its paths lead through `/proc`, and are valid while it exists.
pub(super) struct Directory(OwnedFd);

impl Directory {
    pub fn entry(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.0.as_raw_fd())).join(name)
    }

    pub fn itself(&self) -> PathBuf {
        self.entry("")
    }

    /// Moves `from` here, to the first free conflict name of `name` that has at least this number.
    pub fn receive(&self, from: &Path, name: &OsStr, mut number: u32) -> io::Result<OsString> {
        loop {
            let free = conflict_name(name, number);
            match rename_new(from, &self.entry(&free)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
                result => return result.map(|()| free),
            }
        }
    }
}

pub(super) struct Folder {
    pub path: PathBuf,
    top: File,
}

impl Folder {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), top: File::open(path)? })
    }

    pub fn directory(&self, relative: &Path) -> io::Result<Directory> {
        let mut directory = OwnedFd::from(self.top.try_clone()?);
        for name in relative {
            directory = openat(&directory, name, DIRECTORY, Mode::empty())?;
        }
        Ok(Directory(directory))
    }

    pub fn is_fuse(&self) -> io::Result<bool> {
        Ok(rustix::fs::fstatfs(&self.top)?.f_type == libc::FUSE_SUPER_MAGIC)
    }

    /// Makes every change of the folder durable.
    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.top)?)
    }

    /// Opens the work directory. A new one gets a notice that names the command to `resume` with.
    pub fn work_directory(&self, resume: &Suggestion) -> io::Result<Directory> {
        if let Some(work) = if_present(self.directory(Path::new(WORK_DIRECTORY)))? {
            return Ok(work);
        }
        let top = self.directory(Path::new(""))?;
        DirBuilder::new().mode(0o700).create(top.entry(WORK_DIRECTORY))?;
        let work = self.directory(Path::new(WORK_DIRECTORY))?;
        writeln!(
            File::create_new(work.entry(NOTICE))?,
            "Cairn is moving the files of this folder. Those that are missing here are in the \
             volume.\nDo not delete anything. If the move was interrupted, continue it with:\n\n  {}",
            resume.line()
        )?;
        Ok(work)
    }

    /// Fails if the work directory still holds a file.
    pub fn remove_work_directory(&self) -> io::Result<()> {
        let Some(work) = if_present(self.directory(Path::new(WORK_DIRECTORY)))? else {
            return Ok(());
        };
        if_present(fs::remove_file(work.entry(NOTICE)))?;
        let top = self.directory(Path::new(""))?;
        fs::remove_dir(top.entry(WORK_DIRECTORY))
    }
}
