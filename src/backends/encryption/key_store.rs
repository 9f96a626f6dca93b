//! The folder `keys` of a volume, which holds its unlocked keyring.
//!
//! The volume folder holds every file in plaintext, so locking the keyring there would protect
//! nothing, and mounts could not start unattended.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;

use super::keyring::Keyring;
use crate::backends::error::{BackendError, ErrorKind};
use crate::runtime::replace_file;

pub(crate) const FOLDER: &str = "keys";
const KEYRING: &str = "keyring.json";

#[derive(Debug, Clone)]
pub(crate) struct KeyStore {
    dir: PathBuf,
}

impl KeyStore {
    pub fn of_volume(volume: &Path) -> Self {
        Self { dir: volume.join(FOLDER) }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn exists(&self) -> bool {
        self.path(KEYRING).exists()
    }

    fn fail(&self, error: impl std::fmt::Display) -> BackendError {
        BackendError::new(ErrorKind::Other, format!("{}: {error}", self.dir.display()))
    }

    /// Returns the content of a file, or `None` if it does not exist.
    pub(super) fn read(&self, name: &str) -> Result<Option<String>, BackendError> {
        match fs::read_to_string(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| self.fail(error)),
        }
    }

    /// Replaces a file under the folder's lock. `edit` receives its current content.
    pub(super) fn edit<T>(
        &self,
        name: &str,
        edit: impl FnOnce(Option<&str>) -> Result<(String, T), BackendError>,
    ) -> Result<T, BackendError> {
        let _lock = self.lock().map_err(|error| self.fail(error))?;
        let before = self.read(name)?;
        let (after, result) = edit(before.as_deref())?;
        if before.as_ref() != Some(&after) {
            let path = self.path(name);
            let written = replace_file(&path, after.as_bytes(), 0o600);
            written.and_then(|()| adopt_owner(&path)).map_err(|error| self.fail(error))?;
        }
        Ok(result)
    }

    fn lock(&self) -> io::Result<File> {
        if !self.dir.exists() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
            adopt_owner(&self.dir)?;
            File::open(self.dir.join(".."))?.sync_all()?;
        }
        let dir = File::open(&self.dir)?;
        rustix::fs::flock(&dir, FlockOperation::LockExclusive)?;
        Ok(dir)
    }

    fn decode(&self, text: &str) -> Result<Keyring, BackendError> {
        Keyring::decode(text).map_err(|error| {
            self.fail(format_args!("{error}; move {KEYRING} away and run `cairn key unlock`"))
        })
    }

    pub fn load(&self) -> Result<Option<Keyring>, BackendError> {
        self.read(KEYRING)?.map(|text| self.decode(&text)).transpose()
    }

    /// Changes the keyring, which `create` supplies if there is none. Nothing is stored on an error.
    pub fn update<T>(
        &self,
        create: impl FnOnce() -> Result<Keyring, BackendError>,
        change: impl FnOnce(&mut Keyring) -> Result<T, BackendError>,
    ) -> Result<T, BackendError> {
        self.edit(KEYRING, |text| {
            let mut keyring = text.map_or_else(create, |text| self.decode(text))?;
            let result = change(&mut keyring)?;
            Ok((keyring.encode()?, result))
        })
    }

    /// Stores a keyring that came from a backend, merged with the local one.
    pub fn import(&self, other: &Keyring) -> Result<(), BackendError> {
        self.update(|| Ok(other.clone()), |keyring| keyring.merge(other))
    }

    /// Returns a value that changes whenever the keyring does.
    pub(super) fn version(&self) -> Option<(u64, i64, u64)> {
        let file = fs::metadata(self.path(KEYRING)).ok()?;
        Some((file.ino(), file.mtime_nsec(), file.len()))
    }
}

/// Gives a file that root created to the owner of its folder, whose daemon must read it.
fn adopt_owner(path: &Path) -> io::Result<()> {
    let (file, folder) = (fs::metadata(path)?, fs::metadata(path.parent().unwrap_or(path))?);
    if file.uid() == folder.uid() || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, Some(folder.uid()), Some(folder.gid()))
}
