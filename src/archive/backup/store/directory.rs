//! A backup target in a directory, with one file per object.
//!
//! An object is written in the staging folder, synced, and then renamed into place, so it appears
//! atomically. Its directory is synced after each creation or deletion to make the change durable.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::printable;
use tempfile::NamedTempFile;

use super::OpenMode;
use super::object::{Object, Store, is_stray};
use crate::backup::error::{BackupError, Message, Result};

/// The folder of objects that are still being written.
const STAGING: &str = "tmp";

/// The prefix of the temporary files in [`STAGING`].
const STAGED_PREFIX: &str = "cairn-";

/// Entries that may exist in a directory that becomes a target.
const TOLERATED_ENTRIES: [&str; 5] = [STAGING, "config", "spare", "locks", "lost+found"];

/// A [`Store`] whose objects are the files below `root`.
pub(super) struct DirectoryStore {
    root: PathBuf,
}

/// The file of an object.
struct FileObject {
    file: File,
    len: u64,
}

impl Object for FileObject {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_size(&self) -> u64 {
        256 << 10
    }

    fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let mut data = vec![0; range.end.min(self.len).saturating_sub(range.start) as usize];
        // A bad sector is damage.
        let read = self.file.read_exact_at(&mut data, range.start);
        read.map_err(|error| BackupError::Damaged(error.to_string()))?;
        Ok(data.into())
    }
}

fn sync_directory(path: &Path) -> Result<()> {
    match File::open(path).and_then(|directory| directory.sync_all()) {
        // Some network filesystems cannot sync a directory.
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        result => result.map_err(BackupError::at(path)),
    }
}

fn sync_parent(path: &Path) -> Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    sync_directory(parent)
}

/// Creates one directory, but never its parents: they may be the mountpoint of an absent disk.
fn ensure_directory(path: &Path) -> Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(BackupError::at(path)(error)),
    }
}

impl DirectoryStore {
    /// Opens the directory `root`. `CreateIfMissing` creates it, but its parent must exist.
    pub fn open(root: &Path, mode: OpenMode) -> Result<Self> {
        let create = mode == OpenMode::CreateIfMissing;
        let required_dir = if create { root.parent().unwrap_or(root) } else { root };
        if !required_dir.try_exists().map_err(BackupError::at(required_dir))? {
            return Err(BackupError::NotFound(Message::with_hint(
                format!("{} does not exist", printable(&required_dir.to_string_lossy())),
                "check the path, and that its disk is mounted",
            )));
        }

        if create {
            ensure_directory(root)?;
        }
        Ok(Self { root: root.to_owned() })
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(BackupError::at(&path)(error)),
            Ok(()) => sync_parent(&path),
        }
    }
}

impl Store for DirectoryStore {
    fn stage(&self) -> Result<NamedTempFile> {
        let staging = self.root.join(STAGING);
        ensure_directory(&staging)?;
        let file = tempfile::Builder::new().prefix(STAGED_PREFIX).tempfile_in(&staging);
        file.map_err(BackupError::at(&staging))
    }

    fn commit(&self, name: &str, file: NamedTempFile) -> Result<()> {
        let path = self.root.join(name);
        let folder = path.parent().unwrap_or(&self.root);
        ensure_directory(folder)?;
        file.as_file().sync_all().map_err(BackupError::at(&path))?;
        file.persist(&path).map_err(|failure| BackupError::at(&path)(failure.error))?;
        sync_directory(folder)
    }

    fn get(&self, name: &str) -> Result<File> {
        let path = self.root.join(name);
        File::open(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => BackupError::Damaged("the file is missing".into()),
            _ => BackupError::at(&path)(error),
        })
    }

    fn open(&self, name: &str) -> Result<Box<dyn Object>> {
        let file = self.get(name)?;
        let len = file.metadata().map_err(BackupError::at(&self.root.join(name)))?.len();
        Ok(Box::new(FileObject { file, len }))
    }

    fn list(&self, folder: &str) -> Result<Vec<String>> {
        let path = self.root.join(folder);
        let Some(entries) = if_exists(fs::read_dir(&path)).map_err(BackupError::at(&path))? else {
            return Ok(Vec::new());
        };
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<io::Result<Vec<_>>>().map_err(BackupError::at(&path))?;
        names.retain(|name| !is_stray(name));
        names.sort_unstable();
        Ok(names)
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        names.iter().try_for_each(|name| self.remove(name))
    }

    /// Creates an empty file. That needs no data block, so a full disk can still be locked and
    /// pruned.
    fn put_marker(&self, name: &str) -> Result<()> {
        let path = self.root.join(name);
        let folder = path.parent().unwrap_or(&self.root);
        ensure_directory(folder)?;
        let created = File::options().append(true).create(true).mode(0o600).open(&path);
        created.map_err(BackupError::at(&path))?;
        sync_directory(folder)
    }

    fn claim(&self) -> Result<()> {
        let names = self.list("")?;
        let foreign_name = names.iter().find(|name| !TOLERATED_ENTRIES.contains(&name.as_str()));
        let Some(name) = foreign_name else { return Ok(()) };

        Err(BackupError::Usage(Message::with_hint(
            format!(
                "{} is neither empty nor a backup target: it holds `{}`",
                printable(&self.root.to_string_lossy()),
                printable(name)
            ),
            "name a new directory inside it",
        )))
    }

    fn reclaim(&self) -> Result<()> {
        for name in self.list(STAGING)? {
            if name.starts_with(STAGED_PREFIX) {
                self.remove(&format!("{STAGING}/{name}"))?;
            }
        }
        Ok(())
    }
}
