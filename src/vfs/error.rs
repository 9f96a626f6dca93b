//! The error type of this layer, and the mapping of errors to errno values.

use cairnfs_backends::ErrorKind;
use cairnfs_base::content::ContentError;
use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Error, ErrorCode};
use cairnfs_metadata::MetadataError;
use cairnfs_replication::ReplicationError;
use cairnfs_store::StoreError;
use rustix::io::Errno as Os;

pub type Result<T, E = VfsError> = std::result::Result<T, E>;

/// A Linux errno value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub i32);

/// An error of a filesystem operation.
#[derive(Debug, thiserror::Error)]
pub enum VfsError {
    /// A plain POSIX error.
    #[error("{0}")]
    Posix(Os),
    /// A metadata operation failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// A local store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// File content cannot be decoded.
    #[error(transparent)]
    Content(#[from] ContentError),
    /// Replicas could not be written or read.
    #[error(transparent)]
    Replication(#[from] ReplicationError),
    /// The text is not a valid policy for this volume (`EINVAL`).
    #[error("{0}")]
    InvalidPolicy(String),
    /// A snapshot or backup was requested of an ignored path (`EINVAL`).
    #[error("the path is ignored, and so has no history; see `cairn ignore ls`")]
    Ignored,
    /// An earlier write to this file failed in the background. Reported once per handle.
    #[error("an earlier write failed: {1}")]
    Latched(Errno, String),
}

impl From<Os> for VfsError {
    fn from(errno: Os) -> Self {
        Self::Posix(errno)
    }
}

impl From<VfsError> for Error {
    fn from(error: VfsError) -> Self {
        Self::from_source(error.code(), error)
    }
}

impl VfsError {
    /// Returns the kind of failure.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Metadata(cause) => cause.code(),
            Self::Store(cause) => cause.code(),
            Self::Replication(cause) => cause.code(),
            _ => ErrorCode::Failed,
        }
    }

    /// Returns the errno for this error. This is the only place where errors are mapped to errno
    /// values.
    #[must_use]
    pub fn errno(&self) -> Errno {
        let os = match self {
            Self::Latched(errno, _) => return *errno,
            Self::Posix(errno) => *errno,
            Self::InvalidPolicy(_) | Self::Ignored => Os::INVAL,
            Self::Metadata(error) => errno_of_metadata(error),
            Self::Store(error) => errno_of_store(error),
            // Content that cannot be decoded counts as corruption.
            Self::Content(
                ContentError::Malformed { .. }
                | ContentError::UnsupportedCodec { .. }
                | ContentError::Missing(_)
                | ContentError::Mismatch(_)
                | ContentError::DuplicateName(_)
                | ContentError::TooDeep(_)
                | ContentError::Io(_),
            ) => Os::IO,
            Self::Replication(error) => match error {
                ReplicationError::Backend(error) if error.kind == ErrorKind::Full => Os::NOSPC,
                ReplicationError::NoGoodCopy { .. }
                | ReplicationError::BelowLevel { .. }
                | ReplicationError::Backend(_)
                | ReplicationError::WentDown
                | ReplicationError::NoCheckpoint { .. }
                | ReplicationError::Content(_)
                | ReplicationError::Fenced { .. }
                | ReplicationError::Behind { .. } => Os::IO,
                ReplicationError::NotCollected { .. } => Os::AGAIN,
                ReplicationError::Io(source) => errno_of_io(source),
                ReplicationError::Metadata(error) => errno_of_metadata(error),
                ReplicationError::Store(error) => errno_of_store(error),
                ReplicationError::ShuttingDown => Os::SHUTDOWN,
                ReplicationError::TooManyPolicies(_) => Os::NOSPC,
            },
        };
        Errno(os.raw_os_error())
    }

    /// Returns [`Self::errno`] as the number that the kernel uses.
    pub(crate) fn raw_errno(&self) -> i32 {
        let Errno(number) = self.errno();
        number
    }

    /// Returns whether this error maps to `errno`.
    pub(crate) fn has_errno(&self, errno: Os) -> bool {
        self.raw_errno() == errno.raw_os_error()
    }
}

fn errno_of_io(error: &std::io::Error) -> Os {
    match error.raw_os_error().map(Os::from_raw_os_error) {
        Some(full @ (Os::NOSPC | Os::DQUOT)) => full,
        _ => Os::IO,
    }
}

fn errno_of_metadata(error: &MetadataError) -> Os {
    match error {
        MetadataError::NotFound => Os::NOENT,
        MetadataError::Exists => Os::EXIST,
        MetadataError::NotADirectory(_) => Os::NOTDIR,
        MetadataError::IsADirectory(_) => Os::ISDIR,
        MetadataError::NotEmpty(_) => Os::NOTEMPTY,
        MetadataError::Invalid(_) => Os::INVAL,
        MetadataError::TooManyLinks(_) => Os::MLINK,
        MetadataError::NoAttribute => Os::NODATA,
        MetadataError::NotPermitted(_) => Os::PERM,
        MetadataError::Contended => Os::AGAIN,
        // The volume's own quota behaves like a disk of that size.
        MetadataError::QuotaExceeded(Ino::ROOT)
        | MetadataError::TooManyQuotas(_)
        | MetadataError::NoSpace => Os::NOSPC,
        MetadataError::QuotaExceeded(_) => Os::DQUOT,
        MetadataError::CrossesQuota(_) => Os::XDEV,
        MetadataError::Damaged { .. }
        | MetadataError::TooNew { .. }
        | MetadataError::Unopenable(_)
        | MetadataError::Storage(_)
        | MetadataError::Checkpoint(_) => Os::IO,
        MetadataError::Io(error) => errno_of_io(error),
    }
}

fn errno_of_store(error: &StoreError) -> Os {
    match error {
        StoreError::NoSpace => Os::NOSPC,
        StoreError::TooLarge => Os::FBIG,
        StoreError::Corrupt { .. }
        | StoreError::SegmentMissing { .. }
        | StoreError::Poisoned
        | StoreError::Index(_)
        | StoreError::Io { .. } => Os::IO,
    }
}
