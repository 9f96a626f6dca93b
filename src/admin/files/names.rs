//! Renames and removes directory entries that the kernel may have cached.
//!
//! If the volume is mounted, changes are made through the mount (`runtime::own_mount`). The
//! kernel caches entries for an hour, and invalidating one from here could deadlock: invalidation
//! needs the directory's lock, which a process may hold while it waits for the daemon (see
//! `vfs::KernelCache`).

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use cairnfs_backends::node::Found;
use cairnfs_base::runtime::Directory;
use cairnfs_base::runtime::own_mount::MountedEntry;
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed};
use cairnfs_base::types::{FileKind, Ino, Name, printable_path};
use cairnfs_metadata::{Checks, InodeRecord, MetadataError, RenameMode};
use cairnfs_replication::ContentName;
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::mountpoint::present_path;
use cairnfs_volume::protocol::handler::Expected;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{AtFlags, RenameFlags};
use rustix::io::Errno;

use super::hidden_names::HiddenNames;

/// The advice that follows "already exists" when an upload is refused.
const HOW_TO_REPLACE: &str = "send its ETag as If-Match to replace it, or use `replace=true`";

/// Replaces [`HOW_TO_REPLACE`] with `advice` in the text of an API error.
pub fn with_replace_advice(detail: &str, advice: &str) -> String {
    detail.replace(HOW_TO_REPLACE, advice)
}

/// Changes directory entries for HTTP requests, through the mount if there is one.
pub struct NameEditor {
    mountpoint: Option<PathBuf>,
    /// Serializes changes, so that each one sees the result of the previous one.
    lock: Mutex<()>,
    pub(super) hidden_names: HiddenNames,
}

/// A directory entry and the names of its ancestors.
pub struct EntryPath {
    pub parents: Vec<Name>,
    /// Inode of the parent directory.
    pub parent: Ino,
    pub name: Name,
    /// The printable path, for messages.
    pub display_path: String,
}

/// The inode that an [`EntryPath`] refers to.
pub struct ExistingEntry {
    pub ino: Ino,
    pub record: InodeRecord,
}

fn os_error(error: VfsError) -> io::Error {
    io::Error::from_raw_os_error(error.errno().0)
}

/// Translates the error of a change of the entry at `path`.
fn change_error(error: &io::Error, path: &str) -> Error {
    let with_reason = |code, reason: &str| Error::new(code, format!("{path}: {reason}"));
    match Errno::from_io_error(error) {
        Some(Errno::NOTEMPTY) => {
            with_reason(ErrorCode::Busy, "directory not empty; remove its entries first")
        }
        Some(Errno::NOENT) => with_reason(ErrorCode::NotFound, "no such file"),
        Some(Errno::EXIST) => with_reason(ErrorCode::Busy, "already exists"),
        Some(Errno::ROFS) => {
            with_reason(ErrorCode::Busy, "it is in a snapshot, or the volume is mounted read-only")
        }
        _ => with_reason(ErrorCode::Failed, &error.to_string()),
    }
}

impl EntryPath {
    /// Fails with `Denied` if an immutable or append-only flag forbids changing the entry.
    pub(crate) fn check_flags(&self, volume: &Volume) -> Result<()> {
        let result = volume.namespace.tree.permit_entry_change(self.parent, &self.name);
        result.map_err(|error| vfs_failure(error.into(), &self.display_path))
    }

    /// Renames `name` in the directory `parent` to this entry, without going through the mount.
    fn rename_from(
        &self,
        volume: &Volume,
        parent: Ino,
        name: &Name,
        mode: RenameMode,
    ) -> Result<(), VfsError> {
        volume.vfs.rename((parent, name), (self.parent, &self.name), mode)
    }

    /// Checks the entry against `expected`, and returns it if it exists.
    ///
    /// # Errors
    /// `Busy` if it exists but must not; `Changed` for any other mismatch.
    pub fn check(&self, volume: &Volume, expected: &Expected) -> Result<Option<ExistingEntry>> {
        let what = &self.display_path;
        let existing = match volume.vfs.lookup(self.parent, &self.name) {
            Ok((ino, record)) => Some(ExistingEntry { ino, record }),
            Err(VfsError::Metadata(MetadataError::NotFound)) => None,
            Err(error) => return Err(vfs_failure(error, what)),
        };

        let changed =
            |reason: &str| Err(Error::new(ErrorCode::Changed, format!("{what} {reason}")));
        match (&existing, expected) {
            (None, Expected::Nothing | Expected::Whatever)
            | (Some(_), Expected::Something | Expected::Whatever) => Ok(existing),
            (None, _) => changed("does not exist"),
            (Some(_), Expected::Nothing) => {
                Err(busy(format!("{what} already exists; {HOW_TO_REPLACE}")))
            }
            (Some(ExistingEntry { ino, record }), Expected::Tagged(tags)) => {
                let tag = describe_inode(*ino, record).map(|found| found.tag());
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
        Self { mountpoint, lock: Mutex::default(), hidden_names: HiddenNames::default() }
    }

    /// Returns a guard that must be held from checking an entry until changing it.
    pub fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock()
    }

    /// Returns `name` in the directory of `entry`, or `None` if the volume is not mounted.
    fn mounted_entry(
        &self,
        volume: &Volume,
        entry: &EntryPath,
        name: &Name,
    ) -> Option<MountedEntry> {
        let mountpoint = self.mountpoint.as_ref()?;
        // Opening the mountpoint itself sends no request to the mount.
        let is_in_place = Directory::open(mountpoint).is_ok();
        // The mountpoint has another path if a directory above it was renamed.
        let mountpoint =
            if is_in_place { mountpoint.clone() } else { present_path(&volume.dir, mountpoint) };

        let mut directory = PathBuf::from(".");
        directory.extend(entry.parents.iter().map(|name| OsStr::from_bytes(name.as_bytes())));
        let name = OsStr::from_bytes(name.as_bytes()).to_owned();
        Some(MountedEntry { mountpoint, directory, directory_inode: entry.parent.0, name })
    }

    /// Renames `old_name`, in the parent directory of `from`, to `to`. Returns `None` if the volume
    /// is not mounted.
    fn rename_in_mount(
        &self,
        volume: &Volume,
        from: &EntryPath,
        old_name: &Name,
        to: &EntryPath,
        flags: RenameFlags,
    ) -> Option<io::Result<()>> {
        let source = self.mounted_entry(volume, from, old_name)?;
        let destination = self.mounted_entry(volume, to, &to.name)?;
        Some(source.rename(destination, flags))
    }

    /// Renames `from`, which is in the same directory, over `entry`.
    pub fn replace(&self, volume: &Volume, from: &Name, entry: &EntryPath) -> Result<()> {
        let result = match self.rename_in_mount(volume, entry, from, entry, RenameFlags::empty()) {
            Some(result) => result,
            None => {
                entry.rename_from(volume, entry.parent, from, RenameMode::Replace).map_err(os_error)
            }
        };
        result.map_err(|error| change_error(&error, &entry.display_path))
    }

    /// Renames `from`, which is in the same directory, to `entry`, which must not exist.
    pub fn publish(&self, volume: &Volume, from: &Name, entry: &EntryPath) -> Result<()> {
        entry.check_flags(volume)?;
        let flags_allow_rename =
            volume.namespace.tree.permit_entry_change(entry.parent, from).is_ok();
        if flags_allow_rename
            && let Some(Ok(())) =
                self.rename_in_mount(volume, entry, from, entry, RenameFlags::NOREPLACE)
        {
            return Ok(());
        }

        // Fall back to a direct rename. The mount refuses an immutable or append-only entry, and a
        // directory that is not writable or whose path is too long. The only loss is that programs
        // which watch the directory get no notification.
        let _making = volume.vfs.begin_making(entry.parent, &entry.name);
        let renamed = volume.vfs.rename_ignoring_flags(entry.parent, from, &entry.name);
        renamed.map_err(|e| vfs_failure(e, &entry.display_path))
    }

    /// Moves `from` to `to`, which must not exist.
    pub fn rename(&self, volume: &Volume, from: &EntryPath, to: &EntryPath) -> Result<()> {
        let result =
            match self.rename_in_mount(volume, from, &from.name, to, RenameFlags::NOREPLACE) {
                Some(result) => result,
                None => to
                    .rename_from(volume, from.parent, &from.name, RenameMode::NoReplace)
                    .map_err(os_error),
            };
        result.map_err(|error| {
            change_error(&error, &format!("{} to {}", from.display_path, to.display_path))
        })
    }

    /// Recursively removes a file or directory. Symbolic links are removed, not followed.
    pub fn remove_all(&self, volume: &Volume, entry: &EntryPath, kind: FileKind) -> Result<()> {
        if kind != FileKind::Directory {
            return self.remove(volume, entry, kind);
        }
        let Some(mounted) = self.mounted_entry(volume, entry, &entry.name) else {
            return volume.remove_tree(entry.parent, &entry.name, Checks::All);
        };
        mounted.remove_tree().map_err(|error| failed(format!("{}: {error}", entry.display_path)))
    }

    /// Removes a name that a search of the metadata has found, unless it has changed since.
    pub fn remove_found(&self, volume: &Volume, file: &ContentName) -> Result<()> {
        let path = volume.namespace.path_of(file.parent)?.unwrap_or_default();
        let parents = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        let entry = EntryPath {
            parents: parents.map(Name::new).collect::<Result<_, _>>().map_err(failed)?,
            parent: file.parent,
            name: file.name.clone(),
            display_path: printable_path(file.name.as_bytes()),
        };

        match entry.check(volume, &Expected::Whatever)? {
            Some(ExistingEntry { ino, record })
                if ino == file.ino && record.content == Some(file.root) =>
            {
                self.remove(volume, &entry, file.kind)
            }
            _ => Ok(()),
        }
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, volume: &Volume, entry: &EntryPath, kind: FileKind) -> Result<()> {
        let is_directory = kind == FileKind::Directory;
        let result = if let Some(mounted) = self.mounted_entry(volume, entry, &entry.name) {
            mounted.unlink(if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() })
        } else if is_directory {
            volume.vfs.remove_directory(entry.parent, &entry.name).map_err(os_error)
        } else {
            volume.vfs.unlink(entry.parent, &entry.name).map_err(os_error)
        };
        result.map_err(|error| change_error(&error, &entry.display_path))
    }
}

/// Describes a file or a directory for HTTP clients. Returns `None` for any other kind of inode.
pub fn describe_inode(ino: Ino, record: &InodeRecord) -> Option<Found> {
    let is_directory = match record.kind {
        FileKind::Directory => true,
        FileKind::File => false,
        _ => return None,
    };
    let modified = record.mtime.to_system();
    Some(Found { inode: ino.0, is_directory, size: record.size, modified })
}
