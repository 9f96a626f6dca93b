//! Requests and responses of `cairn snapshot`.
//!
//! The commands also treat a pinned restore point as a snapshot.

use serde::{Deserialize, Serialize};

use crate::protocol::request::request;
use crate::protocol::text_or_bytes;

/// Takes a snapshot of a directory.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CreateSnapshotRequest)]
pub struct CreateSnapshot {
    /// Name of the snapshot (default: the current time).
    pub name: Option<String>,
    /// Directory relative to the volume root (default: the root).
    #[serde(default, deserialize_with = "text_or_bytes::path")]
    #[schema(value_type = String)]
    pub path: Vec<u8>,
}

request!(CreateSnapshot, "snapshot.create", Snapshot);

/// Lists all snapshots, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListSnapshots {}

request!(ListSnapshots, "snapshot.list", Snapshots, read_only);

/// Describes a snapshot, including the size of the data that only it retains.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShowSnapshot {
    /// Name of the snapshot.
    pub name: String,
}

request!(ShowSnapshot, "snapshot.show", SnapshotDetails, read_only);

/// Removes a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveSnapshot {
    /// Name of the snapshot.
    pub name: String,
}

request!(RemoveSnapshot, "snapshot.remove", RemovedSnapshot);

/// Copies files from a snapshot into the live tree.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreSnapshot {
    /// Name of the snapshot.
    pub name: String,
    /// Path to restore, relative to the snapshot's root, or empty for everything.
    pub path: Vec<u8>,
    /// Destination path. Must not exist.
    pub to: Vec<u8>,
}

request!(RestoreSnapshot, "snapshot.restore", RestoredTree);

/// Protects a scheduled snapshot or a restore point from removal, or ends that protection.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HoldSnapshot {
    pub name: String,
    pub held: bool,
}

request!(HoldSnapshot, "snapshot.hold", HeldSnapshot);

/// The response to [`HoldSnapshot`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HeldSnapshot(pub Snapshot);

/// A snapshot and the size of its tree.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Snapshot {
    pub name: String,
    /// Creation time (RFC 3339).
    pub created: String,
    /// Path of the source directory.
    pub path: String,
    /// Number of files, symlinks and special nodes.
    pub files: u64,
    pub directories: u64,
    /// Sum of file sizes.
    pub bytes: u64,
    /// It is stored as a restore point, and does not appear in `.snapshots`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restore_point: bool,
    /// The schedule that created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// It is protected from expiry and removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub held: bool,
    /// Some of its files are stored nowhere.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// The response to [`ListSnapshots`].
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Snapshots {
    pub snapshots: Vec<Snapshot>,
}

/// The response to [`ShowSnapshot`].
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SnapshotDetails {
    #[serde(flatten)]
    pub snapshot: Snapshot,
    /// A lower bound on the size of the data that only this snapshot references.
    #[serde(rename = "alone_bytes")]
    pub exclusive_bytes: u64,
}

/// The response to [`RemoveSnapshot`].
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RemovedSnapshot {
    /// Name of the snapshot.
    pub removed: String,
}

/// The response to [`RestoreSnapshot`].
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RestoredTree {
    /// The destination.
    pub path: String,
    /// Number of files, symlinks and special nodes.
    pub files: u64,
    pub directories: u64,
    /// Sum of file sizes.
    pub bytes: u64,
}
