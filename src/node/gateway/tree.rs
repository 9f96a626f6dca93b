//! The file tree that a gateway serves by path.

use std::sync::Arc;
use std::time::SystemTime;

use axum::body::Bytes;

use crate::backends::BackendError;
use crate::types::Cid;

/// What a path leads to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// Its number.
    pub inode: u64,
    /// Else a file.
    pub is_directory: bool,
    /// Bytes.
    pub size: u64,
    /// When its content changed.
    pub modified: SystemTime,
}

impl Found {
    /// Changes with the content (`ETag`).
    #[must_use]
    pub fn tag(&self) -> String {
        let since = self.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        format!("\"{:x}-{:x}-{:x}\"", self.inode, since.as_nanos(), self.size)
    }
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Its name.
    pub name: Vec<u8>,
    /// What it is; `None` for what cannot be followed.
    pub found: Option<Found>,
    /// Where the next page begins.
    pub cookie: u64,
}

/// A tree of files as they are now. Everything blocks.
pub trait Tree: Send + Sync + 'static {
    /// Follows a path, and links in it that stay within the tree.
    ///
    /// # Errors
    /// `NotFound`, `Denied`.
    fn find(&self, path: &[u8]) -> Result<Found, BackendError>;

    /// Entries of a directory after a cookie (0: from the start). An empty page is the end.
    ///
    /// # Errors
    /// As [`Tree::find`].
    fn list(&self, path: &[u8], cookie: u64, limit: usize) -> Result<Vec<Listed>, BackendError>;

    /// Opens a file that was found.
    ///
    /// # Errors
    /// As [`Tree::find`].
    fn open(&self, found: &Found) -> Result<Arc<dyn Opened>, BackendError>;

    /// The CID of what was found, as it is now.
    ///
    /// # Errors
    /// As [`Tree::find`].
    fn cid(&self, found: &Found) -> Result<Cid, BackendError>;

    /// A path with its bytes, if it is a file of at most so many, by nothing slower than the
    /// disk of this machine. `None` when that needs more, or is refused: the others say why.
    fn quick(&self, path: &[u8], most: usize) -> Option<(Found, Option<Bytes>)>;
}

/// A file that is open until it is dropped.
pub trait Opened: Send + Sync + 'static {
    /// At most so many bytes; fewer at the end.
    ///
    /// # Errors
    /// What keeps it from being read.
    fn read(&self, offset: u64, most: usize) -> Result<Bytes, BackendError>;
}
