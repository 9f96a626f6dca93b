//! Read access to existing files in a directory or bucket.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;

use crate::error::Result;

/// Callback that receives a file's relative path and its length in bytes.
pub(crate) type FileVisitor<'e> = &'e mut (dyn FnMut(String, u64) -> Result<()> + Send);

/// A read-only collection of files.
#[async_trait]
pub(crate) trait Files: Send + Sync + 'static {
    /// Returns the [`Backend::kind`](crate::Backend::kind) that a regular backend on this
    /// storage has.
    fn kind(&self) -> &'static str;

    /// Returns the address for display, without secrets.
    fn location(&self) -> String;

    /// Returns the failure domain to use if the URL sets none.
    fn domain(&self) -> String;

    /// Visits every file recursively, in any order.
    async fn list(&self, visit: FileVisitor<'_>) -> Result<()>;

    /// Returns a file's length, or `None` if it does not exist.
    async fn length(&self, path: &str) -> Result<Option<u64>>;

    /// Reads a range of at most 2 MiB. Returns `None` if the file is missing or too short.
    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>>;

    /// Fails if the storage is empty. An empty directory may be the mountpoint of an unplugged
    /// disk, so it must not be taken as evidence that a block is absent.
    async fn check(&self) -> Result<()>;
}
