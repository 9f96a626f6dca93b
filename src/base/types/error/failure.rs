//! [`Failure`]: an error as the public API returns it.

use serde::{Deserialize, Serialize};

use super::{Error, ErrorCode};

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

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::new(error.code, error)
    }
}

impl From<Failure> for Error {
    fn from(Failure { code, message }: Failure) -> Self {
        Self::new(code, message)
    }
}

/// For the public functions whose error is text.
impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}
