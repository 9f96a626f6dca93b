//! The file tree that a gateway serves by path.
//!
//! The gateway does not open a volume itself. Its caller implements [`Tree`], which resolves a path
//! to a [`Found`], lists directories, and opens files for reading.

use std::sync::Arc;
use std::time::SystemTime;

use axum::body::Bytes;
use cairnfs_base::types::Cid;

use crate::BackendError;

/// The file or directory that a path resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Inode number.
    pub inode: u64,
    /// True for a directory, false for a file.
    pub is_directory: bool,
    /// Size in bytes.
    pub size: u64,
    /// Time of the last content modification.
    pub modified: SystemTime,
}

impl Found {
    /// Returns the `ETag`, derived from the inode number, modification time and size.
    #[must_use]
    pub fn tag(&self) -> String {
        let since_epoch = self.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        format!("\"{:x}-{:x}-{:x}\"", self.inode, since_epoch.as_nanos(), self.size)
    }
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Entry name, which need not be UTF-8.
    pub name: Vec<u8>,
    /// The entry's target, or `None` if it cannot be resolved.
    pub found: Option<Found>,
    /// Cookie that resumes the listing after this entry.
    pub cookie: u64,
}

/// A live file tree. All methods block.
pub trait Tree: Send + Sync + 'static {
    /// Resolves a path, following symlinks that stay within the tree.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist, and `Denied` if it is not accessible.
    fn find(&self, path: &[u8]) -> Result<Found, BackendError>;

    /// Lists up to `limit` directory entries after `cookie` (0 for the start). An empty page marks
    /// the end.
    ///
    /// # Errors
    /// Fails like [`Tree::find`].
    fn list(&self, path: &[u8], cookie: u64, limit: usize) -> Result<Vec<Listed>, BackendError>;

    /// Opens a file returned by [`Tree::find`].
    ///
    /// # Errors
    /// Fails like [`Tree::find`].
    fn open(&self, found: &Found) -> Result<Arc<dyn Opened>, BackendError>;

    /// Returns the current CID of a file or directory.
    ///
    /// # Errors
    /// Fails like [`Tree::find`].
    fn cid(&self, found: &Found) -> Result<Cid, BackendError>;

    /// Fast path that resolves `path` and reads a file of at most `max_bytes` bytes, using nothing
    /// slower than the local disk.
    ///
    /// Returns `None` if that is not possible or the request fails. The other methods then report
    /// the error.
    fn quick(&self, path: &[u8], max_bytes: usize) -> Option<(Found, Option<Bytes>)>;
}

/// An open file, which is closed on drop.
pub trait Opened: Send + Sync + 'static {
    /// Reads up to `max_bytes` bytes at `offset`. Returns fewer at the end of the file.
    ///
    /// # Errors
    /// Fails if the file's content cannot be read.
    fn read(&self, offset: u64, max_bytes: usize) -> Result<Bytes, BackendError>;
}
