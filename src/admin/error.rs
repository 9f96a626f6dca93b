//! The error of an operation: what the client receives, and the error that caused it.

use std::error::Error as StdError;

use crate::protocol::failure::{ErrorCode, Failure};

type Source = Box<dyn StdError + Send + Sync>;

/// A failed operation. Only the [`Failure`] crosses a transport; the dispatcher logs the source.
#[derive(Debug, thiserror::Error)]
#[error("{failure}")]
pub(crate) struct Error {
    failure: Failure,
    #[source]
    source: Option<Source>,
}

impl Error {
    /// Creates an error that no other error caused.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Failure::new(code, message).into()
    }

    /// Creates an error with the message of `source`.
    pub fn from_source(code: ErrorCode, source: impl Into<Source>) -> Self {
        let source = source.into();
        Self::new(code, source.to_string()).caused_by(source)
    }

    /// Records the error that caused this one.
    pub fn caused_by(self, source: impl Into<Source>) -> Self {
        Self { source: Some(source.into()), ..self }
    }

    /// Puts `context` and a colon before the message.
    pub fn after(mut self, context: &str) -> Self {
        self.failure.message = format!("{context}: {}", self.failure.message);
        self
    }

    #[cfg(test)]
    pub fn code(&self) -> ErrorCode {
        self.failure.code
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self { failure, source: None }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        error.failure
    }
}

/// Wraps an error as [`ErrorCode::Failed`].
pub(crate) fn failed(source: impl Into<Source>) -> Error {
    Error::from_source(ErrorCode::Failed, source)
}

/// Wraps an error as [`ErrorCode::Usage`].
pub(crate) fn usage(source: impl Into<Source>) -> Error {
    Error::from_source(ErrorCode::Usage, source)
}
