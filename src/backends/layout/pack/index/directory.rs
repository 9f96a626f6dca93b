//! The directory in which a pack index keeps its files.
//!
//! The index stores its entries in runs. The directory holds the runs, a manifest that lists them,
//! and a lock file. Only one open index (a *handle*) can own the directory, so a second handle for
//! the same backend works on a temporary copy.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::progress::ReportingReader;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use tempfile::{NamedTempFile, TempDir};
use uuid::Uuid;

use crate::layout::pack::unpacked;

const MANIFEST: &str = "packs.json";
const LOCK: &str = "lock";
/// The name prefix of a temporary copy, which is a subdirectory of its original.
const COPY_PREFIX: &str = "copy-";

/// Lists the runs and packs in the directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest<Pack> {
    pub format: u32,
    pub backend: Uuid,
    pub runs: Vec<String>,
    pub packs: Vec<Pack>,
}

/// A directory that one index owns.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    /// Deletes a temporary directory on drop.
    _temporary: Option<TempDir>,
    _lock: Option<File>,
}

impl Directory {
    /// Locks the directory `path`. If another handle holds the lock, as happens while a backend
    /// is reopened, returns a temporary copy of its manifest and runs. Without `path`, returns an
    /// empty temporary directory.
    pub fn open(path: Option<&Path>) -> io::Result<Self> {
        let Some(path) = path else {
            // No other handle can find it, so its filesystem need not have locks.
            let dir = tempfile::tempdir()?;
            return Ok(Self { path: dir.path().to_owned(), _temporary: Some(dir), _lock: None });
        };
        if let Some(lock) = lock(path)? {
            return Ok(Self { path: path.to_owned(), _temporary: None, _lock: Some(lock) });
        }

        let subdirectory = tempfile::Builder::new().prefix(COPY_PREFIX).tempdir_in(path);
        let copy = Self::temporary(subdirectory.or_else(|_| tempfile::tempdir())?)?;
        if let Err(error) = copy_saved(path, &copy.path) {
            tracing::debug!(dir = %path.display(), %error, "cannot copy the pack index");
        }
        Ok(copy)
    }

    fn temporary(dir: TempDir) -> io::Result<Self> {
        Ok(Self { path: dir.path().to_owned(), _lock: lock(dir.path())?, _temporary: Some(dir) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn read_manifest<Pack: DeserializeOwned>(&self) -> io::Result<Option<Manifest<Pack>>> {
        read_manifest(&self.path.join(MANIFEST))
    }

    pub fn write_manifest<Pack: Serialize>(&self, manifest: &Manifest<Pack>) -> io::Result<()> {
        let mut out = BufWriter::new(NamedTempFile::new_in(&self.path)?);
        serde_json::to_writer(&mut out, manifest)?;
        let temporary = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        temporary.persist(self.path.join(MANIFEST)).map(drop).map_err(|error| error.error)
    }

    /// Deletes the files that a crash has left behind, keeping the manifest and its `runs`.
    pub fn remove_leftovers(&self, runs: &[String]) -> io::Result<()> {
        remove_except(&self.path, |name| name == MANIFEST || runs.iter().any(|run| run == name))
    }

    pub fn clear(&self) -> io::Result<()> {
        remove_except(&self.path, |_| false)
    }
}

/// Replaces the indexes below `to` with the saved part of those below `from`, which may be in use.
///
/// # Errors
/// Fails if an index changes meanwhile. Its copy is then empty, and is rebuilt when it is opened.
pub fn copy_indexes(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let source = entry?.path();
        let target = to.join(source.file_name().unwrap_or_default());
        if source.join(MANIFEST).exists()
            && let Some(_lock) = lock(&target)?
        {
            copy_saved(&source, &target)?;
        }
    }

    Ok(())
}

/// Copies the manifest and the runs that it lists. Neither is ever changed in place, so a hard link
/// is as good as a copy.
fn copy_saved(from: &Path, to: &Path) -> io::Result<()> {
    let link = |name: &str, new_name: &str| {
        let source = from.join(name);
        let target = to.join(new_name);
        fs::hard_link(&source, &target).or_else(|_| fs::copy(&source, &target).map(drop))
    };
    remove_except(to, |_| false)?;

    // This file only caches the count of the blocks outside packs. If it cannot be copied, the next
    // garbage collection lists those blocks.
    fs::copy(from.join(unpacked::FILE_NAME), to.join(unpacked::FILE_NAME)).unwrap_or_default();
    // The manifest gets its real name last, so that it never lists a run that is missing.
    let incomplete = format!("{MANIFEST}.new");
    link(MANIFEST, &incomplete)?;
    let manifest = read_manifest::<IgnoredAny>(&to.join(&incomplete))?;
    for run in manifest.iter().flat_map(|manifest| &manifest.runs) {
        link(run, run)?;
    }
    fs::rename(to.join(incomplete), to.join(MANIFEST))
}

fn read_manifest<Pack: DeserializeOwned>(path: &Path) -> io::Result<Option<Manifest<Pack>>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        file => Ok(Some(serde_json::from_reader(BufReader::new(ReportingReader(file?)))?)),
    }
}

/// Locks the directory. Returns `None` if another handle has locked it.
fn lock(dir: &Path) -> io::Result<Option<File>> {
    fs::create_dir_all(dir)?;
    let lock = File::options().create(true).truncate(false).write(true).open(dir.join(LOCK))?;
    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(lock)),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Deletes the files of the index that are not kept, and the temporary copies that are not locked.
fn remove_except(dir: &Path, is_kept: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(COPY_PREFIX) {
            if let Err(error) = remove_unused_copy(&entry.path()) {
                tracing::debug!(copy = name, %error, "cannot remove a copy of the pack index");
            }
        } else if entry.path().is_file()
            && ![LOCK, unpacked::FILE_NAME].contains(&name.as_str())
            && !is_kept(&name)
        {
            fs::remove_file(entry.path())?;
        }
    }

    Ok(())
}

fn remove_unused_copy(copy: &Path) -> io::Result<()> {
    // A copy without a lock file is being created or deleted.
    let lock = File::open(copy.join(LOCK))?;
    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => fs::remove_dir_all(copy),
        Err(Errno::WOULDBLOCK) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_removed_only_once_no_handle_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let first = Directory::open(Some(dir.path())).unwrap();
        let second = Directory::open(Some(dir.path())).unwrap();
        let crashed = dir.path().join(format!("{COPY_PREFIX}crashed"));
        fs::create_dir(&crashed).unwrap();
        fs::write(crashed.join(LOCK), "").unwrap();
        first.remove_leftovers(&[]).unwrap();
        assert!(second.path().exists() && !crashed.exists());
        drop(second);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
