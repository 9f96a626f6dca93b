//! The storage of a backup target, which is a set of immutable, named objects.
//!
//! A [`Location`] is the address of a target, and opens the [`Store`] that fits it:
//!
//! - `directory` keeps each object as a file in a local directory.
//! - `backend` keeps each object as a `UnixFS` file on a storage backend.
//! - `copied` accesses a directory target whose files were copied to a server.

mod backend;
mod backend_object;
mod copied;
mod directory;
mod object;
mod stream;

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub(super) use self::object::{Object, Store};
pub(super) use self::stream::{ObjectStream, StreamFailure};
use cairnfs_backends::{BackendSpec, EncryptionChoice, UrlOptions};
use cairnfs_base::types::printable;

use super::error::{BackupError, Message, Result};

/// The address of a backup target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Location {
    /// An absolute path.
    Directory(PathBuf),
    /// A backend URL.
    Backend(String),
}

/// The handling of a target whose directory or prefix does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenMode {
    /// Opening such a target fails.
    Existing,
    /// The directory or prefix is created.
    CreateIfMissing,
}

impl Location {
    /// Parses a path or a backend URL. A `file://` URL means the same as its path.
    pub fn parse(text: &str) -> Result<Self> {
        let usage = |error: &dyn fmt::Display| BackupError::Usage(error.to_string().into());
        let url = BackendSpec::absolute_url(text).map_err(|error| usage(&error))?;
        let spec = BackendSpec::parse(&url, &[]).map_err(|error| usage(&error))?;
        Ok(spec.path().map_or(Self::Backend(url), Self::Directory))
    }

    /// Returns the owner's choice for the target `text`, whose backups may have keys.
    ///
    /// Refuses `encrypt=1`, a backend setting that does not encrypt backups. It is tolerated for a
    /// directory if the backups have keys, since they are then encrypted anyway.
    pub fn encryption_choice(text: &str, has_keys: bool) -> Result<EncryptionChoice> {
        let is_directory = matches!(Self::parse(text)?, Self::Directory(_));
        let url = BackendSpec::absolute_url(text)
            .map_err(|error| BackupError::Usage(error.to_string().into()))?;

        match UrlOptions::of(&url).encrypt {
            Some(true) if !(has_keys && is_directory) => {
                Err(BackupError::Usage(Message::with_hint(
                    "encrypt=1 does not encrypt backups",
                    "remove it from the URL, and pass --encrypt-to KEY or --passphrase-file FILE",
                )))
            }
            _ if has_keys => Ok(EncryptionChoice::Encrypted),
            Some(false) => Ok(EncryptionChoice::Plaintext),
            _ => Ok(EncryptionChoice::Unstated),
        }
    }

    /// Returns whether both are one target. Their credentials and other settings may differ.
    pub fn is_same_target(&self, other: &Self) -> bool {
        let (Self::Backend(own_url), Self::Backend(other_url)) = (self, other) else {
            return self == other;
        };
        match (BackendSpec::parse(own_url, &[]), BackendSpec::parse(other_url, &[])) {
            (Ok(own), Ok(other)) => own.is_same_backend(&other) && own.has_servers_of(&other),
            _ => own_url == other_url,
        }
    }

    /// Opens the target's storage.
    pub(super) fn open(&self, mode: OpenMode) -> Result<Box<dyn Store>> {
        Ok(match self {
            // This directory has the layout of a backend, because it was written through a server
            // or copied from one.
            Self::Directory(path) if path.join("names/cairn-backup").is_dir() => {
                let url = url::Url::from_file_path(path).map_err(|()| {
                    BackupError::Usage(format!("{self} is not an absolute path").into())
                })?;
                backend::BackendStore::open(url.as_str(), OpenMode::Existing)?
            }
            Self::Directory(path) => Box::new(directory::DirectoryStore::open(path, mode)?),
            Self::Backend(url) => backend::BackendStore::open(url, mode)?,
        })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => f.write_str(&printable(&path.to_string_lossy())),
            // The query is left out, because it may name credentials.
            Self::Backend(url) => f.write_str(&printable(url.split('?').next().unwrap_or(url))),
        }
    }
}
