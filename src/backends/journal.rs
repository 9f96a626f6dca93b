//! [`JournalStore`]: the named objects in which a backend keeps the replicated journal.

use async_trait::async_trait;
use bytes::Bytes;

use super::error::{BackendError, ErrorKind};

/// The folder of the journal, beside `blocks` and `names`.
pub(super) const FOLDER: &str = "journal";

/// The strongest way in which a store can write journal records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalMode {
    /// Objects are created exclusively, and can be extended in place.
    Append,
    /// Objects are created exclusively.
    Exclusive,
    /// Creating an object may replace one that another host has written.
    Overwrite,
}

/// A flat set of objects. A write returns when it is durable. It need not be atomic, because
/// records have checksums.
#[async_trait]
pub trait JournalStore: Send + Sync {
    fn mode(&self) -> JournalMode;

    /// Creates an object. Returns false if it exists.
    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool, BackendError>;

    /// Writes into an existing object. Returns false if the object `successor` exists once the data
    /// is durable.
    async fn append_to_segment(
        &self,
        name: &str,
        _offset: u64,
        _data: Bytes,
        _successor: &str,
    ) -> Result<bool, BackendError> {
        Err(BackendError::new(ErrorKind::Unsupported, format!("cannot append to {name}")))
    }

    /// Reads an object whose listed length is `len`. Returns `None` if it does not exist.
    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>, BackendError>;

    /// Returns the names and lengths of all objects, in any order.
    async fn list_segments(&self) -> Result<Vec<(String, u64)>, BackendError>;

    /// Deletes objects, ignoring those that do not exist.
    async fn delete_segments(&self, names: &[String]) -> Result<(), BackendError>;
}
