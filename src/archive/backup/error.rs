//! The error of a backup operation, or of a copy of a tree.
//!
//! Most errors end the operation. *Damage*, which is stored data that is missing or does not
//! decode, usually affects only some files, and [`catch_damage`] lets an operation continue past
//! it.

use std::path::Path;
use std::{fmt, io};

use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::content::ContentError;
use cairnfs_base::types::error::{Error, ErrorCode, text_with_hint};
use cairnfs_base::types::printable;
use cairnfs_metadata::MetadataError;

pub type Result<T, E = BackupError> = std::result::Result<T, E>;

/// The description of a failure, and an optional hint with the user's next step.
#[derive(Debug, Clone)]
pub struct Message {
    problem: String,
    hint: Option<String>,
}

impl Message {
    pub fn with_hint(problem: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { problem: problem.into(), hint: Some(hint.into()) }
    }

    fn for_index_error(cause: &rusqlite::Error) -> Self {
        Self::with_hint(
            format!("cannot use the temporary index: {cause}"),
            "set TMPDIR to a disk with free space",
        )
    }
}

impl From<String> for Message {
    fn from(problem: String) -> Self {
        Self { problem, hint: None }
    }
}

impl From<&str> for Message {
    fn from(problem: &str) -> Self {
        problem.to_owned().into()
    }
}

impl From<Error> for Message {
    fn from(error: Error) -> Self {
        Self { problem: error.problem().to_owned(), hint: error.hint().map(str::to_owned) }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) => f.write_str(&text_with_hint(&self.problem, hint)),
            None => f.write_str(&self.problem),
        }
    }
}

/// An error in creating, reading or pruning backups.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The arguments or keys do not fit the target.
    #[error("{0}")]
    Usage(Message),
    /// No such target, backup or path.
    #[error("{0}")]
    NotFound(Message),
    /// Another process holds a conflicting lock.
    #[error("{0}")]
    Busy(Message),
    /// Stored data is missing or does not decode.
    #[error("{0}")]
    Damaged(String),
    /// Damage that ends the whole operation, so [`catch_damage`] passes it on.
    #[error("{0}")]
    BlockedByDamage(Message),
    /// The operation cannot go on until the user has followed the hint.
    #[error("{0}")]
    Blocked(Message),
    /// The operation stopped for another reason.
    #[error("{0}")]
    Failed(String),
    /// An error of a higher layer, which passes through a copy unchanged.
    #[error(transparent)]
    Passed(#[from] Error),
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    #[error("{}", Message::for_index_error(.0))]
    Index(#[from] rusqlite::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl BackupError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::Usage(_) => ErrorCode::Usage,
            Self::NotFound(_) => ErrorCode::NotFound,
            Self::Busy(_) => ErrorCode::Busy,
            Self::Damaged(_) | Self::BlockedByDamage(_) => ErrorCode::Damaged,
            _ => ErrorCode::Failed,
        }
    }

    fn message(&self) -> Message {
        match self {
            Self::Usage(message)
            | Self::NotFound(message)
            | Self::Busy(message)
            | Self::BlockedByDamage(message)
            | Self::Blocked(message) => message.clone(),
            Self::Index(cause) => Message::for_index_error(cause),
            other => other.to_string().into(),
        }
    }

    /// Returns whether the target has no space left.
    pub(super) fn is_full(&self) -> bool {
        match self {
            Self::Io(error) => {
                matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            Self::Backend(error) => error.kind == ErrorKind::Full,
            _ => false,
        }
    }

    /// Returns a conversion that adds `path` to an I/O error.
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        move |error| {
            let text = format!("{}: {error}", printable(&path.to_string_lossy()));
            Self::Io(io::Error::new(error.kind(), text))
        }
    }
}

impl From<BackupError> for Error {
    fn from(source: BackupError) -> Self {
        if let BackupError::Passed(error) = source {
            return error;
        }

        let Message { problem, hint } = source.message();
        let error = Self::new(source.code(), problem).caused_by(source);
        match hint {
            Some(hint) => error.with_hint(hint),
            None => error,
        }
    }
}

/// Carries the error through a `content` callback. The opposite conversion restores it.
impl From<BackupError> for ContentError {
    fn from(error: BackupError) -> Self {
        Self::Io(io::Error::other(error))
    }
}

impl From<ContentError> for BackupError {
    fn from(error: ContentError) -> Self {
        match error {
            ContentError::Io(error) => error.downcast::<Self>().unwrap_or_else(Self::Io),
            damage => Self::Damaged(damage.to_string()),
        }
    }
}

impl From<serde_json::Error> for BackupError {
    fn from(error: serde_json::Error) -> Self {
        if error.is_io() {
            return Self::Io(error.into());
        }
        Self::Damaged(format!("invalid JSON: {error}"))
    }
}

/// Separates damage, which affects only some files, from errors that end the operation.
///
/// The outer error ends the operation, and callers pass it on with `?`. The inner error describes
/// the damage, which callers report before they continue with the next file.
pub fn catch_damage<T>(result: Result<T, BackupError>) -> Result<Result<T, String>, BackupError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(BackupError::Damaged(reason)) => Ok(Err(reason)),
        Err(error) => Err(error),
    }
}
