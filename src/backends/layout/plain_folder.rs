//! Direct access to the files at a backend's address, without any layout.
//!
//! This serves folders that are not backends, such as a backup target that was copied to a server,
//! and the listing of archived objects.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use bytes::Bytes;

use crate::error::{BackendError, ErrorKind, Result};

/// Ordinary files at a backend's address. Paths are relative to it and have the form `FOLDER/NAME`.
#[async_trait]
pub trait PlainFolder: Send + Sync {
    /// Returns the names of the files in `folder`, and none if it does not exist.
    async fn list(&self, folder: &str) -> Result<Vec<String>>;

    /// Returns the names of the folders among the first `limit` entries of `folder`, which is empty
    /// or ends with a slash.
    async fn subfolders(&self, _folder: &str, _limit: usize) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns a file's length, or `None` if it does not exist.
    async fn length(&self, path: &str) -> Result<Option<u64>>;

    /// Reads a range that is within a file.
    async fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes>;

    /// Creates or replaces a file atomically.
    async fn write(&self, path: &str, data: Bytes) -> Result<()>;

    /// Deletes a file, if it exists.
    async fn delete(&self, path: &str) -> Result<()>;

    /// Returns whether the top folder exists and has entries.
    async fn occupancy(&self) -> Result<Occupancy> {
        Ok(Occupancy::Unknown)
    }

    /// Deletes `folder`, which ends with a slash, with everything in it. Only a store whose
    /// [`Self::occupancy`] is known can do so.
    async fn remove_tree(&self, folder: &str) -> Result<()> {
        Err(BackendError::new(ErrorKind::Unsupported, format!("cannot remove {folder}")))
    }

    /// Visits the path of each file that is in an archive tier. This takes a request per file.
    async fn each_archived(
        &self,
        _visit: &mut (dyn FnMut(String) -> Result<()> + Send),
    ) -> Result<()> {
        Ok(())
    }
}

/// The start of the name of a test's temporary folder. One that a crash has left behind does not
/// keep its location from becoming a backend.
pub(crate) const SCRATCH_PREFIX: &str = "cairn-test-";

/// What the top of a [`PlainFolder`] holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occupancy {
    Missing,
    /// It has no entries, apart from the temporary folders of tests.
    Empty,
    InUse,
    Unknown,
}

/// Receives the [`PlainFolder`] of a kind that stores files, while a backend is opened.
#[derive(Default)]
pub(crate) struct PlainFolderSlot(OnceLock<Arc<dyn PlainFolder>>);

// Keeps the public `OpenContext` unwind-safe. The slot is only ever set once.
impl std::panic::RefUnwindSafe for PlainFolderSlot {}

impl PlainFolderSlot {
    /// Stores `folder`, unless the slot is already filled.
    pub fn offer(&self, folder: impl PlainFolder + 'static) {
        self.0.get_or_init(|| Arc::new(folder));
    }

    pub fn into_inner(self) -> Option<Arc<dyn PlainFolder>> {
        self.0.into_inner()
    }
}

impl std::fmt::Debug for PlainFolderSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PlainFolderSlot")
    }
}
