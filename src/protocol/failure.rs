//! The error of an operation as a client receives it.

use serde::{Deserialize, Serialize};

/// What kind of failure; the command line's exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// Anything else (1).
    Failed,
    /// Wrong use (2).
    Usage,
    /// No such path, backend or volume (3).
    NotFound,
    /// Fewer copies than asked for (4).
    Degraded,
    /// In use (5).
    Busy,
    /// Damage that remains (6).
    Damaged,
    /// What was to be changed is not what the caller knows (5).
    Changed,
    /// Whom the caller stands for may not (1).
    Denied,
}

/// A failure with what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Kind.
    pub code: ErrorCode,
    /// What happened, and what to do next.
    pub message: String,
}

impl Failure {
    /// A failure of a kind.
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
