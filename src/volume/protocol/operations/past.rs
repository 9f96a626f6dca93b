//! Requests that find deleted files, browse earlier states and prepare a restore.
//!
//! A [`Moment`] identifies an earlier state: a snapshot of a directory, or a restore point of the
//! whole volume. A *restore in place* writes that state over the current files, instead of beside
//! them.

use std::collections::BTreeMap;

use cairnfs_archive::backup::keys::Credentials;
use cairnfs_base::types::FileKind;
use cairnfs_base::types::input::zoneless::ZonelessTime;
use serde::{Deserialize, Serialize};

use super::restore_points::Moment;
use crate::protocol::request::request;

/// Lists the restore points and the snapshots that cover a path, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListMoments {
    pub path: Vec<u8>,
}

request!(ListMoments, "list_moments", Vec<Moment>, read_only);

/// Checks that a time without a zone selects one state in all of the caller's readings. The
/// response is a name or a time that selects that state without a doubt.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResolveTime {
    pub time: ZonelessTime,
}

request!(ResolveTime, "resolve_time", String, read_only);

/// Lists a directory as it was at a moment.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrowsePast {
    pub path: Vec<u8>,
    /// Defaults to the last state before the directory's deletion.
    pub at: Option<String>,
    pub after: Option<String>,
    pub limit: u16,
}

request!(BrowsePast, "browse_past", PastDirectory, read_only);

/// Lists the deleted paths that still exist in a restore point, newest first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListDeleted {
    /// List only the entries of this directory.
    pub directory: Option<Vec<u8>>,
    /// List the names that contain this text. Without it, a deleted directory stands for its
    /// entries.
    pub name: Option<String>,
    pub limit: u16,
}

request!(ListDeleted, "list_deleted", DeletedPaths, read_only);

/// Reports what a restore in place would change.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviewRestore {
    pub path: Vec<u8>,
    /// Defaults to the last state before the path's deletion.
    pub at: Option<String>,
    pub keys: Credentials,
}

request!(PreviewRestore, "preview_restore", RestorePreview, read_only);

/// Finds an unused path for a restored copy, as close to `path` as possible.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuggestDestination {
    pub path: Vec<u8>,
}

request!(SuggestDestination, "suggest_destination", Destination, read_only);

/// The response to [`SuggestDestination`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Destination {
    /// An unused path in an existing directory. It is valid UTF-8, so a form can display it.
    pub unused: String,
    /// Whether the requested path exists.
    pub is_taken: bool,
}

/// The effect of a restore in place on one path. The most serious come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// The earlier content is no longer stored.
    Lost,
    /// The current file is immutable or append-only.
    Protected,
    /// A directory has the file's name now. It is replaced only if newer names are deleted.
    Blocked,
    Replaced,
    Recreated,
    /// Only the attributes differ.
    Attributes,
    /// The path did not exist then.
    Newer,
}

/// A directory entry in an earlier state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PastEntry {
    /// From the volume's root, without a leading slash.
    pub path: Vec<u8>,
    pub kind: FileKind,
    pub size: u64,
    /// Modification time (RFC 3339).
    pub modified: String,
    /// What restoring the entry would do, or `None` if it is unchanged. The entries of a directory
    /// are not compared.
    pub effect: Option<Effect>,
}

/// The response to [`BrowsePast`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PastDirectory {
    pub at: Moment,
    /// The path at which the mount shows this earlier state of the directory, or `None` if the
    /// directory did not exist then.
    pub shown_at: Option<Vec<u8>>,
    pub exists_now: bool,
    /// Number of names in the path of the folder that the state is of. It has nothing above that.
    pub top_depth: usize,
    pub entries: Vec<PastEntry>,
    pub next: Option<String>,
}

/// A deleted path.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeletedPath {
    pub entry: PastEntry,
    /// The time of the last restore point that has it (RFC 3339).
    pub last_seen: String,
}

/// The response to [`ListDeleted`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeletedPaths {
    pub paths: Vec<DeletedPath>,
    pub has_more: bool,
    /// Whether automatic restore points are enabled.
    pub is_recording: bool,
}

/// The paths on which a restore has one effect.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AffectedPaths {
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// The first few paths, in printable form. A directory's path ends with `/`.
    pub first: Vec<String>,
}

/// The response to [`PreviewRestore`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RestorePreview {
    pub from: Moment,
    pub effects: BTreeMap<Effect, AffectedPaths>,
    /// The tree is too large to compare in one request, so the counts are lower bounds.
    pub is_partial: bool,
}
