//! [`Store`]: the operators and capabilities that each kind supplies to the object backend.
//!
//! An *operator* is opendal's client for one prefix of a store. A kind builds its operators from
//! the URL, and describes how its store differs from S3. The shared backend adapts to that.

use std::sync::Arc;
use std::time::SystemTime;

use async_trait::async_trait;
use opendal::options::{ReadOptions, WriteOptions};
use opendal::{Metadata, OperationContext, Operator};

use super::transport::checksums::Checksums;
use crate::error::BackendError;
use crate::notice::Notices;

/// Maximum number of concurrent uploads, lookups or downloads within one call.
pub(crate) const CONCURRENCY: usize = 16;

/// Key of the object that a health probe writes.
pub(crate) const PROBE: &str = "tmp/probe";

/// Describes a backend for messages and replica placement.
pub(crate) struct Description {
    pub kind: &'static str,
    /// Location for display. Contains no secrets.
    pub location: String,
    /// The store's term for the object container (such as `bucket`), used in messages.
    pub container: &'static str,
    /// The failure domain, unless the URL sets one.
    pub domain: String,
}

/// The opendal operators for one backend, as built by its kind.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate property")]
pub(crate) struct Store {
    /// Operator for blocks. Uses the storage class set in the URL.
    pub blocks: Operator,
    /// Operator for everything else, such as the marker (the object that holds the backend's ID),
    /// names and probes. Uses the default storage class.
    pub small: Operator,
    /// The smallest size for which the storage class of `blocks` bills an object. A smaller pack is
    /// written with `small` instead.
    pub min_class_bytes: u64,
    pub description: Description,
    /// Whether writes use preconditions (create if absent, replace if unchanged).
    pub conditional: bool,
    /// How conditional requests identify the version of an object.
    pub tags: VersionTags,
    /// The upload checksums that `blocks` has seen.
    pub checksums: Arc<Checksums>,
    /// Whether uploads carry a checksum.
    pub sends_checksums: bool,
    /// Whether acknowledged writes survive a crash of the store.
    pub durable: bool,
    /// Whether a listing can show directories as empty objects, as Azure does for an account with a
    /// hierarchical namespace.
    pub lists_folders: bool,
    /// Whether every block goes into a pack (an object that holds many blocks), because each object
    /// is expensive.
    pub packs_only: bool,
    /// Whether a write is a blockchain transaction: atomic, but too slow and costly for a journal
    /// or a probe.
    pub is_on_chain: bool,
    /// Whether objects are files on a disk. They are replaced atomically, but another disk, or
    /// none, may be mounted there at any time.
    pub is_filesystem: bool,
    /// Findings about the store to report to the user, such as a lack of conditional writes.
    pub notices: Arc<Notices>,
    pub extension: Option<Arc<dyn Extension>>,
}

impl Store {
    /// Describes a store that behaves like S3. Each kind overrides what differs.
    pub fn new(operator: Operator, description: Description, notices: Arc<Notices>) -> Self {
        Self {
            blocks: operator.clone(),
            small: operator,
            min_class_bytes: 0,
            description,
            conditional: true,
            tags: VersionTags::Etags,
            checksums: Arc::default(),
            sends_checksums: false,
            durable: true,
            lists_folders: false,
            packs_only: false,
            is_on_chain: false,
            is_filesystem: false,
            notices,
            extension: None,
        }
    }
}

/// The used and available bytes of a store. Each is `None` if the store does not report it.
pub(crate) struct Space {
    pub used: Option<u64>,
    pub available: Option<u64>,
}

impl Space {
    pub const UNKNOWN: Self = Self { used: None, available: None };
}

/// Optional operations of a backend kind, beyond reading and writing objects.
#[async_trait]
pub(crate) trait Extension: Send + Sync {
    /// Returns the used and the available bytes, where known. The volume calls this at every probe
    /// interval, also while it is idle.
    async fn space(&self, _: &OperationContext) -> opendal::Result<Space> {
        Ok(Space::UNKNOWN)
    }

    /// Flushes an object that is visible. Returns `false` if a power failure could still lose it.
    async fn make_durable(&self, _key: &str) -> opendal::Result<bool> {
        Ok(true)
    }

    /// Runs at the start of a health probe.
    async fn probe(&self) -> Result<(), BackendError> {
        Ok(())
    }

    /// See [`crate::backend::ObjectService::locked_until`].
    fn locked_until(&self) -> Option<SystemTime> {
        None
    }
}

/// The way in which a store identifies the version of an object in conditional requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VersionTags {
    Etags,
    /// Version numbers, such as GCS generations.
    Versions,
    /// The store has no reliable tags, so contents are compared instead.
    None,
}

impl VersionTags {
    /// Returns the version tag from the metadata of a stat or listing.
    pub(crate) fn of(self, metadata: &Metadata) -> Option<String> {
        let tag = match self {
            Self::Etags => metadata.etag(),
            Self::Versions => metadata.version(),
            Self::None => None,
        };
        tag.map(str::to_owned)
    }

    /// Returns options that read the object only if it has version `tag`.
    pub(crate) fn read(self, tag: Option<String>) -> ReadOptions {
        match self {
            Self::Etags => ReadOptions { if_match: tag, ..ReadOptions::default() },
            Self::Versions => ReadOptions { if_version_match: tag, ..ReadOptions::default() },
            Self::None => ReadOptions::default(),
        }
    }

    /// Returns options that overwrite the object only if it has version `tag`.
    pub(crate) fn write(self, tag: String) -> WriteOptions {
        match self {
            Self::Etags => WriteOptions { if_match: Some(tag), ..WriteOptions::default() },
            Self::Versions => {
                WriteOptions { if_version_match: Some(tag), ..WriteOptions::default() }
            }
            Self::None => WriteOptions::default(),
        }
    }
}
