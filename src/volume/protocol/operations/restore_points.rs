//! Requests and responses of `cairn versions`, `cairn find`, `cairn diff` and `cairn restore`.
//!
//! A request selects a saved state with a *moment*: a time, a name from `cairn versions`, or `now`.
//! A restore *in place* writes that state over the current files. The `keys` of a request are tried
//! on the encrypted backup targets for which the volume has none.

use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::copy::rules::NewerNames;
use cairnfs_base::types::counted;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::exact_local_time;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// The largest [`CompareTrees::limit`] and [`FindNames::limit`].
pub const MAX_CHANGES: u32 = 200_000;

/// The name of the current tree.
pub const NOW: &str = "now";
/// The name that selects a snapshot which is called [`NOW`]. No snapshot's own name has a slash.
pub const SNAPSHOT_NOW: &str = ".snapshots/now";

/// Returns the moment that selects the snapshot `name`.
pub fn snapshot_moment(name: &str) -> &str {
    if name == NOW { SNAPSHOT_NOW } else { name }
}

/// Lists the earlier versions of a path.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListVersions {
    pub path: Vec<u8>,
    /// Lists the backups as the volume last saw them, and contacts no target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_local: bool,
    /// Lists a directory only for the states in which something in it differs from the next.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub compares_directories: bool,
    #[serde(default, skip_serializing_if = "Credentials::is_empty")]
    pub keys: Credentials,
}

request!(ListVersions, "versions", Versions, read_only);

/// Searches the names of the current tree and of every saved state.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FindNames {
    /// A part of a name, or a pattern for a whole name.
    pub pattern: String,
    /// The folder to search.
    pub path: Vec<u8>,
    /// Maximum number of paths to list.
    pub limit: u32,
    pub keys: Credentials,
}

impl Request for FindNames {
    const NAME: &'static str = "find";
    type Response = FoundNames;

    fn validate(&self) -> Result<()> {
        if self.pattern.is_empty() || self.pattern.contains('/') {
            return Err(usage("the pattern must be a name or a part of one, without a slash")
                .with_hint(
                    "give the folder separately, as in `cairn find '*.jpg' ~/data/photos`",
                ));
        }
        check_limit(self.limit)
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

fn check_limit(limit: u32) -> Result<()> {
    if limit > MAX_CHANGES {
        return Err(usage(format!("the limit can be at most {MAX_CHANGES}")));
    }
    Ok(())
}

/// Lists the paths that differ between two moments.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompareTrees {
    pub from: String,
    pub to: String,
    pub path: Vec<u8>,
    /// Maximum number of changes to list. All are counted.
    pub limit: u32,
    #[serde(default, skip_serializing_if = "Credentials::is_empty")]
    pub keys: Credentials,
}

impl Request for CompareTrees {
    const NAME: &'static str = "diff";
    type Response = Differences;

    fn validate(&self) -> Result<()> {
        check_limit(self.limit)
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Restores a path as it was at a moment.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePath {
    pub path: Vec<u8>,
    /// The moment to restore. `None` selects the last version of a path that has been deleted.
    pub at: Option<String>,
    /// A destination that does not exist. If `None`, the path is restored in place.
    pub to: Option<Vec<u8>>,
    /// In a restore in place, also removes the entries that did not exist at that moment.
    pub delete: bool,
    /// Keeps those entries, even if files are replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_newer: bool,
    /// Brings back only the names that no longer exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_deleted: bool,
    /// Replaces only the files that were last changed before this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_before: Option<String>,
    #[serde(default, skip_serializing_if = "Credentials::is_empty")]
    pub keys: Credentials,
}

impl RestorePath {
    pub fn newer_names(&self) -> Result<NewerNames> {
        NewerNames::of_options(self.delete, self.keep_newer)
    }
}

impl Request for RestorePath {
    const NAME: &'static str = "restore";
    type Response = RestoredPath;

    fn validate(&self) -> Result<()> {
        if self.delete && self.to.is_some() {
            return Err(usage("delete applies only to a restore in place; omit the destination"));
        }
        if self.delete && (self.only_deleted || self.changed_before.is_some()) {
            return Err(usage("a restore of only some of the files deletes nothing"));
        }
        self.newer_names().map(drop)
    }
}

/// Copies the version that [`RestorePath`] would restore to a directory outside the volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportVersion {
    pub path: Vec<u8>,
    pub at: Option<String>,
    /// The client's descriptor of the directory that receives the copy.
    pub directory_fd: i32,
    /// The client's path of the copy, whose last name it gets.
    pub to: Vec<u8>,
    pub keys: Credentials,
}

request!(ExportVersion, "export_version", RestoredPath, read_only);

/// Writes a version of a file, or a tar archive of any other path, to a file descriptor of the
/// client. It is for HTTP clients, and so reads no backups of other volumes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DownloadVersion {
    pub path: Vec<u8>,
    pub at: Option<String>,
    pub as_tar: bool,
    pub fd: i32,
    pub keys: Credentials,
}

request!(DownloadVersion, "download_version", (), read_only);

/// Returns the name of a restore point that has the current tree, and creates one if need be.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SaveUndoPoint {}

request!(SaveUndoPoint, "save_undo_point", String);

/// Where a state is stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum StateSource {
    #[default]
    Current,
    RestorePoint,
    Snapshot,
    Trash,
    Backup,
    /// A backup that another volume has made in one of this volume's targets. Only its name selects
    /// it.
    OtherVolume,
}

/// A saved state, or the current tree.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Moment {
    /// The name that selects it, or `now`.
    pub name: String,
    /// The time that it shows (RFC 3339).
    pub time: String,
    #[serde(default)]
    pub source: StateSource,
    /// The target that holds a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
}

impl std::fmt::Display for Moment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", exact_local_time(&self.time), self.name)
    }
}

impl Moment {
    /// Says where the state is stored.
    pub fn describe_source(&self) -> String {
        let target = self.target.as_deref().unwrap_or_default();
        match self.source {
            StateSource::Current => "current".into(),
            StateSource::RestorePoint => "restore point".into(),
            StateSource::Snapshot => "snapshot".into(),
            StateSource::Trash => "trash".into(),
            StateSource::Backup => format!("backup in {target}"),
            StateSource::OtherVolume => format!("another volume's backup in {target}"),
        }
    }
}

/// A path whose name matches a search.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FoundName {
    /// Path from the volume's root.
    pub path: String,
    /// The newest state that has it.
    pub at: Moment,
    pub kind: String,
    /// Size of a file.
    pub size: Option<u64>,
}

/// The response to [`FindNames`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FoundNames {
    /// In path order.
    pub paths: Vec<FoundName>,
    /// Whether more paths match than the limit allows.
    pub has_more: bool,
    /// The backup targets that cannot be read, each with what to do.
    pub notes: Vec<String>,
}

/// One state of a path.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PathVersion {
    /// The last moment at which the path had this state.
    pub at: Moment,
    /// The path that it had then, if it has been renamed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_path: Option<String>,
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
    /// Oldest first; the last is the current state. By default, a directory is listed for every
    /// moment.
    pub versions: Vec<PathVersion>,
    /// Seconds between automatic restore points, or 0 if they are off.
    pub interval_s: u64,
    /// The backup targets that cannot be read, each with what to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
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
    /// The backup targets that cannot be read, each with what to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Differences {
    pub fn count(&mut self, change: ChangeKind) {
        match change {
            ChangeKind::Added => self.added += 1,
            ChangeKind::Removed => self.removed += 1,
            ChangeKind::Modified => self.modified += 1,
            ChangeKind::Attributes => self.attributes += 1,
        }
    }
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
    /// Number of ignored names that were left as they are. A directory counts once.
    #[serde(default)]
    pub ignored: u64,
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
    /// The path that was restored, if it has been renamed since that moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_path: Option<String>,
    /// Number of files that stayed as they are, because the restore was limited to others.
    #[serde(default)]
    pub existing: u64,
    /// Number of attributes that could not be set.
    #[serde(default)]
    pub unset_attributes: u64,
    /// Why the first of the lost files cannot be read, if its source has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_cause: Option<String>,
    /// What else the user should know, such as a backup target that cannot be read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl RestoredPath {
    /// Returns a clause that explains why files were skipped. It is empty if none were.
    pub fn omission(&self) -> String {
        let files = |count| counted(count, "file", "files");
        let no_longer_stored = self.lost_files.saturating_sub(self.unreachable_files);
        let mut clauses = Vec::new();
        if no_longer_stored > 0 {
            let files = files(no_longer_stored);
            clauses.push(match &self.first_cause {
                Some(cause) => format!("the content of {files} cannot be read ({cause})"),
                None => format!("the content of {files} is no longer stored"),
            });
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
