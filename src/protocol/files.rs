//! Responses that list directories and search for files.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::pins::Pin;

/// A page of a directory, or of what was found below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Tree {
    /// The directory, from the volume's root.
    pub path: String,
    /// In the order in which they were made.
    pub entries: Vec<Entry>,
    /// `after` of the next page; null at the end.
    pub next: Option<String>,
}

/// What a directory has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Entry {
    /// Its name, for people: bytes that are no UTF-8 are replaced.
    pub name: String,
    /// From the volume's root, for people.
    pub path: String,
    /// The same, as it stands behind `/api/files/` and `path=`.
    pub href: String,
    /// `file`, `directory`, `symlink`, ...
    pub kind: String,
    /// Bytes.
    pub size: u64,
    /// When its content changed; RFC 3339.
    pub modified: String,
    /// What was last committed of a file, with its copies; null for what has no blocks.
    pub pin: Option<Pin>,
}

/// What a question in SQL found.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Found {
    /// Names of the columns.
    pub columns: Vec<String>,
    /// Numbers, texts and nulls.
    pub rows: Vec<Vec<Value>>,
    /// There are more rows.
    pub more: bool,
}
