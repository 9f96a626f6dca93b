//! Requests and responses of `cairn conflict`.

use serde::{Deserialize, Serialize};

/// A request about a conflict. `id` may be omitted if there is only one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum ConflictRequest {
    /// Lists the first `limit` differences at or below `path`.
    Compare { id: Option<String>, path: Vec<u8>, limit: usize },
    /// Builds a volume folder with the other side, for a read-only mount.
    Checkout { id: Option<String> },
    /// Keeps this side.
    Discard { id: Option<String> },
}

/// How a path differs between the two sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Difference {
    OnlyMine,
    OnlyTheirs,
    Content,
    Attributes,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DifferingPath {
    pub difference: Difference,
    /// A directory that exists on only one side ends in `/` and represents its whole subtree.
    pub path: String,
}

/// The response to [`ConflictRequest::Compare`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Comparison {
    pub id: String,
    pub total: u64,
    pub differences: Vec<DifferingPath>,
}
