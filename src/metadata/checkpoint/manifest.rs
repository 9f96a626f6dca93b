//! The manifest, which names the files of one checkpoint and their CIDs.
//!
//! The manifest is published last, and a recovery starts from it. It lists a base and the deltas
//! that follow it. It also carries the volume's policies and backends.

use std::collections::BTreeMap;

use cairnfs_base::types::{Cid, Timestamp, VolumeId, WriterId};
use serde::{Deserialize, Serialize};

use crate::error::{MetadataError, Result};

// A release refuses a format that it does not know, so the lowest sufficient format is written.
const ORIGINAL_FORMAT: u32 = 1;
/// Adds the field `policies`.
const FORMAT_WITH_POLICIES: u32 = 2;
/// Marks a tree with snapshots. An older release would allocate new inode numbers after those of
/// the snapshots, which are in a reserved range.
const FORMAT_WITH_SNAPSHOTS: u32 = 3;
/// Marks a tree with restore points, which an older release would not maintain.
const FORMAT_WITH_RESTORE_POINTS: u32 = 4;
/// Marks a tree with ignore rules. An older release would report its ignored files as lost.
const NEWEST_FORMAT: u32 = 5;

/// A file of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// The table name, or `delta`.
    pub table: String,
    /// CID of the file's `UnixFS` DAG (profile unixfs-v1-2025), as text.
    pub cid: String,
    /// Length in bytes.
    pub bytes: u64,
    /// Number of rows.
    pub rows: u64,
    /// Sequence number of the manifest that introduced the file.
    pub sequence: u64,
}

/// The base of a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BaseEntry {
    /// Sequence number of the manifest that introduced the base.
    pub sequence: u64,
    /// One file per table.
    pub files: Vec<FileEntry>,
}

/// Lists the files that make up a volume's metadata at one point in time. Stored as JSON in a raw
/// block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Format version: 1, 2 with `policies`, 3 with snapshots, 4 with restore points, or 5 with
    /// ignore rules.
    pub format: u32,
    /// The volume that this checkpoint belongs to.
    pub volume: VolumeId,
    /// Increases with each manifest of the volume. Journal records take the numbers in between.
    pub sequence: u64,
    /// CID of the previous manifest, as text.
    pub previous: Option<String>,
    /// The full copy of all tables.
    pub base: BaseEntry,
    /// Changes since the base, oldest first.
    pub deltas: Vec<FileEntry>,
    /// The volume's policy, in text form.
    pub policy: String,
    /// Policies by name, in text form.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, String>,
    /// Name of the volume's import profile.
    pub profile: String,
    /// The volume's backends (id and URL, no secrets).
    pub backends: BTreeMap<String, String>,
    /// The writer that created this manifest.
    pub writer: WriterId,
    /// The newest known sequence number of each writer.
    pub versions: BTreeMap<String, u64>,
    /// Creation time.
    pub created: Timestamp,
    /// Number of regular files, for checkpoint listings.
    pub files: u64,
    /// Sum of file sizes.
    pub bytes: u64,
}

impl Manifest {
    pub const FORMAT_WITH_RESTORE_POINTS: u32 = FORMAT_WITH_RESTORE_POINTS;
    pub const FORMAT_WITH_IGNORE_RULES: u32 = NEWEST_FORMAT;

    /// Returns the lowest format for a volume with these named `policies`, and with or without
    /// `snapshots`. Restore points and ignore rules are not considered.
    #[must_use]
    pub fn format_for(policies: &BTreeMap<String, String>, snapshots: bool) -> u32 {
        if snapshots {
            FORMAT_WITH_SNAPSHOTS
        } else if policies.is_empty() {
            ORIGINAL_FORMAT
        } else {
            FORMAT_WITH_POLICIES
        }
    }

    /// Serializes the manifest as JSON.
    ///
    /// # Errors
    /// Fails with `Checkpoint`.
    pub fn encode(&self) -> Result<Vec<u8>> {
        serde_json::to_vec_pretty(self)
            .map_err(|e| MetadataError::Checkpoint(format!("manifest: {e}")))
    }

    /// Parses the output of [`Manifest::encode`]. The format version is checked before any other
    /// field.
    ///
    /// # Errors
    /// Fails with `TooNew` or `Checkpoint`.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }

        let undecodable = |e: serde_json::Error| {
            MetadataError::Checkpoint(format!("cannot decode the manifest: {e}"))
        };
        let head: Head = serde_json::from_slice(bytes).map_err(undecodable)?;
        if head.format > NEWEST_FORMAT {
            return Err(MetadataError::TooNew { found: head.format, supported: NEWEST_FORMAT });
        }
        serde_json::from_slice(bytes).map_err(undecodable)
    }

    /// Returns the base files followed by the deltas.
    pub fn files(&self) -> impl Iterator<Item = &FileEntry> {
        self.base.files.iter().chain(&self.deltas)
    }

    /// Returns the CIDs of all files.
    ///
    /// # Errors
    /// Fails with `Checkpoint` if a CID does not parse.
    pub fn roots(&self) -> Result<Vec<Cid>> {
        let parse = |file: &FileEntry| {
            file.cid.parse().map_err(|e| {
                MetadataError::Checkpoint(format!(
                    "invalid entry `{}` in the manifest: {e}",
                    file.cid
                ))
            })
        };
        self.files().map(parse).collect()
    }

    /// Returns the local file name of a base file or delta.
    #[must_use]
    pub fn local_name(file: &FileEntry) -> String {
        if file.table == "delta" {
            format!("delta-{:012}.parquet", file.sequence)
        } else {
            format!("base-{:012}/{}.parquet", file.sequence, file.table)
        }
    }
}
