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

pub(crate) fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorCode::Failed, error.to_string())
}

pub(crate) fn usage(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorCode::Usage, error.to_string())
}
