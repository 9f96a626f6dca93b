//! Read access to existing files in a directory or bucket.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;

use crate::backends::error::BackendError;

/// Takes a file: its path below the place, and its length in bytes.
pub(crate) type FileVisitor<'e> =
    &'e mut (dyn FnMut(String, u64) -> Result<(), BackendError> + Send);

/// Files somewhere, read only.
#[async_trait]
pub(crate) trait Files: Send + Sync + 'static {
    /// As [`Backend::kind`](crate::backends::Backend::kind) of a place of ours there.
    fn kind(&self) -> &'static str;

    /// Where they are, without secrets.
    fn location(&self) -> String;

    /// What they fail with, unless the URL says it.
    fn domain(&self) -> String;

    /// Each file at any depth, in any order.
    async fn list(&self, each: FileVisitor<'_>) -> Result<(), BackendError>;

    /// `None` when there is no such file.
    async fn length(&self, path: &str) -> Result<Option<u64>, BackendError>;

    /// The bytes of a range, at most 2 MiB of them; `None` when there is no such file, or it
    /// ends before.
    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>, BackendError>;

    /// Fails unless there is anything: an empty place says nothing of what is absent.
    async fn check(&self) -> Result<(), BackendError>;
}
