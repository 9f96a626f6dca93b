//! Requests and responses of `cairn gc` and `cairn trash`.
//!
//! Both commands deal with content that no file refers to any more. Until garbage collection
//! deletes its blocks, that content is in the trash, and can be restored by its CID or its last
//! known path.
//!
//! A backend's last whole state is kept while the backend lacks some current files.

use std::collections::BTreeMap;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_replication::Collected;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Reports or deletes unreferenced blocks in the local store and on the backends.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CollectGarbage {
    /// Limits the command to one backend, or to `local` for the local store.
    pub id: Option<String>,
    /// Deletes the blocks instead of only reporting them.
    pub run: bool,
    /// Ignores the grace period, and removes the automatic restore points.
    pub no_grace: bool,
    /// Ends the last whole state of the backend `id`, so that its data can be deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub abandon_whole: bool,
    /// The source of the credentials with which this run accesses the backend `id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<String>,
}

impl Request for CollectGarbage {
    const NAME: &'static str = "gc";
    type Response = GcReport;

    fn validate(&self) -> Result<()> {
        if self.no_grace && !self.run {
            return Err(usage("ignoring the grace period (no-grace) requires a real run (run)"));
        }

        let runs_on_one_backend = self.run && self.id.is_some();
        if self.abandon_whole && !runs_on_one_backend {
            return Err(usage("--abandon-whole requires --run and --backend"));
        }
        if self.auth.is_some() && !runs_on_one_backend {
            return Err(usage("--auth requires --run and --backend"));
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        !self.run
    }
}

/// Lists unreferenced pins that can still be restored.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListTrash {
    /// The cursor returned with the previous page.
    pub after: Option<String>,
    /// Maximum number of results.
    pub limit: usize,
}

request!(ListTrash, "trash_list", TrashPage, read_only);

/// Restores an unreferenced pin as a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreTrash {
    /// CID of the pin.
    pub cid: String,
    /// Destination of the file. Must not exist.
    pub path: Vec<u8>,
}

request!(RestoreTrash, "trash_restore", RestoredFile);

/// Restores the deleted files whose last known path is at or below `path`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreTrashPath {
    pub path: Vec<u8>,
    /// The path that takes the place of `path`. Existing files are never replaced.
    pub to: Option<Vec<u8>>,
}

request!(RestoreTrashPath, "trash_restore_path", RestoredFiles);

/// The response to [`RestoreTrashPath`].
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RestoredFiles {
    /// The destination.
    pub path: String,
    pub files: u64,
    pub bytes: u64,
    /// Number of files that were not restored because their name is in use.
    pub existing: u64,
    /// Number of directories created. They have mode 0700.
    pub directories: u64,
    /// Number of files that were left out, because no reachable location has their content.
    #[serde(default)]
    pub skipped_files: u64,
    /// The first of those files.
    #[serde(default)]
    pub skipped: Vec<String>,
    /// The error that the first of them gave.
    #[serde(default)]
    pub first_cause: Option<String>,
}

/// The result of garbage collection.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = GcResult)]
pub struct GcReport {
    /// Whether the request only reported what it would delete.
    pub dry_run: bool,
    /// The grace period that applied, in seconds.
    pub grace_s: u64,
    /// One pass per location.
    #[serde(rename = "places")]
    pub locations: Vec<GcPass>,
    /// Number of automatic restore points that `no_grace` removed.
    #[serde(default)]
    pub removed_restore_points: u64,
    /// The restore points that are held for a week, and that `abandon_whole` has therefore kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_holds: Vec<String>,
    /// For each backend that is behind, the bytes of earlier versions that its last whole state keeps.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub kept_for_whole_state: BTreeMap<String, u64>,
    /// The part of the job that was not done. The client reports this message as an error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished: Option<String>,
}

/// The result of garbage collection in one location.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
#[schema(as = GcLocation)]
pub enum GcPass {
    Failed {
        backend: String,
        error: String,
        /// The backend's settings or its kind rule out garbage collection, so nothing is amiss.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        exempt: bool,
    },
    Local(LocalGcPass),
    Backend {
        backend: String,
        /// The counters, as in `cairn gc --json`.
        #[serde(flatten)]
        #[schema(value_type = Object)]
        collected: Collected,
    },
}

/// The result of garbage collection in the local store, which has no grace period.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LocalGcPass {
    /// Always `local`.
    pub backend: String,
    /// Bytes evicted from the cache.
    #[serde(default)]
    pub evicted_bytes: u64,
    /// Number of unreferenced blocks.
    pub dead_blocks: u64,
    pub dead_bytes: u64,
    /// Equal to `dead_blocks`.
    pub due_blocks: u64,
    pub due_bytes: u64,
    pub deleted_blocks: u64,
    pub deleted_bytes: u64,
    /// Whether there is more garbage than one pass can handle.
    pub more: bool,
    /// Explains why some unreferenced blocks may remain.
    #[serde(rename = "stays")]
    pub retention_note: String,
}

/// The response to [`ListTrash`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TrashPage {
    /// Unreferenced pins in CID order.
    pub contents: Vec<TrashEntry>,
    /// The cursor of the next page, if there may be one.
    pub next: Option<String>,
}

/// An unreferenced pin that can be restored.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct TrashEntry {
    pub cid: String,
    /// File size in bytes.
    pub size: u64,
    /// The locations that hold a good replica.
    pub copies: Vec<String>,
    /// Time of the last access, in seconds since the Unix epoch.
    pub last_used_s: i64,
    /// Time at which the last file with this content was deleted or overwritten, in seconds since
    /// the Unix epoch, or 0 if unknown. If `path` is null, it may be the later time at which the
    /// local copy was collected.
    #[serde(default)]
    pub deleted_s: i64,
    /// The file's last known path. Null if no restore point or local checkpoint records it.
    #[serde(default)]
    pub path: Option<String>,
    /// The same path exactly, percent-encoded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub href: Option<String>,
}

/// The response to [`RestoreTrash`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RestoredFile {
    pub path: String,
    pub cid: String,
    /// File size in bytes.
    pub size: u64,
    /// Number of verified or claimed replicas.
    pub copies_elsewhere: usize,
}
