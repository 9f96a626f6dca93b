//! Errors of the local store.

use std::io;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Error, ErrorCode};
use cairnfs_base::types::{Cid, SegmentId};

pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// An error from the local store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The local copy of a block does not match its hash and must be repaired from a replica.
    #[error("block {cid} is corrupt in segment {segment} at offset {offset}")]
    Corrupt {
        /// The corrupt block.
        cid: Cid,
        /// The segment that contains it.
        segment: SegmentId,
        /// Byte offset in the segment file.
        offset: u64,
    },
    /// The index refers to a segment file that is missing or too short.
    #[error("segment {segment} does not hold block {cid}")]
    SegmentMissing {
        /// The requested block.
        cid: Cid,
        /// The segment that should contain it.
        segment: SegmentId,
    },
    /// The disk is full (ENOSPC).
    #[error("no space left in the local store")]
    NoSpace,
    /// The file would exceed the underlying filesystem's size limit (EFBIG).
    #[error("the file exceeds the size limit of the underlying filesystem")]
    TooLarge,
    /// An earlier fsync failed, so data written since cannot be trusted to be on disk.
    #[error("an earlier sync of the store failed; remount the volume")]
    Poisoned,
    /// An operation on the block index failed.
    #[error("block index: {0}")]
    Index(String),
    /// A file operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        Self::from_source(error.code(), error)
    }
}

impl StoreError {
    /// Returns the kind of failure.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Corrupt { .. } | Self::SegmentMissing { .. } => ErrorCode::Damaged,
            _ => ErrorCode::Failed,
        }
    }

    /// Classifies an I/O error on `path` as `NoSpace`, `TooLarge` or `Io`.
    pub fn io(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NoSpace,
            io::ErrorKind::FileTooLarge => Self::TooLarge,
            _ => Self::Io { path: path.to_owned(), source },
        }
    }

    /// Returns an `InvalidData` error for an argument or file that violates a store invariant.
    pub(crate) fn invalid(path: &Path, reason: impl Into<String>) -> Self {
        let source = io::Error::new(io::ErrorKind::InvalidData, reason.into());
        Self::Io { path: path.to_owned(), source }
    }
}
