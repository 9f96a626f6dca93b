//! The plain directory into which a tree is copied.
//!
//! Another user may own it and change it meanwhile, and an archive may hold any link. So every name
//! is reached through open directories, and no symbolic link below the top is followed.
//!
//! The *top* is the destination directory itself, and paths are relative to it. A *name* is a
//! directory entry of any kind.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use cairnfs_base::runtime::{Directory, SavedAccess, if_exists, open_entry, rename_new};
use cairnfs_base::types::{FileKind, printable};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::io::Errno;

use crate::backup::error::{BackupError, Message, Result};

/// The extended attribute that only the ignored entries of a Cairn mount have.
const IGNORED_ATTRIBUTE: &str = "user.cairn.ignored";

/// The most levels that are opened one by one to reach a directory near the last one.
const ANCHOR_LEVELS: usize = 32;

/// A path that reaches one name through its open parent directory. It is valid only while this
/// value exists.
pub(super) struct ResolvedPath {
    _directory: Rc<Directory>,
    path: PathBuf,
}

impl std::ops::Deref for ResolvedPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// Opens a name for reading, without following a link or waiting for the writer of a FIFO.
pub(super) fn open_for_reading(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// An open directory, and its path from the top.
struct CachedDirectory {
    path: PathBuf,
    directory: Rc<Directory>,
}

/// The outcome of [`Destination::narrow`].
pub(super) enum Narrowing {
    Done,
    /// The directory stays writable for more users than the saved one, but shows them nothing more.
    StillWritable(String),
    /// The directory would show its files to other users, so nothing may be put into it.
    StillExposed(String),
}

/// The top directory of a restore or extraction, through which all names below it are reached.
pub(super) struct Destination {
    pub path: PathBuf,
    /// The open top directory, or `None` while it does not exist.
    top: Option<Directory>,
    /// The directory that was used last, which is usually the next one too.
    last_used: RefCell<Option<CachedDirectory>>,
    /// Its ancestors at every [`ANCHOR_LEVELS`] levels, from which a deep path is opened.
    anchors: RefCell<Vec<CachedDirectory>>,
}

impl Destination {
    /// Opens the top directory. A missing one is not an error, and [`Self::create`] makes it later.
    pub fn open(path: &Path) -> Result<Self> {
        let top = match Directory::open(path) {
            Ok(top) => Some(top),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) if error.kind() == ErrorKind::NotADirectory => {
                return Err(BackupError::Usage(Message::with_hint(
                    format!("{} is not a directory", printable(&path.to_string_lossy())),
                    "--to names the directory that gets the files",
                )));
            }
            Err(error) => return Err(BackupError::at(path)(error)),
        };
        Ok(Self {
            path: path.to_owned(),
            top,
            last_used: RefCell::default(),
            anchors: RefCell::default(),
        })
    }

    /// Takes a top directory that is open already. `path` is for messages.
    pub fn of_open(top: Directory, path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            top: Some(top),
            last_used: RefCell::default(),
            anchors: RefCell::default(),
        }
    }

    pub fn exists(&self) -> bool {
        self.top.is_some()
    }

    /// Creates the top if it is missing.
    pub fn create(&mut self, mode: u32) -> Result<()> {
        if self.top.is_none() {
            self.top =
                Some(Directory::create_all(&self.path, mode).map_err(BackupError::at(&self.path))?);
        }
        Ok(())
    }

    /// Opens the directory at a relative path, which is empty for the top.
    pub fn directory(&self, path: &[u8]) -> io::Result<Rc<Directory>> {
        let path = Path::new(OsStr::from_bytes(path));
        let mut last_used = self.last_used.borrow_mut();
        if let Some(cached) = last_used.as_ref()
            && cached.path == path
        {
            return Ok(Rc::clone(&cached.directory));
        }

        let directory = Rc::new(self.open_from_anchor(path)?);
        *last_used =
            Some(CachedDirectory { path: path.to_owned(), directory: Rc::clone(&directory) });
        Ok(directory)
    }

    fn open_from_anchor(&self, path: &Path) -> io::Result<Directory> {
        let top = self.top.as_ref().ok_or(Errno::NOENT)?;
        let mut anchors = self.anchors.borrow_mut();
        while anchors.pop_if(|anchor| !path.starts_with(&anchor.path)).is_some() {}

        let names: Vec<&OsStr> = path.iter().collect();
        loop {
            let start = anchors.last().map_or(top, |anchor| &anchor.directory);
            let depth = anchors.len() * ANCHOR_LEVELS;
            let end = names.len().min(depth + ANCHOR_LEVELS);
            let directory = start.below(&names[depth..end].iter().collect::<PathBuf>())?;
            if end == names.len() {
                return Ok(directory);
            }

            let path = names[..end].iter().collect();
            anchors.push(CachedDirectory { path, directory: Rc::new(directory) });
        }
    }

    /// Fails if the top, whose permissions stay as they are, is more open than the saved directory.
    pub fn refuse_if_more_open(&self, saved: SavedAccess<'_>) -> Result<()> {
        let is_exposed = self.directory(b"").and_then(|top| saved.is_exposed_by(&*top));
        if !is_exposed.map_err(BackupError::at(&self.path))? {
            return Ok(());
        }

        let shown = |path: &Path| printable(&path.to_string_lossy());
        let mut subfolder = self.path.join("restored");
        for number in 2.. {
            if subfolder.symlink_metadata().is_err() {
                break;
            }
            subfolder.set_file_name(format!("restored-{number}"));
        }

        Err(BackupError::Blocked(Message::with_hint(
            format!(
                "{} is open to users whom the saved directory (mode {:o}) kept out; nothing was \
                 restored",
                shown(&self.path),
                saved.mode & 0o777
            ),
            format!("restore into a new subfolder, such as {}", shown(&subfolder)),
        )))
    }

    /// Narrows the existing directory at a relative path to the permissions of the saved one.
    pub fn narrow(&self, path: &[u8], saved: SavedAccess<'_>) -> io::Result<Narrowing> {
        let directory = self.directory(path)?;
        let Err(error) = saved.narrow(&*directory) else { return Ok(Narrowing::Done) };

        let problem = format!("cannot narrow the mode to {:o}: {error}", saved.mode & 0o777);
        Ok(if saved.is_exposed_by(&*directory)? {
            Narrowing::StillExposed(format!("{problem}; other users could read its files"))
        } else {
            Narrowing::StillWritable(problem)
        })
    }

    /// Opens the parent directory of a relative path, and returns a path to the name through it.
    pub fn resolve(&self, path: &[u8]) -> io::Result<ResolvedPath> {
        let path = Path::new(OsStr::from_bytes(path));
        let directory = self.directory(path.parent().unwrap_or(path).as_os_str().as_bytes())?;
        let path = directory.entry(path.file_name().unwrap_or_default());
        Ok(ResolvedPath { _directory: directory, path })
    }

    /// Returns whether a Cairn mount ignores `path`, but not the whole destination. A restore leaves
    /// such a path alone, because nothing could bring it back.
    pub fn is_ignored(&self, path: &[u8]) -> bool {
        self.resolve(path).is_ok_and(|path| is_marked_ignored(&path))
            && !self.directory(b"").is_ok_and(|top| is_marked_ignored(&top.itself().join(".")))
    }
}

/// Returns whether `path` is an ignored entry of a Cairn mount.
pub(super) fn is_marked_ignored(path: &Path) -> bool {
    rustix::fs::lgetxattr(path, IGNORED_ATTRIBUTE, &mut [0u8; 8]).is_ok()
}

/// Returns whether a file is this user's, and has no other name.
pub(super) fn is_own_file(metadata: &Metadata) -> bool {
    metadata.is_file()
        && metadata.nlink() == 1
        && metadata.uid() == rustix::process::geteuid().as_raw()
}

pub(super) fn kind_of(metadata: &Metadata) -> FileKind {
    match metadata.file_type() {
        kind if kind.is_dir() => FileKind::Directory,
        kind if kind.is_symlink() => FileKind::Symlink,
        kind if kind.is_fifo() => FileKind::Fifo,
        kind if kind.is_socket() => FileKind::Socket,
        kind if kind.is_char_device() => FileKind::CharDevice,
        kind if kind.is_block_device() => FileKind::BlockDevice,
        _ => FileKind::File,
    }
}

/// Returns whether an I/O error concerns only one name, so that the other names can still be
/// written.
pub(super) fn is_about_one_name(error: &io::Error) -> bool {
    let affects_all_names = matches!(
        error.kind(),
        ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotConnected
    );
    // Errors from reading the backup are wrapped with their path, which drops the OS error number.
    // An error that still has a number therefore comes from the destination.
    !affects_all_names && error.raw_os_error().is_some()
}

/// The error for a name at which another program has put something else meanwhile.
pub(super) fn replaced() -> io::Error {
    Errno::STALE.into()
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    if_exists(fs::remove_file(path)).map(drop)
}

/// Gives a finished temporary file its name. Without `replace`, an existing name is kept.
pub(super) fn publish(from: &Path, to: &Path, replace: bool) -> io::Result<()> {
    if replace { fs::rename(from, to) } else { rename_new(from, to) }
}

/// Creates and opens a private entry that has no content. `target` is that of a symbolic link, and
/// `rdev` the number of a device.
pub fn create_empty(path: &Path, kind: FileKind, target: &[u8], rdev: u32) -> io::Result<File> {
    let make_node = |kind| mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, rdev.into());
    match kind {
        FileKind::Symlink => symlink(OsStr::from_bytes(target), path)?,
        FileKind::Fifo => make_node(FileType::Fifo)?,
        FileKind::Socket => make_node(FileType::Socket)?,
        FileKind::CharDevice => make_node(FileType::CharacterDevice)?,
        FileKind::BlockDevice => make_node(FileType::BlockDevice)?,
        _ => return File::options().write(true).create_new(true).mode(0o600).open(path),
    }

    // Such an entry is opened by name afterwards, so check that nobody has replaced it in between.
    let created = File::from(open_entry(path)?);
    let metadata = created.metadata()?;
    let is_device = matches!(kind, FileKind::CharDevice | FileKind::BlockDevice);
    let is_created_entry = kind_of(&metadata) == kind
        && metadata.nlink() == 1
        && (!is_device || metadata.rdev() == u64::from(rdev));
    if is_created_entry { Ok(created) } else { Err(replaced()) }
}

/// Closes a file that was written, and returns an `O_PATH` descriptor through which its attributes
/// can be set. Some filesystems update the modification time on close, so that must come first.
pub(super) fn close_written(file: File) -> io::Result<File> {
    let path = cairnfs_base::runtime::descriptor_path(&file);
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}

/// Returns whether a relative path is `top`, or lies below it.
pub fn is_within(path: &[u8], top: &[u8]) -> bool {
    top.is_empty() || path.strip_prefix(top).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
}
