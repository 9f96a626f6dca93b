//! Opens the file that `-o` names, as `tar -f` does, for the daemon to write to.
//!
//! A regular file gets its name when it is complete, so a failure leaves no part of it.
//! Anything else is written through: a pipe, a device, or standard output.
//!
//! Links at the end of the path are followed one at a time, so that another user cannot redirect
//! the data by planting a link or a pipe.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, IsTerminal};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{Directory, Mount, Worker, descriptor_path, if_exists, open_entry};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found, usage};
use rustix::fs::{AtFlags, CWD, linkat};
use tempfile::TempDir;

use super::compression::Compression;
use super::shown;
use crate::cli::args::path::expand_home;

/// The kernel's limit on the links in one path.
const MAX_LINKS: u32 = 40;

/// Converts an I/O error about `path`. A missing file gets its own exit code.
pub(in crate::cli) fn failure(path: &Path, error: io::Error) -> Error {
    let is_missing = error.kind() == ErrorKind::NotFound;
    let code = if is_missing { ErrorCode::NotFound } else { ErrorCode::Failed };
    Error::new(code, format!("{}: {error}", path.display()))
}

pub(in crate::cli) fn open_parent(path: &Path) -> io::Result<Directory> {
    let path = std::path::absolute(path)?;
    Directory::open(path.parent().unwrap_or(&path))
}

/// Creates a directory for file names and keys, which no other user may read.
pub(in crate::cli) fn private_temporary_directory(prefix: &str) -> Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    let created = builder.prefix(prefix).permissions(Permissions::from_mode(0o700)).tempdir();
    created.map_err(|error| {
        failed(error).with_hint("set TMPDIR to a writable directory with free space")
    })
}

/// Returns whether a link or a pipe of this owner may decide where the user's data goes.
fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// The kind of file at an output path, which decides how it is written.
enum Destination {
    /// A file that is created or replaced atomically.
    Regular { directory: Directory, name: OsString },
    /// An open pipe, device or standard output.
    Stream(File),
}

/// The destination of a command's data: a regular file to replace, or a stream to write through.
pub(in crate::cli) struct OutputFile {
    path: PathBuf,
    destination: Destination,
    compression: Compression,
}

impl OutputFile {
    /// Resolves `path`, or `-` for standard output. Opening a pipe waits for its reader.
    pub fn open(path: &Path) -> Result<Self> {
        let path = expand_home(path.to_owned()).map_err(usage)?;
        let destination = if path == Path::new("-") {
            Destination::Stream(io::stdout().as_fd().try_clone_to_owned()?.into())
        } else {
            resolve(&path)?
        };
        if matches!(&destination, Destination::Stream(file) if file.is_terminal()) {
            return Err(usage("cannot write this to a terminal; use -o FILE or a pipe"));
        }
        Ok(Self { path, destination, compression: Compression::None })
    }

    /// Like [`Self::open`], but compresses the data if the name ends in `.zst` or `.gz`.
    pub fn open_archive(path: &Path) -> Result<Self> {
        Ok(Self { compression: Compression::of_name(path), ..Self::open(path)? })
    }

    pub fn is_compressed(&self) -> bool {
        self.compression != Compression::None
    }

    /// Returns whether standard output carries the data, so that nothing else may be printed there.
    pub fn is_stdout(&self) -> bool {
        let Destination::Stream(file) = &self.destination else { return false };
        let identity = |fd| rustix::fs::fstat(fd).ok().map(|stat| (stat.st_dev, stat.st_ino));
        identity(file.as_fd()) == identity(io::stdout().as_fd())
    }

    /// Passes `write` a descriptor. On success, the data and its name are durable.
    pub fn write<T>(self, write: impl FnOnce(i32) -> Result<T>) -> Result<T> {
        match self.destination {
            Destination::Regular { directory, name } => {
                replace_atomically(&self.path, &directory, name, self.compression, write)
            }
            Destination::Stream(file) => write_through(&self.path, file, self.compression, write),
        }
    }
}

/// The last component of a path.
struct Entry {
    name: OsString,
    /// `None` if nothing has that name.
    opened: Option<OpenEntry>,
}

/// A handle to a directory entry itself, even if it is a link.
struct OpenEntry {
    file: File,
    metadata: fs::Metadata,
}

impl Entry {
    /// Opens the last component of `path` in its `directory`. Fails if it cannot name a file.
    /// Errors name `given_path`, which is the path before any link was followed.
    fn open(given_path: &Path, path: &Path, directory: &Directory) -> Result<Self> {
        let fail = |error| failure(given_path, error);
        let directory_error =
            || failed(format!("{} is a directory; give -o a file name", shown(given_path)));
        let name = path.file_name().ok_or_else(directory_error)?.to_owned();

        let mut opened = None;
        if let Some(descriptor) = if_exists(open_entry(&directory.entry(&name))).map_err(fail)? {
            let file = File::from(descriptor);
            let metadata = file.metadata().map_err(fail)?;
            if metadata.is_dir() {
                return Err(directory_error());
            }
            opened = Some(OpenEntry { file, metadata });
        }

        if path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(failed(format!("{} is not a file name", shown(given_path))));
        }
        Ok(Self { name, opened })
    }
}

/// Opens a pipe or a device for writing, unless its `owner` is another user.
fn open_special_file(path: &Path, entry: &File, owner: u32) -> Result<Destination> {
    if !is_trusted(owner) {
        return Err(failed(format!(
            "{} is a pipe or device of user {owner}; if you mean it, use `-o -` and redirect that",
            shown(path)
        )));
    }

    let stream = File::options().write(true).open(descriptor_path(entry));
    stream.map(Destination::Stream).map_err(|error| failure(path, error))
}

/// Follows the links at the end of `path`. Another user's link leads only to a directory of theirs.
fn resolve(path: &Path) -> Result<Destination> {
    let fail = |error| failure(path, error);
    let mut current_path = path.to_owned();
    let mut untrusted_link_owners = Vec::new();
    // After a link, `current_path` leads through the descriptor of the link's directory, which must
    // therefore stay open until that path has been opened.
    let mut link_directory = None;

    for _ in 0..MAX_LINKS {
        let directory = open_parent(&current_path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                not_found(format!("cannot write {}: its directory does not exist", shown(path)))
            }
            _ => fail(error),
        })?;
        drop(link_directory.take());

        let Entry { name, opened } = Entry::open(path, &current_path, &directory)?;
        let owner = directory.itself().metadata().map_err(fail)?.uid();
        if let Some(other) = untrusted_link_owners.iter().find(|uid| **uid != owner) {
            return Err(failed(format!(
                "{} is a link of user {other} to a directory that is not that user's; if you mean \
                 that file, name it directly",
                shown(path)
            )));
        }

        // A new name or a regular file ends the search.
        let link_or_special = opened.filter(|opened| !opened.metadata.is_file());
        let Some(OpenEntry { file: entry, metadata }) = link_or_special else {
            return Ok(Destination::Regular { directory, name });
        };
        if !metadata.is_symlink() {
            return open_special_file(path, &entry, metadata.uid());
        }

        // A link in /proc, to which /dev/stdout leads, stands for an open file. Its text need not
        // be a path, so the kernel has to follow it.
        let filesystem = rustix::fs::fstatfs(&directory).map_err(|error| fail(error.into()))?;
        if filesystem.f_type == rustix::fs::PROC_SUPER_MAGIC {
            return File::options()
                .append(true)
                .open(directory.entry(&name))
                .map(Destination::Stream)
                .map_err(fail);
        }

        let link_target =
            rustix::fs::readlinkat(&entry, "", Vec::new()).map_err(|e| fail(e.into()))?;
        current_path = directory.entry(std::ffi::OsStr::from_bytes(link_target.as_bytes()));
        if !is_trusted(metadata.uid()) {
            untrusted_link_owners.push(metadata.uid());
        }
        link_directory = Some(directory);
    }

    Err(fail(rustix::io::Errno::LOOP.into()))
}

/// Writes a regular file under a temporary name or none, and renames it when it is complete.
fn replace_atomically<T>(
    path: &Path,
    directory: &Directory,
    name: OsString,
    compression: Compression,
    write: impl FnOnce(i32) -> Result<T>,
) -> Result<T> {
    let target = directory.entry(name);
    let temporary = target.with_added_extension("partial");
    let cannot_write = |error| failure(&path.with_added_extension("partial"), error);

    // The data may be private. A leftover file would keep its old mode.
    if_exists(fs::remove_file(&temporary)).map_err(cannot_write)?;
    let mut options = File::options();
    options.write(true).mode(0o600);
    // Prefer a file without a name (`O_TMPFILE`). It cannot end up in the tree that is being
    // exported, and disappears if this process is killed.
    let unnamed_file = options.clone().custom_flags(libc::O_TMPFILE).open(directory.itself()).ok();
    let is_unnamed = unnamed_file.is_some();
    let out = match unnamed_file {
        Some(file) => file,
        None => options.create_new(true).open(&temporary).map_err(cannot_write)?,
    };

    // A daemon must not hold a file in its own mount (`runtime::own_mount`).
    let mount = Mount::of_device(out.metadata().map_err(cannot_write)?.dev());
    let is_in_mount = mount.is_some_and(|mount| mount.is_cairn());
    let written = if is_in_mount || compression != Compression::None {
        let copy = out.try_clone().map_err(cannot_write);
        copy.and_then(|copy| write_through(path, copy, compression, write))
    } else {
        write(out.as_raw_fd())
    };

    let written = written.and_then(|summary| {
        if is_unnamed {
            let linked =
                linkat(CWD, descriptor_path(&out), CWD, &temporary, AtFlags::SYMLINK_FOLLOW);
            linked.map_err(|error| cannot_write(error.into()))?;
        }
        out.sync_all()
            .and_then(|()| fs::rename(&temporary, target))
            .map_err(|e| failure(path, e))?;
        Ok(summary)
    });
    if written.is_err() {
        if_exists(fs::remove_file(&temporary)).map_err(cannot_write)?;
        return written;
    }

    // Make the rename durable. Syncing a directory needs read access to it; without that, the whole
    // filesystem is synced.
    let synced = match File::open(directory.itself()) {
        Ok(opened) => sync_if_possible(&opened),
        Err(_) => rustix::fs::syncfs(&out).map_err(Into::into),
    };
    synced.map_err(|error| failure(path, error))?;
    written
}

/// Syncs `file`, unless it does not support that, like pipes, most devices and the directories of
/// some filesystems.
fn sync_if_possible(file: &File) -> io::Result<()> {
    match file.sync_all() {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

/// Copies through a pipe. The daemon reopens the descriptor that it is given, which would lose the
/// offset of a redirected stream (`>> all.car`), and fail for a tape that is open.
fn write_through<T>(
    path: &Path,
    mut out: File,
    compression: Compression,
    write: impl FnOnce(i32) -> Result<T>,
) -> Result<T> {
    let (mut reader, writer) = io::pipe()?;
    let copy = Worker::new("cairn-output").spawn(move || {
        compression.copy(&mut reader, &mut out).and_then(|()| sync_if_possible(&out))
    });
    let copy = copy?;

    let written = write(writer.as_raw_fd());
    drop(writer);
    // A failed copy breaks the pipe and so fails the writer too. Its error is reported first.
    let copied = copy.join().map_err(|_| failed("the output thread panicked"))?;
    let name = if path == Path::new("-") { Path::new("standard output") } else { path };
    copied.map_err(|error| failure(name, error))?;
    written
}
