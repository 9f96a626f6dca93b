//! Access to the plain folder: the ordinary directory that is adopted into a volume, or that
//! receives the volume's files when it leaves.
//!
//! Other programs may change the folder at any time, so no symbolic link below its top is followed.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{Directory, DiskSpace, rename_new};
use cairnfs_base::types::{Name, Suggestion};
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::io::Errno;

/// The free space that moving a folder needs in addition to its largest file, for metadata and for
/// the reserves of the volume's block store.
pub const RESERVE_BYTES: u64 = 96 << 20;
/// The directory at the top of the folder that holds files while they are checked. It is visible on
/// purpose, so that a user who finds the folder incomplete sees why.
pub const WORK_DIRECTORY: &str = "CAIRN-MOVE-IN-PROGRESS";
/// The file in the work directory that explains it to the user.
const NOTICE: &str = "README.txt";

/// Returns how many bytes may be copied on the filesystem of `path` before sources must be deleted.
///
/// A file is copied before its source is deleted, so for a while it takes its space twice. These
/// duplicates may fill half of the free space above [`RESERVE_BYTES`]. The other half is left to
/// other programs.
pub fn spare_bytes(path: &Path) -> io::Result<u64> {
    Ok(DiskSpace::at(path)?.available.saturating_sub(RESERVE_BYTES) / 2)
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

/// Returns the name for the `number`th conflicting version of `name`. Number 0 is `name` itself.
pub(super) fn conflict_name(name: &OsStr, number: u32) -> OsString {
    let suffix = if number == 0 { String::new() } else { format!(".cairn-conflict-{number}") };
    let kept_bytes = name.len().min(Name::MAX_LEN - suffix.len());
    OsString::from_vec([&name.as_bytes()[..kept_bytes], suffix.as_bytes()].concat())
}

/// Opens an entry read-only, without following a symbolic link. Its access time is preserved,
/// unless this user is not allowed to use `O_NOATIME` on it.
pub(super) fn open_for_reading(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match openat(CWD, path, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => Ok(openat(CWD, path, flags, Mode::empty())?.into()),
        opened => Ok(opened?.into()),
    }
}

/// Moves `from` into `directory` without replacing anything, and returns its new name. The names
/// that [`conflict_name`] makes of `name` are tried in order, starting at `number`.
pub(super) fn move_without_replacing(
    directory: &Directory,
    from: &Path,
    name: &OsStr,
    mut number: u32,
) -> io::Result<OsString> {
    loop {
        let candidate = conflict_name(name, number);
        match rename_new(from, &directory.entry(&candidate)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            result => return result.map(|()| candidate),
        }
    }
}

/// An open plain folder.
pub(super) struct Folder {
    pub path: PathBuf,
    /// The folder itself. Every entry is reached through this descriptor.
    top: Directory,
    /// The same directory as `top`, opened for reading, which `syncfs` requires.
    file: File,
}

impl Folder {
    pub fn open(path: &Path) -> io::Result<Self> {
        let top = Directory::open(path)?;
        Ok(Self { path: path.to_owned(), file: File::open(top.itself())?, top })
    }

    /// Opens the directory at a path relative to the top of the folder.
    pub fn directory(&self, relative: &Path) -> io::Result<Directory> {
        self.top.below(relative)
    }

    /// Opens the work directory, if there is one. Fails unless it belongs to this user.
    pub fn existing_work_directory(&self) -> io::Result<Option<Directory>> {
        if if_present(self.directory(Path::new(WORK_DIRECTORY)))?.is_none() {
            return Ok(None);
        }
        self.top.private(WORK_DIRECTORY.as_ref()).map(Some)
    }

    /// Returns whether the folder is on a FUSE filesystem.
    pub fn is_fuse(&self) -> io::Result<bool> {
        Ok(rustix::fs::fstatfs(&self.file)?.f_type == libc::FUSE_SUPER_MAGIC)
    }

    /// Makes every change of the folder durable.
    pub fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.file)?)
    }

    /// Opens the work directory, and creates it if it is missing. A new one gets a notice that
    /// tells the user to run `resume` after an interruption.
    pub fn open_or_create_work_directory(&self, resume: &Suggestion) -> io::Result<Directory> {
        if let Some(work) = self.existing_work_directory()? {
            return Ok(work);
        }

        let work = self.top.private(WORK_DIRECTORY.as_ref())?;
        writeln!(
            File::create_new(work.entry(NOTICE))?,
            "Cairn is moving the files of this folder. Those that are missing are in the volume, or \
             in this directory.\nDo not delete anything. If the move was interrupted, continue it with:\n\n  {}",
            resume.line()
        )?;
        Ok(work)
    }

    /// Removes the work directory and its notice. Fails if it still holds another file.
    pub fn remove_work_directory(&self) -> io::Result<()> {
        let Some(work) = self.existing_work_directory()? else { return Ok(()) };
        if_present(fs::remove_file(work.entry(NOTICE)))?;
        fs::remove_dir(self.top.entry(WORK_DIRECTORY))
    }
}
