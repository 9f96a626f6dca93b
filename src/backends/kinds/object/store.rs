//! [`Store`]: the operators and capabilities that each kind supplies to the object backend.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use opendal::options::{ReadOptions, WriteOptions};
use opendal::{Metadata, OperationContext, Operator};

use super::checksums::Checksums;

/// Maximum number of concurrent uploads, lookups or downloads within one call.
pub(crate) const CONCURRENCY: usize = 16;

/// A backend that does not open within this time is considered unreachable.
pub(crate) const OPEN_DEADLINE: Duration = Duration::from_secs(9);

/// Describes a backend for messages and replica placement.
pub(crate) struct Description {
    pub kind: &'static str,
    /// Location for display. Contains no secrets.
    pub location: String,
    /// The store's term for the object container (such as `bucket`), used in messages.
    pub container: &'static str,
    pub domain: String,
}

/// The opendal operators for one backend, as built by its kind.
pub(crate) struct Store {
    /// Operator for blocks. Uses the storage class set in the URL.
    pub blocks: Operator,
    /// Operator for the marker, names and probes.
    pub small: Operator,
    pub about: Description,
    /// Whether writes use preconditions (create if absent, replace if unchanged).
    pub conditional: bool,
    pub tags: VersionTags,
    /// The upload checksums that `blocks` has seen.
    pub checksums: Arc<Checksums>,
    /// Whether acknowledged writes survive a crash of the store.
    pub durable: bool,
    /// The quota query, if the store is a `WebDAV` server.
    pub dav: Option<Box<dyn Quota>>,
}

/// A store that can report its space usage.
#[async_trait]
pub(crate) trait Quota: Send + Sync {
    /// Returns the used and the available bytes, where known.
    async fn room(&self, context: &OperationContext)
    -> opendal::Result<(Option<u64>, Option<u64>)>;
}

/// How a store identifies the version of an object in conditional requests.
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
    pub(crate) fn of(self, found: &Metadata) -> Option<String> {
        let tag = match self {
            Self::Etags => found.etag(),
            Self::Versions => found.version(),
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
