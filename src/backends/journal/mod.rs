//! [`JournalStore`]: the named objects in which a backend keeps the replicated journal.
//!
//! The journal's records are written to segments. This module defines only their storage, and
//! `replication` defines their content.

pub mod vote;

use async_trait::async_trait;
use bytes::Bytes;

use super::error::{BackendError, ErrorKind, Result};

/// The folder of the journal, beside `blocks` and `names`.
pub(super) const FOLDER: &str = "journal";

/// The first bytes of an unencrypted record.
pub const RECORD_MAGIC: &[u8; 8] = b"CAIRNJNL";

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

/// Encrypts and authenticates the records of an encrypted backend.
pub trait RecordCipher: Send + Sync {
    /// Returns an envelope that holds `records`.
    fn encrypt(&self, records: &[u8]) -> Result<Vec<u8>>;

    /// Does part of the work of the next `encrypt`, while no caller waits for it.
    fn prepare(&self);

    /// Returns the records in the envelope at the start of `bytes`, and the envelope's length.
    /// Returns `None` unless it is authentic.
    fn decrypt(&self, bytes: &[u8]) -> Option<(Vec<u8>, usize)>;

    /// Returns whether the backend is still being converted, so that plaintext is valid.
    fn accepts_plaintext(&self) -> bool;
}

/// A flat set of objects. A write returns when it is durable. It need not be atomic, because
/// records have checksums.
#[async_trait]
pub trait JournalStore: Send + Sync {
    /// Returns the strongest way in which this store can write.
    fn mode(&self) -> JournalMode;

    /// Returns false if segments could never be deleted. No records are then written, and the
    /// journal is only read, or used to *fence* a former writer: to stop its further writes.
    fn takes_records(&self) -> bool {
        true
    }

    /// Returns the cipher that callers must apply to records. Use it only after a call to the
    /// backend has succeeded, which loads its keys.
    fn cipher(&self) -> Option<&dyn RecordCipher> {
        None
    }

    /// Returns the store's interface for cluster elections. Only a store that itself refuses the
    /// writes of former leaders has one.
    fn voter(&self) -> Option<&dyn vote::Voter> {
        None
    }

    /// Creates an object. Returns false if it exists.
    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool>;

    /// Writes into an existing object. Returns false if the object `successor` exists once the data
    /// is durable.
    async fn append_to_segment(
        &self,
        name: &str,
        _offset: u64,
        _data: Bytes,
        _successor: &str,
    ) -> Result<bool> {
        Err(BackendError::new(ErrorKind::Unsupported, format!("cannot append to {name}")))
    }

    /// Reads an object whose listed length is `len`. Returns `None` if it does not exist.
    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>>;

    /// Returns the names and lengths of all objects, in any order.
    async fn list_segments(&self) -> Result<Vec<(String, u64)>>;

    /// Deletes objects, ignoring those that do not exist.
    async fn delete_segments(&self, names: &[String]) -> Result<()>;
}
