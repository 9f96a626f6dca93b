//! Errors from reading and writing archives.

use cairnfs_base::content::ContentError;
use cairnfs_base::content::car::CarError;
use cairnfs_base::types::Cid;
use cairnfs_base::types::error::{Error, ErrorCode};
use cairnfs_metadata::MetadataError;

use super::report::Report;

/// An error in reading, importing or exporting an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The input cannot be decoded as a CAR.
    #[error(transparent)]
    Car(CarError),
    /// The archive was scanned and has damaged or missing blocks, or an incorrect index.
    #[error("{0}")]
    Faulty(Box<Report>),
    /// The archive does not contain the requested block.
    #[error("block {0} is not in the archive")]
    Missing(Cid),
    /// The tree cannot be imported or exported.
    #[error("the archive is not usable: {0}")]
    Unusable(String),
    /// A block does not decode.
    #[error(transparent)]
    Content(#[from] ContentError),
    /// The metadata tables cannot be decoded.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// Reading or writing failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl From<CarError> for ArchiveError {
    fn from(error: CarError) -> Self {
        match error {
            CarError::Io(error) => Self::Io(error),
            damage => Self::Car(damage),
        }
    }
}

impl ArchiveError {
    /// Converts the error for the user, whose exit code says whether the archive is damaged.
    pub fn into_user_error(self) -> Error {
        let code = if self.is_damage() { ErrorCode::Damaged } else { ErrorCode::Failed };
        Error::from_source(code, self)
    }

    /// Returns whether the error means that the archive is damaged.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Car(_) | Self::Faulty(_) | Self::Missing(_) | Self::Metadata(_) => true,
            Self::Content(error) => !matches!(error, ContentError::Io(_)),
            Self::Unusable(_) | Self::Io(_) => false,
        }
    }
}

/// Wraps any error in a [`ContentError`], to return it from a `content` callback.
pub fn io_error(error: &impl std::fmt::Display) -> ContentError {
    ContentError::Io(std::io::Error::other(error.to_string()))
}
