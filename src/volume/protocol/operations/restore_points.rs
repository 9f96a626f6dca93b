//! Requests and responses of `cairn versions`, `cairn diff` and `cairn restore`.
//!
//! A request selects a state with a *moment*: a time, the name of a restore point or a snapshot, or
//! `now`. A restore *in place* writes that state over the current files.

use cairnfs_base::types::counted;
use cairnfs_base::types::error::{Result, usage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// The largest [`CompareTrees::limit`].
pub const MAX_CHANGES: u32 = 200_000;

/// Lists the earlier versions of a path.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListVersions {
    pub path: Vec<u8>,
}

request!(ListVersions, "versions", Versions, read_only);

/// Lists the paths that differ between two moments.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompareTrees {
    pub from: String,
    pub to: String,
    pub path: Vec<u8>,
    /// Maximum number of changes to list. All are counted.
    pub limit: u32,
}

impl Request for CompareTrees {
    const NAME: &'static str = "diff";
    type Response = Differences;

    fn validate(&self) -> Result<()> {
        if self.limit > MAX_CHANGES {
            return Err(usage(format!("the limit can be at most {MAX_CHANGES}")));
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Restores a path as it was at a moment.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePath {
    pub path: Vec<u8>,
    /// The moment to restore. `None` selects the last version of a path that has been deleted.
    pub at: Option<String>,
    /// A destination that does not exist. If `None`, the path is restored in place.
    pub to: Option<Vec<u8>>,
    /// In a restore in place, also removes the entries that did not exist at that moment.
    pub delete: bool,
}

impl Request for RestorePath {
    const NAME: &'static str = "restore";
    type Response = RestoredPath;

    fn validate(&self) -> Result<()> {
        if self.delete && self.to.is_some() {
            return Err(usage("delete applies only to a restore in place; omit the destination"));
        }
        Ok(())
    }
}

/// Finds the version that [`RestorePath`] would restore, for a copy out of the mount.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocateVersion {
    pub path: Vec<u8>,
    pub at: Option<String>,
}

request!(LocateVersion, "locate_version", LocatedVersion, read_only);

/// The response to [`LocateVersion`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LocatedVersion {
    /// Where the mount shows it, from the volume's root.
    pub path: Vec<u8>,
    /// The file counts and size of that version.
    pub report: RestoredPath,
}

/// A restore point, a snapshot or the current tree.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Moment {
    /// The name that selects it, or `now`.
    pub name: String,
    /// The time that it shows (RFC 3339).
    pub time: String,
}

/// One state of a path.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PathVersion {
    /// The last moment at which the path had this state.
    pub at: Moment,
    /// `file`, `directory`, `symlink` and so on, or `deleted`.
    pub kind: String,
    /// Size of a file.
    pub size: Option<u64>,
    /// Modification time (RFC 3339).
    pub modified: Option<String>,
    /// Content of a file that is not empty.
    pub cid: Option<String>,
    /// False if the content is no longer stored, or the path did not exist.
    pub restorable: bool,
    /// The path is a directory, and the restore point has lost some files, which may be in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// The response to [`ListVersions`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Versions {
    pub path: String,
    /// Oldest first; the last is the current state. A directory is listed for every moment.
    pub versions: Vec<PathVersion>,
    /// Seconds between automatic restore points, or 0 if they are off.
    pub interval_s: u64,
}

/// The way in which a path differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    Added,
    Removed,
    /// The content or the type differs.
    Modified,
    /// Only the mode, owner, extended attributes or a file's modification time differ.
    Attributes,
}

/// A path that differs.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ChangedPath {
    pub change: ChangeKind,
    /// Path from the volume's root. That of a directory ends with `/`.
    pub path: String,
    /// Sizes of a file before and after.
    pub old_size: Option<u64>,
    pub new_size: Option<u64>,
}

/// The response to [`CompareTrees`].
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Differences {
    pub from: Moment,
    pub to: Moment,
    /// The first changes, in path order.
    pub changes: Vec<ChangedPath>,
    /// The number of paths per kind of change.
    pub added: u64,
    pub removed: u64,
    pub modified: u64,
    pub attributes: u64,
}

/// The response to [`RestorePath`].
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RestoredPath {
    /// The destination.
    pub path: String,
    pub from: Moment,
    /// Number of files, symlinks and special nodes created, including the replacements.
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Number of existing names that were replaced.
    pub replaced: u64,
    /// Number of newer names that were removed. A directory counts once.
    pub removed: u64,
    /// Number of newer names that were kept. A directory counts once.
    pub kept: u64,
    /// Number of files that were left out, because their content cannot be read.
    pub lost_files: u64,
    /// The first of those files.
    pub lost: Vec<String>,
    /// Number of those files that an unreachable backend has. The others are no longer stored.
    #[serde(default)]
    pub unreachable_files: u64,
    /// The ids of such backends.
    #[serde(default)]
    pub unreachable_backends: Vec<String>,
    /// Number of files that were not restored because a directory has their name now.
    pub blocked: u64,
    /// The restore point that has the state before a restore in place.
    pub undo: Option<String>,
}

impl RestoredPath {
    /// Returns a clause that explains why files were skipped. It is empty if none were.
    pub fn omission(&self) -> String {
        let files = |count| counted(count, "file", "files");
        let no_longer_stored = self.lost_files.saturating_sub(self.unreachable_files);
        let mut clauses = Vec::new();
        if no_longer_stored > 0 {
            clauses.push(format!("the content of {} is no longer stored", files(no_longer_stored)));
        }

        if self.unreachable_files > 0 {
            clauses.push(format!(
                "the content of {} is on an unreachable backend ({})",
                files(self.unreachable_files),
                self.unreachable_backends.join(", ")
            ));
        }
        clauses.join(", and ")
    }
}
