//! The [`Store`] trait: the operations that the storage of a backup target provides.
//!
//! A store knows only names and bytes. Compression, encryption and the meaning of the objects
//! belong to the repository above it.
//!
//! An object is *archived* if the provider has moved it to a cold tier such as S3 Glacier. It
//! cannot be read until the user has had it *thawed* (restored from that tier).

use std::collections::HashSet;
use std::fs::File;
use std::io::Write;
use std::ops::Range;

use bytes::Bytes;
use cairnfs_backends::Condition;
use cairnfs_base::types::error::Error;
use tempfile::NamedTempFile;

use crate::backup::error::{BackupError, Result};

/// Returns whether a file was left by a file manager, a NAS or a copy tool.
pub(super) fn is_stray(name: &str) -> bool {
    let stray_names =
        ["Thumbs.db", "desktop.ini", "#recycle", "$RECYCLE.BIN", "System Volume Information"];
    name.starts_with(['.', '@']) || stray_names.iter().any(|stray| stray.eq_ignore_ascii_case(name))
}

/// Returns a local file for an object of a remote store.
pub(super) fn temporary_file() -> Result<NamedTempFile> {
    NamedTempFile::with_prefix("cairn-backup-").map_err(BackupError::at(&std::env::temp_dir()))
}

/// An object of which any range can be read without the rest.
pub(crate) trait Object: Send + Sync {
    fn len(&self) -> u64;

    /// Returns the number of bytes to request at a time when the whole object is read.
    fn read_size(&self) -> u64;

    /// Reads a range, which is cut at the end of the object. Errors are as for [`Store::get`].
    fn read(&self, range: Range<u64>) -> Result<Bytes>;
}

/// A set of immutable objects named `FOLDER/NAME`.
pub(crate) trait Store: Send + Sync {
    /// Returns a temporary file to fill and pass to [`Store::commit`].
    fn stage(&self) -> Result<NamedTempFile>;

    /// Stores `file` as `name`, atomically and durably.
    fn commit(&self, name: &str, file: NamedTempFile) -> Result<()>;

    /// Opens an object. A missing one is `Damaged`; an unreachable store is another error.
    fn get(&self, name: &str) -> Result<File>;

    /// Like [`Store::get`], but downloads none of the object's data yet.
    fn open(&self, name: &str) -> Result<Box<dyn Object>>;

    /// Like [`Store::get`], but returns as much as there is of an object that the store knows to
    /// be damaged.
    fn get_damaged(&self, name: &str) -> Result<File> {
        self.get(name)
    }

    /// Returns the sorted names in `folder`, without the folder.
    fn list(&self, folder: &str) -> Result<Vec<String>>;

    /// Durably deletes objects in order. Missing ones are ignored.
    fn delete(&self, names: &[String]) -> Result<()>;

    /// Fails if the storage holds anything else, and otherwise prepares it for backups.
    fn claim(&self) -> Result<()>;

    /// Frees the space of interrupted writes and deleted objects. Needs the exclusive lock.
    fn reclaim(&self) -> Result<()>;

    /// Returns the names in `folder` whose data is archived or gone, without reading that data.
    fn unavailable(&self, _folder: &str) -> Result<HashSet<String>> {
        Ok(HashSet::new())
    }

    /// Returns whether a request has met an archived object, which then counted as damaged.
    fn has_encountered_archived(&self) -> bool {
        false
    }

    /// Returns the error that lists the objects to thaw, if a request has met one.
    fn archived_error(&self) -> Option<Error> {
        None
    }

    /// Like [`Store::delete`], but returns `false` if the keys allow no deletions.
    fn try_delete(&self, names: &[String]) -> Result<bool> {
        match self.delete(names) {
            Err(BackupError::Backend(error)) if Condition::DeletionRefused.is_cause_of(&error) => {
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Stores a small object.
    fn put(&self, name: &str, data: &[u8]) -> Result<()> {
        let mut file = self.stage()?;
        file.write_all(data)?;
        self.commit(name, file)
    }

    /// Stores a *marker*: an object whose only meaning is that it exists.
    fn put_marker(&self, name: &str) -> Result<()> {
        self.put(name, format!("{name}\n").as_bytes())
    }

    /// Stores `marker` to record that an object is damaged. Nothing is recorded if the store is
    /// read-only or full, or if the object may merely be in an archive tier.
    fn remember_damage(&self, marker: &str) {
        if !self.has_encountered_archived()
            && let Err(error) = self.put_marker(marker)
        {
            tracing::debug!(%error, marker, "cannot record damage in the backup target");
        }
    }
}
