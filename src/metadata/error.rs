//! The error type of the metadata layer.

use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Error, ErrorCode};

pub type Result<T, E = MetadataError> = std::result::Result<T, E>;

/// An error from a metadata operation. Each POSIX condition has its own variant, which `vfs::error`
/// maps to an errno.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// No such name or inode (ENOENT).
    #[error("no such file or directory")]
    NotFound,
    /// The name already exists (EEXIST).
    #[error("the name exists already")]
    Exists,
    /// The operation requires a directory (ENOTDIR).
    #[error("inode {0} is not a directory")]
    NotADirectory(Ino),
    /// The operation is not valid on a directory (EISDIR).
    #[error("inode {0} is a directory")]
    IsADirectory(Ino),
    /// The directory still has entries (ENOTEMPTY).
    #[error("directory {0} is not empty")]
    NotEmpty(Ino),
    /// A directory would become its own ancestor, or flags are mutually exclusive (EINVAL).
    #[error("invalid operation: {0}")]
    Invalid(&'static str),
    /// Too many links to one inode (EMLINK).
    #[error("inode {0} has too many links")]
    TooManyLinks(Ino),
    /// No such extended attribute (ENODATA).
    #[error("no such extended attribute")]
    NoAttribute,
    /// The operation is not allowed on this kind of inode (EPERM).
    #[error("operation not permitted: {0}")]
    NotPermitted(&'static str),
    /// The directory's quota would be exceeded (EDQUOT, or ENOSPC for the root).
    #[error("quota exceeded for directory {0}")]
    QuotaExceeded(Ino),
    /// A directory or a hard-linked file would cross a quota boundary (EXDEV).
    #[error("inode {0} cannot move between quotas; copy it instead")]
    CrossesQuota(Ino),
    /// The volume has the maximum number of quotas (ENOSPC).
    #[error("a volume can have at most {0} quotas")]
    TooManyQuotas(usize),
    /// The transaction conflicted on every attempt (EAGAIN).
    #[error("too many conflicting metadata transactions; try again")]
    Contended,
    /// A stored record is corrupt (EIO).
    #[error("record {key} is damaged: {reason}; run `cairn fsck`")]
    Damaged {
        /// The key, escaped.
        key: String,
        /// The reason that decoding failed.
        reason: String,
    },
    /// The metadata was written by a newer version of Cairn (refused at open).
    #[error("this volume's metadata has format {found}, newer than {supported}: use a newer cairn")]
    TooNew {
        /// The format found.
        found: u32,
        /// The newest format that this version reads.
        supported: u32,
    },
    /// The engine's files are damaged (refused at open).
    #[error(
        "the metadata cannot be opened ({0}); run `cairn fsck --repair` to rebuild it from the \
         volume's last checkpoint, or `cairn recover --from` a backend into a new folder"
    )]
    Unopenable(String),
    /// The engine's storage failed (EIO; the engine is poisoned for writing).
    #[error("metadata storage failed: {0}")]
    Storage(String),
    /// The disk is full (ENOSPC).
    #[error("no space left for metadata")]
    NoSpace,
    /// A Parquet checkpoint could not be written or read.
    #[error("checkpoint: {0}")]
    Checkpoint(String),
    /// A file operation of a checkpoint failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl MetadataError {
    /// Returns the kind of failure. A missing record is not [`ErrorCode::NotFound`], which would let
    /// a caller take a dangling reference for an absent path.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Damaged { .. } | Self::Unopenable(_) => ErrorCode::Damaged,
            Self::Contended => ErrorCode::Busy,
            _ => ErrorCode::Failed,
        }
    }
}

impl From<MetadataError> for Error {
    fn from(error: MetadataError) -> Self {
        Self::from_source(error.code(), error)
    }
}
