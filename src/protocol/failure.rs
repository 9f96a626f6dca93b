//! The error of an operation as a client receives it.

use serde::{Deserialize, Serialize};

/// The category of a failure, which determines the CLI's exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// Any other failure (exit code 1).
    Failed,
    /// Invalid arguments or request (exit code 2).
    Usage,
    /// No such path, backend or volume (exit code 3).
    NotFound,
    /// Fewer replicas than required (exit code 4).
    Degraded,
    /// The resource is in use (exit code 5).
    Busy,
    /// Unrepaired damage (exit code 6).
    Damaged,
    /// The target does not match the caller's precondition (exit code 5).
    Changed,
    /// The caller's user lacks permission (exit code 1).
    Denied,
}

/// An error with a category and a message for the user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The category of the error.
    pub code: ErrorCode,
    /// A description of the problem and of the next step.
    pub message: String,
}

impl Failure {
    /// Creates a failure with the given code and message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// A filesystem condition that the request caused, as opposed to a fault in the daemon.
///
/// Its failure has [`ErrorCode::Failed`], which is the released exit code, and a message that ends
/// in a fixed cause. That is how the HTTP API recognizes it as a client error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathError {
    NotADirectory,
    IsADirectory,
    NameTooLong,
    ReadOnly,
    QuotaExceeded,
}

impl PathError {
    const ALL: [Self; 5] = [
        Self::NotADirectory,
        Self::IsADirectory,
        Self::NameTooLong,
        Self::ReadOnly,
        Self::QuotaExceeded,
    ];

    fn suffix(self) -> &'static str {
        match self {
            Self::NotADirectory => ": not a directory",
            Self::IsADirectory => ": is a directory",
            Self::NameTooLong => ": the name is too long",
            Self::ReadOnly => ": snapshots and read-only mounts cannot be changed",
            Self::QuotaExceeded => ": quota exceeded",
        }
    }

    /// Returns the failure for this condition. `what` is the path or the operation.
    pub fn failure(self, what: &str) -> Failure {
        Failure::new(ErrorCode::Failed, format!("{what}{}", self.suffix()))
    }

    /// Returns the condition that `failure` reports, if any.
    pub fn of(failure: &Failure) -> Option<Self> {
        let mut all = Self::ALL.into_iter().filter(|_| failure.code == ErrorCode::Failed);
        all.find(|error| failure.message.ends_with(error.suffix()))
    }
}

pub(crate) fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorCode::Failed, error.to_string())
}

pub(crate) fn usage(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorCode::Usage, error.to_string())
}
