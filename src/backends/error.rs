//! [`BackendError`] and the kinds of failure that callers distinguish.

use cairnfs_base::types::error::text_with_hint;
use cairnfs_base::types::macros::named_enum;

pub type Result<T, E = BackendError> = std::result::Result<T, E>;

named_enum! {
    /// Classification of a failure. Retries and health tracking depend on it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum ErrorKind {
        /// No such block or name. Permanent.
        NotFound = "not_found",
        /// The credentials or permissions were rejected. Permanent.
        Denied = "denied",
        /// The backend is read-only. Permanent.
        ReadOnly = "read_only",
        /// The backend is full. Temporary, since space may be freed, but not retried immediately.
        Full = "full",
        /// The backend is unreachable: unmounted, unplugged or refusing connections. Temporary.
        Unavailable = "unavailable",
        /// No response within the deadline. Temporary; the operation may have taken effect.
        Timeout = "timeout",
        /// The backend is rate-limiting requests. Temporary.
        Throttled = "throttled",
        /// The data received is truncated or wrong. Temporary for the transfer, and a reason to
        /// verify the replica.
        Corrupt = "corrupt",
        /// The request is invalid, because of a bug or a bad setting. Permanent.
        Invalid = "invalid",
        /// The backend does not support the operation. Permanent.
        Unsupported = "unsupported",
        /// Any other backend failure. Temporary.
        Other = "other",
    }
    pub const ALL: [Self; 11];
}

/// A specific cause of a [`BackendError`], attached as its source. These are not variants of
/// [`ErrorKind`], because adding one to that public enum would break its users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Condition {
    #[error("the disk is unplugged")]
    Unplugged,
    #[error("this volume lacks a key")]
    MissingKey,
    /// The credentials are valid, and may still allow uploads.
    #[error("the backend refuses deletions")]
    DeletionRefused,
}

impl Condition {
    /// Creates an [`ErrorKind::Unavailable`] error with this condition as its source.
    pub fn error(self, message: impl Into<String>) -> BackendError {
        BackendError::new(ErrorKind::Unavailable, message).caused_by(self)
    }

    pub fn is_cause_of(self, error: &BackendError) -> bool {
        error.source_as() == Some(&self)
    }
}

/// An error from a backend operation.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct BackendError {
    /// Classification of the failure.
    pub kind: ErrorKind,
    /// Human-readable text that says what failed, where, and what to do. Never contains secrets.
    pub message: String,
    /// The underlying error, if any.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
    /// Retry delay requested by the backend, in milliseconds.
    pub retry_after_ms: Option<u64>,
}

impl BackendError {
    /// Creates an error without a source.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None, retry_after_ms: None }
    }

    /// Creates the error for a setting that cannot be used.
    #[doc(hidden)]
    pub fn invalid(cause: impl ToString) -> Self {
        Self::new(ErrorKind::Invalid, cause.to_string())
    }

    /// Adds the user's next step. It becomes part of the message, because adding a field to this
    /// public struct would break its users.
    #[doc(hidden)]
    #[must_use]
    pub fn with_hint(self, hint: &str) -> Self {
        Self { message: text_with_hint(&self.message, hint), ..self }
    }

    /// Attaches the underlying error.
    #[must_use]
    pub fn caused_by(mut self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    /// Returns the source, if it has the type `T`.
    #[doc(hidden)]
    pub fn source_as<T: std::error::Error + 'static>(&self) -> Option<&T> {
        self.source.as_ref()?.downcast_ref()
    }

    /// Copies the error. Its source is dropped, unless it is a [`Condition`].
    #[doc(hidden)]
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let source = self.source_as::<Condition>().map(|condition| (*condition).into());
        Self { message: self.message.clone(), source, ..*self }
    }

    /// Puts `context` and a colon before the message.
    #[doc(hidden)]
    #[must_use]
    pub fn after(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Returns whether the same call may succeed later without intervention.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        match self.kind {
            ErrorKind::Full
            | ErrorKind::Unavailable
            | ErrorKind::Timeout
            | ErrorKind::Throttled
            | ErrorKind::Corrupt
            | ErrorKind::Other => true,
            ErrorKind::NotFound
            | ErrorKind::Denied
            | ErrorKind::ReadOnly
            | ErrorKind::Invalid
            | ErrorKind::Unsupported => false,
        }
    }
}
