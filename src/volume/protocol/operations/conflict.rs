//! Requests and responses of `cairn conflict`.
//!
//! A conflict's two *sides* are this volume's tree ("mine") and the other copy's ("theirs"). Both
//! are kept until the user chooses.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::status::safety::ConflictSummary;
use crate::protocol::request::request;

/// Lists the differences between the two sides.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompareConflict {
    /// Id of the conflict. May be omitted if there is only one.
    pub id: Option<String>,
    /// Root of the subtree to compare.
    pub path: Vec<u8>,
    /// Maximum number of differences listed.
    pub limit: usize,
}

request!(CompareConflict, "conflict.compare", Comparison, read_only);

/// Builds a volume directory with the other side, for a read-only mount.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckoutConflict {
    /// Id of the conflict. May be omitted if there is only one.
    pub id: Option<String>,
}

request!(CheckoutConflict, "conflict.checkout", Checkout, read_only);

/// Resolves a conflict by discarding the other side.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiscardConflict {
    /// Id of the conflict. May be omitted if there is only one.
    pub id: Option<String>,
}

request!(DiscardConflict, "conflict.discard", Resolution);

/// Resolves a conflict by copying the other side's state over that of a mounted volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdoptConflict {
    /// Id of the conflict. May be omitted if there is only one.
    pub id: Option<String>,
}

request!(AdoptConflict, "conflict.adopt", Resolution);

/// How a path differs between the two sides of a conflict. "Mine" is this volume's tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Difference {
    OnlyMine,
    OnlyTheirs,
    Content,
    Attributes,
}

/// A path that differs between the two sides.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DifferingPath {
    pub difference: Difference,
    /// A directory that exists on only one side ends in `/` and represents its whole subtree.
    pub path: String,
}

/// The response to [`CompareConflict`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Comparison {
    pub id: String,
    pub total: u64,
    pub differences: Vec<DifferingPath>,
}

/// The response to [`CheckoutConflict`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Checkout {
    pub id: String,
    /// The volume directory that holds the other side.
    pub volume: PathBuf,
}

/// The side that a resolution kept.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeptSide {
    Mine,
    Theirs,
}

/// A resolved conflict.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Resolution {
    pub id: String,
    pub kept: KeptSide,
    /// The names under which a cluster has received the other side's snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<String>,
}

/// Lists the unresolved conflicts.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListConflicts {}

request!(ListConflicts, "conflict.list", Conflicts, read_only);

/// The response to [`ListConflicts`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Conflicts {
    pub conflicts: Vec<ConflictSummary>,
    /// The unacknowledged changes of a cluster's former leaders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<ConflictSummary>,
}
