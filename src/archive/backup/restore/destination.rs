//! The directory that a backup is restored into.
//!
//! Another user may own it, and change it during the restore. So every name is reached through open
//! directories, and no symbolic link below the top is followed.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::io::Errno;

use crate::archive::backup::error::{BackupError, Result};
use crate::runtime::Directory;
use crate::types::printable;

/// The path of one name. It is valid while this value exists.
pub(super) struct Place {
    _directory: Rc<Directory>,
    path: PathBuf,
}

impl std::ops::Deref for Place {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// Opens a name for reading, without following a link or waiting for the writer of a FIFO.
pub(super) fn open_for_reading(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

pub(super) struct Destination {
    pub path: PathBuf,
    /// `None` while it does not exist.
    top: Option<Directory>,
    /// The directory that was used last, which is usually the next one too.
    last: RefCell<Option<(PathBuf, Rc<Directory>)>>,
}

impl Destination {
    pub fn open(path: &Path) -> Result<Self> {
        let top = match Directory::open(path) {
            Ok(top) => Some(top),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                return Err(BackupError::Usage(format!(
                    "{} is not a directory\nhint: --to names the directory to restore into",
                    printable(&path.to_string_lossy())
                )));
            }
            Err(error) => return Err(BackupError::at(path)(error)),
        };
        Ok(Self { path: path.to_owned(), top, last: RefCell::default() })
    }

    pub fn exists(&self) -> bool {
        self.top.is_some()
    }

    /// Creates the top if it is missing. It is private until it gets its saved mode.
    pub fn create(&mut self) -> Result<()> {
        if self.top.is_none() {
            self.top = Some(
                Directory::create_all(&self.path, 0o700).map_err(BackupError::at(&self.path))?,
            );
        }
        Ok(())
    }

    /// Opens the directory at a relative path, which is empty for the top.
    pub fn directory(&self, path: &[u8]) -> io::Result<Rc<Directory>> {
        let path = Path::new(OsStr::from_bytes(path));
        let mut last = self.last.borrow_mut();
        if let Some((_, directory)) = last.as_ref().filter(|(known, _)| known == path) {
            return Ok(Rc::clone(directory));
        }

        let directory = Rc::new(self.top.as_ref().ok_or(Errno::NOENT)?.below(path)?);
        *last = Some((path.to_owned(), Rc::clone(&directory)));
        Ok(directory)
    }

    pub fn place(&self, path: &[u8]) -> io::Result<Place> {
        let path = Path::new(OsStr::from_bytes(path));
        let directory = self.directory(path.parent().unwrap_or(path).as_os_str().as_bytes())?;
        let path = directory.entry(path.file_name().unwrap_or_default());
        Ok(Place { _directory: directory, path })
    }
}
