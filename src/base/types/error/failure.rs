//! [`Failure`]: an error as the public API and the control socket carry it.

use serde::{Deserialize, Serialize};

use super::{Error, ErrorCode, PathError};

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

/// An error travels between the nodes of a cluster as a code and a message, with no field for a
/// [`PathError`], so the condition is recognised by the end of the message.
impl From<Failure> for Error {
    fn from(Failure { code, message }: Failure) -> Self {
        let error = Self::new(code, message);
        let ends_message =
            |condition: &PathError| error.message.ends_with(&format!(": {}", condition.as_str()));
        Self { condition: PathError::ALL.into_iter().find(ends_message), ..error }
    }
}

/// For the public functions whose error is text.
impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}
