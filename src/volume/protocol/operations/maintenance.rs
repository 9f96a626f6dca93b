//! Requests of `cairn checkpoint`, `cairn fsck` and `cairn cache`, and the download of all files.
//!
//! When the local store is a cache, it evicts data that the backends have. The files of a kept path
//! are exempt, so that they can be used offline.

use cairnfs_replication::CheckpointStatus;
use serde::{Deserialize, Serialize};

use crate::protocol::request::{Request, request};

/// Writes a checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteCheckpoint {
    /// Writes a full base checkpoint instead of a delta.
    pub base: bool,
    /// Writes it immediately instead of waiting for the next interval.
    pub now: bool,
}

request!(WriteCheckpoint, "checkpoint", CheckpointStatus);

/// Checks the consistency of the volume.
#[derive(Debug, Clone, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(as = FsckRequest)]
pub struct Fsck {
    /// Repairs problems where possible. The volume must not be mounted or served.
    pub repair: bool,
    /// Rehashes every block in the local store.
    pub deep: bool,
}

impl Request for Fsck {
    const NAME: &'static str = "fsck";
    type Response = FsckReport;

    fn is_read_only(&self) -> bool {
        !self.repair
    }
}

/// Downloads all files into the local store.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FetchAll {}

request!(FetchAll, "fetch", Fetched, read_only);

/// Downloads the files at or below a path into the local store.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmCache {
    pub path: Vec<u8>,
    /// Also keeps the path, so that its files are never evicted.
    pub keep: bool,
}

request!(WarmCache, "cache_warm", CachedPath, read_only);

/// Stops keeping the files at or below a path, and evicts them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DropFromCache {
    pub path: Vec<u8>,
}

request!(DropFromCache, "cache_drop", DroppedPath, read_only);

/// Lists the paths that the cache keeps.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListKept {}

request!(ListKept, "cache_list", KeptInCache, read_only);

/// The response to [`Fsck`]. If problems remain, the request fails instead.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FsckReport {
    pub problems: u64,
    pub repaired: u64,
    pub remaining: u64,
    /// Whether every block was rehashed.
    pub deep: bool,
    /// Descriptions of the first problems.
    pub details: Vec<String>,
    /// Size of the unreferenced local blocks, or `None` if damage prevents finding them.
    pub reclaimable_bytes: Option<u64>,
    /// Describes the metadata rebuild, if the client ran one before the check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebuilt: Option<String>,
}

/// The response to [`FetchAll`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Fetched {
    /// Number of distinct file contents that are referenced.
    pub contents: u64,
    /// Number of blocks downloaded.
    pub blocks: u64,
}

/// The response to [`WarmCache`]. It counts the files at or below a path, except those whose data
/// is entirely in the metadata.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CachedPath {
    pub path: String,
    pub files: u64,
    pub bytes: u64,
}

/// The response to [`DropFromCache`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DroppedPath {
    pub path: String,
    pub evicted_bytes: u64,
    /// Number of files that still have data in the cache.
    pub remaining_files: u64,
}

/// The response to [`ListKept`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeptInCache {
    pub kept: Vec<KeptPath>,
}

/// A kept file or folder, counted like a [`CachedPath`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KeptPath {
    pub path: String,
    pub files: u64,
    pub bytes: u64,
    /// Number of files that are not completely on this disk.
    pub missing_files: u64,
}
