//! The error type of the replication layer.

use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::content::ContentError;
use cairnfs_base::types::error::{Error, ErrorCode};
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::MetadataError;
use cairnfs_store::StoreError;

use super::policy::book::TooManyPolicies;

pub type Result<T, E = ReplicationError> = std::result::Result<T, E>;

/// An error from the replication layer.
#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    /// No reachable replica of the block is intact (EIO).
    #[error("block {cid} cannot be read from any backend: {tried}")]
    NoGoodCopy {
        /// The block that was requested.
        cid: Cid,
        /// Each backend's failure, formatted as `id: reason; id: reason`.
        tried: String,
    },
    /// The consistency level was not reached, and the policy requires the write to fail (EIO).
    #[error("{have} of {want} copies are written; {reason}")]
    BelowLevel {
        /// Number of durable replicas.
        have: usize,
        /// Number of replicas that the level requires.
        want: usize,
        /// Why no more replicas could be written.
        reason: String,
    },
    /// A backend call failed.
    #[error(transparent)]
    Backend(#[from] BackendError),
    /// The backend went down during a call, so the outcome of the call is unknown.
    #[error("the request was abandoned because the backend went down")]
    WentDown,
    /// A metadata operation failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// A local store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A block is not a valid node, or the DAG is malformed.
    #[error(transparent)]
    Content(#[from] ContentError),
    /// No complete checkpoint was found.
    #[error("no complete checkpoint at {location}: {reason}")]
    NoCheckpoint {
        /// The location that was searched.
        location: String,
        /// Why no checkpoint was usable.
        reason: String,
    },
    /// The metadata is older than a checkpoint of the same volume (EIO).
    #[error(
        "{location} has checkpoint {found}, but the metadata only knows checkpoint {known}: it lost \
         changes or is an old copy; run `cairn fsck --repair` to rebuild it, or `cairn recover \
         --from` a backend into a new folder"
    )]
    Behind {
        /// The newest checkpoint recorded in the metadata.
        known: u64,
        /// The newest checkpoint at `location`.
        found: u64,
        /// The location that holds the newer checkpoint.
        location: String,
    },
    /// Another session has taken over the backend, so this one must not write or delete there
    /// (EIO).
    #[error("another mount of this volume has taken over {location} (epoch {epoch})")]
    Fenced {
        /// The backend that was taken over.
        location: String,
        /// The fencing epoch of the other session.
        epoch: u64,
    },
    /// Garbage collection cannot run on the backend at present (EAGAIN).
    #[error("cannot collect garbage at {id}: {reason}")]
    NotCollected {
        /// The backend to be collected.
        id: BackendId,
        /// The obstacle, and how to remove it.
        reason: String,
    },
    /// All policy numbers are in use (ENOSPC).
    #[error(transparent)]
    TooManyPolicies(#[from] TooManyPolicies),
    /// The daemon is stopping (ESHUTDOWN).
    #[error("the volume is being unmounted")]
    ShuttingDown,
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl ReplicationError {
    /// Returns the kind of failure.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::BelowLevel { .. } => ErrorCode::Degraded,
            Self::Backend(cause) if cause.kind == ErrorKind::Full => ErrorCode::Degraded,
            Self::Metadata(cause) => cause.code(),
            Self::Store(cause) => cause.code(),
            _ => ErrorCode::Failed,
        }
    }
}

impl From<ReplicationError> for Error {
    fn from(error: ReplicationError) -> Self {
        Self::from_source(error.code(), error)
    }
}
