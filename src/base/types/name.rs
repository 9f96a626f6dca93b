//! The name of a directory entry.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The prefix of a *hidden* name, under which an import, an upload or a restore builds its entry.
/// The kernel must not cache such names, because they are removed without its knowledge.
pub const HIDDEN: &str = ".cairn-import-";

/// One component of a path: 1 to 255 bytes without `/` or NUL, not `.` or `..`.
/// Any other byte is allowed; a name need not be UTF-8.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Vec<u8>", into = "Vec<u8>")]
pub struct Name(Vec<u8>);

/// The reason why a byte string is not a valid [`Name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// Over 255 bytes (ENAMETOOLONG).
    #[error("a name must be at most 255 bytes long")]
    TooLong,
    /// Empty, `.`, `..`, or containing `/` or NUL (EINVAL).
    #[error("a name must not be empty, `.` or `..`, or contain `/` or NUL")]
    Malformed,
}

impl Name {
    /// The longest name, in bytes (Linux `NAME_MAX`).
    pub const MAX_LEN: usize = 255;

    /// Validates `bytes` as a name.
    ///
    /// # Errors
    /// Returns the [`InvalidName`] rule that was violated.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Result<Self, InvalidName> {
        let bytes = bytes.into();
        if bytes.len() > Self::MAX_LEN {
            return Err(InvalidName::TooLong);
        }
        let special = bytes.is_empty() || bytes == b"." || bytes == b"..";
        if special || bytes.iter().any(|b| matches!(b, 0 | b'/')) {
            return Err(InvalidName::Malformed);
        }
        Ok(Self(bytes))
    }

    /// Returns a new hidden name.
    #[doc(hidden)]
    pub fn hidden() -> Self {
        Self(format!("{HIDDEN}{}", Uuid::new_v4()).into_bytes())
    }

    /// Returns whether the name comes from [`Self::hidden`], so that its entry is incomplete.
    #[doc(hidden)]
    pub fn is_hidden(&self) -> bool {
        self.0.strip_prefix(HIDDEN.as_bytes()).is_some_and(|id| Uuid::try_parse_ascii(id).is_ok())
    }

    /// Returns the name as a byte slice.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Converts the name into its bytes.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

impl TryFrom<Vec<u8>> for Name {
    type Error = InvalidName;

    fn try_from(bytes: Vec<u8>) -> Result<Self, Self::Error> {
        Self::new(bytes)
    }
}

impl From<Name> for Vec<u8> {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}
