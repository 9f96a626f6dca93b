//! [`Error`]: the general error type of parsers, operations and commands.
//!
//! It has a kind, a message, an optional *hint* that suggests the next step, and a source. The kind
//! determines the exit code and the HTTP status. A layer whose callers need to tell its errors
//! apart defines its own enum. `From` converts that, and gives it its kind.

mod failure;
mod wire;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::failure::Failure;
use self::wire::WireError;
use super::macros::named_enum;

/// Precedes the hint in an error's text.
const HINT_SEPARATOR: &str = "\nhint: ";

type Source = dyn std::error::Error + Send + Sync;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns the text of an error that has a hint. [`Error::new`] takes it apart again.
pub fn text_with_hint(problem: &str, hint: &str) -> String {
    format!("{problem}{HINT_SEPARATOR}{hint}")
}

/// Like [`Error::one_line`], for an error that has already been converted to text.
pub fn text_on_one_line(text: &str) -> String {
    text.replace(HINT_SEPARATOR, "; ")
}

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

named_enum! {
    /// A filesystem condition that the request caused. Such errors keep [`ErrorCode::Failed`],
    /// whose exit code must not change. The condition lets the HTTP API report a client error
    /// instead.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum PathError {
        NotADirectory = "not a directory",
        IsADirectory = "is a directory",
        NameTooLong = "the name is too long",
        ReadOnly = "snapshots and read-only mounts cannot be changed",
        QuotaExceeded = "quota exceeded",
    }
    const ALL: [Self; 5];
}

impl PathError {
    /// Returns the error for this condition. `what` is the path or the operation.
    pub fn at(self, what: &str) -> Error {
        Error { condition: Some(self), ..failed(self.as_str()).after(what) }
    }
}

/// An error with a kind, a message, and optionally a hint and a source.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "WireError", into = "WireError")]
pub struct Error {
    pub code: ErrorCode,
    /// Set if the error is one of the filesystem conditions in [`PathError`].
    pub condition: Option<PathError>,
    message: String,
    hint: Option<String>,
    source: Option<Arc<Source>>,
}

impl Error {
    /// Creates an error from its text. A new hint is added with [`Self::with_hint`].
    ///
    /// Some errors have no field for a hint, and carry it at the end of their text instead:
    /// `io::Error`, and the public types [`Failure`], `BackendError` and `ConfigError`. If `text`
    /// ends with such a hint, it is split off here.
    pub fn new(code: ErrorCode, text: impl Into<String>) -> Self {
        // Replace `/proc/self/fd/N` in the text with the path that the user knows.
        let text = super::pinned::with_named_paths(text.into());
        let (message, hint) = match text.split_once(HINT_SEPARATOR) {
            Some((message, hint)) => (message, Some(hint.to_owned())),
            None => (text.as_str(), None),
        };
        Self { code, condition: None, message: message.to_owned(), hint, source: None }
    }

    /// Creates an error with the text of `source`. If `source` is already an [`Error`], only its
    /// code is replaced.
    pub fn from_source(code: ErrorCode, source: impl Into<Box<Source>>) -> Self {
        match source.into().downcast::<Self>() {
            Ok(error) => Self { code, ..*error },
            Err(source) => Self::new(code, source.to_string()).caused_by(source),
        }
    }

    #[must_use]
    pub fn caused_by(self, source: impl Into<Box<Source>>) -> Self {
        Self { source: Some(source.into().into()), ..self }
    }

    /// Adds a hint, after any hints that the error already has.
    #[must_use]
    pub fn with_hint(self, hint: impl fmt::Display) -> Self {
        let hint = super::pinned::with_named_paths(hint.to_string());
        let earlier = self.hint.map(|earlier| earlier + HINT_SEPARATOR).unwrap_or_default();
        Self { hint: Some(format!("{earlier}{hint}")), ..self }
    }

    /// Puts `context` and a colon before the message.
    #[must_use]
    pub fn after(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Adds `remark` to the very end of the text, which is the hint if there is one. The result
    /// no longer has a [`PathError`] condition.
    #[must_use]
    pub fn followed_by(mut self, remark: &str) -> Self {
        self.hint.as_mut().unwrap_or(&mut self.message).push_str(remark);
        Self { condition: None, ..self }
    }

    /// Returns the text without the hint.
    pub fn problem(&self) -> &str {
        &self.message
    }

    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Returns the text for a table or an alarm, with the hint after a semicolon.
    pub fn one_line(&self) -> String {
        text_on_one_line(&self.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.hint.iter().try_for_each(|hint| write!(f, "{HINT_SEPARATOR}{hint}"))
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        failed(error)
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        (self.code, &self.message, &self.hint) == (other.code, &other.message, &other.hint)
    }
}

/// Defines a function for each `name: ErrorCode` pair, as a shorthand for [`Error::from_source`].
macro_rules! constructors {
    ($($name:ident: $code:ident),*) => {$(
        /// Returns an error of this kind, from a text or from its source.
        pub fn $name(source: impl Into<Box<Source>>) -> Error {
            Error::from_source(ErrorCode::$code, source)
        }
    )*};
}

constructors!(failed: Failed, usage: Usage, not_found: NotFound, busy: Busy, damaged: Damaged);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn context_keeps_kind_hint_and_source() {
        let error = busy(std::io::Error::other("locked")).with_hint("wait").after("cannot prune");
        assert_eq!(error.to_string(), "cannot prune: locked\nhint: wait");
        assert_eq!(
            (error.code, error.problem(), error.hint()),
            (ErrorCode::Busy, "cannot prune: locked", Some("wait"))
        );
        assert!(failed(error).source.unwrap().is::<std::io::Error>());
    }

    #[test]
    fn remark_ends_the_text() {
        assert_eq!(busy("locked").followed_by("; 2 done"), busy("locked; 2 done"));

        let error = busy("locked").with_hint("wait").followed_by("; 2 done");
        assert_eq!((error.problem(), error.hint()), ("locked", Some("wait; 2 done")));
    }

    #[test]
    fn hint_shows_a_pinned_path_by_name() {
        let directory = std::fs::File::open("/").unwrap();
        let name = std::path::Path::new("/home/ann/photos");
        let identity = crate::types::DirectoryId { device: 0, inode: 1 };
        let pinned = crate::types::pinned::pin_directory(directory.into(), identity, name);

        let error = failed("it is locked").with_hint(format!("remove {}/lock", pinned.display()));
        assert_eq!(error.hint(), Some("remove /home/ann/photos/lock"));
    }

    #[test]
    fn wire_form_keeps_the_parts() {
        let error = PathError::QuotaExceeded.at("/a").with_hint("raise it");
        let wire = serde_json::to_value(&error).unwrap();
        let message = "/a: quota exceeded\nhint: raise it";
        let expected =
            json!({ "code": "failed", "message": message, "condition": "quota exceeded" });
        assert_eq!(wire, expected);
        let received: Error = serde_json::from_value(wire).unwrap();
        assert_eq!(received.condition, Some(PathError::QuotaExceeded));
        assert_eq!(received, error);
    }

    #[test]
    fn condition_is_not_read_from_the_message() {
        let wire = json!({ "code": "failed", "message": "cannot open /a: quota exceeded" });
        let received: Error = serde_json::from_value(wire).unwrap();
        assert_eq!(received.condition, None);
    }
}
