//! Renames and removes directory entries that the kernel may have cached.
//!
//! If the volume is mounted, changes are made through the mount with ordinary system calls. The
//! kernel caches entries for an hour, and invalidating one from here could deadlock: invalidation
//! needs the directory's lock, which a process may hold while it waits for the daemon (see
//! `vfs::KernelCache`).

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;

use crate::metadata::{InodeRecord, MetadataError, RenameMode, overriding_flags};
use crate::node::Found;
use crate::protocol::handler::Expected;
use crate::replication::ContentName;
use crate::runtime::{Directory, descriptor_path};
use crate::types::error::{Error, ErrorCode, Result, busy, failed};
use crate::types::{FileKind, Ino, Name, printable_path};
use crate::vfs::VfsError;
use crate::volume::Volume;
use crate::volume::lookup::vfs_failure;
use crate::volume::mountpoint::present_path;

/// The advice that follows "already exists" when an upload is refused.
pub(crate) const HOW_TO_REPLACE: &str =
    "send its ETag as If-Match to replace it, or use `replace=true`";

/// Changes directory entries for HTTP requests, through the mount if there is one.
pub(crate) struct NameEditor {
    mountpoint: Option<PathBuf>,
    /// Serializes changes, so that each one sees the result of the previous one.
    lock: Mutex<()>,
}

/// A directory entry and the names of its ancestors.
pub(crate) struct EntryPath {
    pub parents: Vec<Name>,
    /// Inode of the parent directory.
    pub parent: Ino,
    pub name: Name,
    /// The printable path, for messages.
    pub what: String,
}

fn errno(error: VfsError) -> Errno {
    Errno::from_raw_os_error(error.errno().0)
}

fn refused(errno: Errno, what: &str) -> Error {
    let (code, why) = match errno {
        Errno::NOTEMPTY => {
            (ErrorCode::Busy, "directory not empty; remove its entries first".into())
        }
        Errno::NOENT => (ErrorCode::NotFound, "no such file".into()),
        Errno::EXIST => (ErrorCode::Busy, "already exists".into()),
        Errno::ROFS => {
            (ErrorCode::Busy, "it is in a snapshot, or the volume is mounted read-only".into())
        }
        errno => (ErrorCode::Failed, errno.to_string()),
    };
    Error::new(code, format!("{what}: {why}"))
}

impl EntryPath {
    /// Fails with `Denied` if an immutable or append-only flag forbids changing the entry.
    pub fn check_flags(&self, volume: &Volume) -> Result<()> {
        let permitted = volume.namespace.tree.permit_entry_change(self.parent, &self.name);
        permitted.map_err(|error| vfs_failure(error.into(), &self.what))
    }

    /// Checks the entry against `expected`, and returns it if it exists.
    ///
    /// # Errors
    /// `Busy` if it exists but must not; `Changed` for any other mismatch.
    pub fn check(
        &self,
        volume: &Volume,
        expected: &Expected,
    ) -> Result<Option<(Ino, InodeRecord)>> {
        let what = &self.what;
        let existing = match volume.vfs.lookup(self.parent, &self.name) {
            Err(VfsError::Metadata(MetadataError::NotFound)) => None,
            existing => Some(existing.map_err(|e| vfs_failure(e, what))?),
        };
        let changed = |why: &str| Err(Error::new(ErrorCode::Changed, format!("{what} {why}")));
        match (&existing, expected) {
            (None, Expected::Nothing | Expected::Whatever)
            | (Some(_), Expected::Something | Expected::Whatever) => Ok(existing),
            (None, _) => changed("does not exist"),
            (Some(_), Expected::Nothing) => {
                Err(busy(format!("{what} already exists; {HOW_TO_REPLACE}")))
            }
            (Some((ino, row)), Expected::Tagged(tags)) => {
                let tag = found(*ino, row).map(|found| found.tag());
                if tag.as_ref().is_some_and(|tag| tags.contains(tag)) {
                    return Ok(existing);
                }
                changed("has changed")
            }
        }
    }
}

impl NameEditor {
    pub fn new(mountpoint: Option<PathBuf>) -> Self {
        Self { mountpoint, lock: Mutex::default() }
    }

    /// Returns a guard that must be held from checking an entry until changing it.
    pub fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock()
    }

    /// Opens the entry's parent directory in the mount, without following symbolic links or
    /// crossing mount points. Returns `None` if the volume is not mounted.
    fn directory(&self, volume: &Volume, entry: &EntryPath) -> Result<Option<OwnedFd>> {
        let Some(mountpoint) = &self.mountpoint else { return Ok(None) };
        let refused = |errno| refused(errno, &entry.what);
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = Directory::open(mountpoint)
            .or_else(|_| Directory::open(&present_path(&volume.dir, mountpoint)));
        let mut path = PathBuf::from(".");
        for name in &entry.parents {
            path.push(OsStr::from_bytes(name.as_bytes()));
        }
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let root = root.map_err(|error| failed(format!("{}: {error}", entry.what)))?;
        let directory = rustix::fs::openat2(root, path, flags, Mode::empty(), within);
        let directory = directory.map_err(refused)?;
        if rustix::fs::fstat(&directory).map_err(refused)?.st_ino == entry.parent.0 {
            return Ok(Some(directory));
        }
        Err(failed(format!("{}: something else is mounted over the volume", entry.what)))
    }

    /// Renames `from`, which is in the same directory, over `entry`.
    pub fn replace(&self, volume: &Volume, from: &Name, entry: &EntryPath) -> Result<()> {
        let renamed = if let Some(at) = self.directory(volume, entry)? {
            rustix::fs::renameat(&at, from.as_bytes(), &at, entry.name.as_bytes())
        } else {
            let from = (entry.parent, from);
            let to = (entry.parent, &entry.name);
            volume.vfs.rename(from, to, RenameMode::Replace).map_err(errno)
        };
        renamed.map_err(|errno| refused(errno, &entry.what))
    }

    /// Renames `from`, which is in the same directory, to `entry`, which must not exist.
    pub fn publish(&self, volume: &Volume, from: &Name, entry: &EntryPath) -> Result<()> {
        let old = from.as_bytes();
        let new = entry.name.as_bytes();
        entry.check_flags(volume)?;
        if volume.namespace.tree.permit_entry_change(entry.parent, from).is_ok()
            && let Ok(Some(at)) = self.directory(volume, entry)
            && rustix::fs::renameat_with(&at, old, &at, new, RenameFlags::NOREPLACE).is_ok()
        {
            return Ok(());
        }
        // The mount also refuses a protected name, and a directory that is not writable or whose
        // path is too long. Only the watchers lose by that.
        let _making = volume.vfs.begin_making(entry.parent, &entry.name);
        let from = (entry.parent, from);
        let to = (entry.parent, &entry.name);
        overriding_flags(|| volume.vfs.rename(from, to, RenameMode::NoReplace))
            .map_err(|e| vfs_failure(e, &entry.what))
    }

    /// Moves `from` to `to`, which must not exist.
    pub fn rename(&self, volume: &Volume, from: &EntryPath, to: &EntryPath) -> Result<()> {
        let renamed = if let Some((old, new)) =
            self.directory(volume, from)?.zip(self.directory(volume, to)?)
        {
            let (old_name, new_name) = (from.name.as_bytes(), to.name.as_bytes());
            rustix::fs::renameat_with(old, old_name, new, new_name, RenameFlags::NOREPLACE)
        } else {
            let (old, new) = ((from.parent, &from.name), (to.parent, &to.name));
            volume.vfs.rename(old, new, RenameMode::NoReplace).map_err(errno)
        };
        renamed.map_err(|errno| refused(errno, &format!("{} to {}", from.what, to.what)))
    }

    /// Recursively removes a file or directory. Symbolic links are removed, not followed.
    pub fn remove_all(&self, volume: &Volume, entry: &EntryPath, kind: FileKind) -> Result<()> {
        if kind != FileKind::Directory {
            return self.remove(volume, entry, kind);
        }
        let Some(above) = self.directory(volume, entry)? else {
            return volume.remove_tree(entry.parent, &entry.name);
        };
        let path = descriptor_path(&above);
        let removed = std::fs::remove_dir_all(path.join(OsStr::from_bytes(entry.name.as_bytes())));
        removed.map_err(|error| failed(format!("{}: {error}", entry.what)))
    }

    /// Removes a name that a search of the metadata has found, unless it has changed since.
    pub fn remove_found(&self, volume: &Volume, file: &ContentName) -> Result<()> {
        let path = volume.namespace.path_of(file.parent).map_err(failed)?.unwrap_or_default();
        let parents = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let entry = EntryPath {
            parents: parents.map(Name::new).collect::<Result<_, _>>().map_err(failed)?,
            parent: file.parent,
            name: file.name.clone(),
            what: printable_path(file.name.as_bytes()),
        };
        match entry.check(volume, &Expected::Whatever)? {
            Some((ino, row)) if ino == file.ino && row.content == Some(file.root) => {
                self.remove(volume, &entry, file.kind)
            }
            _ => Ok(()),
        }
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, volume: &Volume, entry: &EntryPath, kind: FileKind) -> Result<()> {
        let is_directory = kind == FileKind::Directory;
        let removed = if let Some(at) = self.directory(volume, entry)? {
            let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
            rustix::fs::unlinkat(at, entry.name.as_bytes(), flags)
        } else if is_directory {
            volume.vfs.remove_directory(entry.parent, &entry.name).map_err(errno)
        } else {
            volume.vfs.unlink(entry.parent, &entry.name).map_err(errno)
        };
        removed.map_err(|errno| refused(errno, &entry.what))
    }
}

pub(crate) fn found(ino: Ino, record: &InodeRecord) -> Option<Found> {
    let is_directory = match record.kind {
        FileKind::Directory => true,
        FileKind::File => false,
        _ => return None,
    };
    let modified = record.mtime.to_system();
    Some(Found { inode: ino.0, is_directory, size: record.size, modified })
}
