//! Requests that export and import CAR archives.
//!
//! The client opens an archive itself, and passes the number of its file descriptor.
//!
//! A *salvage* is an export or import that skips damaged files instead of failing.

pub mod publication;

use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::types::error::{Result, usage};
use serde::{Deserialize, Serialize};

use crate::protocol::request::{Request, request};

/// The newest version of the CAR format.
pub const NEWEST_CAR_VERSION: u8 = 2;

fn check_car_version(version: u8) -> Result<()> {
    if !(1..=NEWEST_CAR_VERSION).contains(&version) {
        return Err(usage("version must be 1 or 2"));
    }
    Ok(())
}

/// Writes a CAR archive of all pins that have a good replica on a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportBackend {
    /// Id of the backend.
    pub id: String,
    /// The client's file descriptor to write to.
    pub fd: i32,
    /// CAR format version: 1 or 2.
    pub version: u8,
}

impl Request for ExportBackend {
    const NAME: &'static str = "backend_export";
    type Response = ExportedBackend;

    fn validate(&self) -> Result<()> {
        check_car_version(self.version)
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Exports a file or directory as a CAR archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Export {
    /// The file or directory to export.
    pub path: Vec<u8>,
    /// The client's file descriptor to write to.
    pub fd: i32,
    /// CAR format version: 1 or 2.
    pub version: u8,
    /// Adds a second root that holds the metadata as Parquet.
    pub metadata: bool,
    /// Puts that metadata ahead of the tree instead, under no root. A daemon that cannot do so
    /// refuses the field, and never writes a plain archive in its place.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leading_metadata: bool,
    /// Leaves out the files that cannot be read, instead of failing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub salvage: bool,
}

impl Request for Export {
    const NAME: &'static str = "export";
    type Response = ExportedTree;

    fn validate(&self) -> Result<()> {
        check_car_version(self.version)
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Where an export puts modes, owners, times, extended attributes and hard links.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MetadataLayout {
    /// Ahead of the tree, whose CID stays the only root.
    #[default]
    Leading,
    SecondRoot,
    /// Nowhere: the archive is plain.
    Omitted,
}

impl Export {
    /// Returns a request without salvage. `version` defaults to 1, which every IPFS tool reads. An
    /// archive with a second root is meant for Cairn alone, and defaults to 2.
    pub fn new(path: Vec<u8>, fd: i32, layout: MetadataLayout, version: Option<u8>) -> Self {
        let metadata = layout == MetadataLayout::SecondRoot;
        let leading_metadata = layout == MetadataLayout::Leading;
        let version = version.unwrap_or(if metadata { 2 } else { 1 });
        Self { path, fd, version, metadata, leading_metadata, salvage: false }
    }

    pub fn layout(&self) -> MetadataLayout {
        match (self.metadata, self.leading_metadata) {
            (true, _) => MetadataLayout::SecondRoot,
            (false, true) => MetadataLayout::Leading,
            (false, false) => MetadataLayout::Omitted,
        }
    }
}

/// Exports a file or directory as Filecoin pieces with a manifest.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportPieces {
    pub path: Vec<u8>,
    /// The client's file descriptor of an empty directory.
    pub fd: i32,
    /// The largest padded size of a piece.
    pub piece_size: u64,
}

request!(ExportPieces, "export_pieces", ExportedPieces, read_only);

/// The response to [`ExportPieces`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportedPieces {
    pub path: String,
    pub cid: String,
    /// Number of pieces written.
    pub pieces: u64,
    /// Bytes of all CARs.
    pub bytes: u64,
    /// The sum of their padded sizes.
    pub padded_bytes: u64,
}

/// Imports one or more CAR archives as one tree.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Import {
    /// Destination of the tree. Must not exist.
    pub path: Vec<u8>,
    /// The client's file descriptor to read from.
    pub fd: i32,
    /// The descriptors of further archives with blocks of the same DAGs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_fds: Vec<i32>,
    /// The CIDs to import, in place of the roots that the archives name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roots: Vec<String>,
    /// Stores each root as one file, a CAR of its DAG.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub as_car: bool,
    /// Leaves out the files that damage affects, instead of failing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub salvage: bool,
}

request!(Import, "import", ImportedTree);

/// The response to [`ExportBackend`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportedBackend {
    /// Id of the backend.
    pub id: String,
    /// CID of the directory that lists the pins.
    pub cid: String,
    /// Number of pins exported.
    pub contents: u64,
    /// Number of blocks written.
    pub blocks: u64,
    /// Bytes written.
    pub bytes: u64,
    pub car_version: u8,
}

/// The response to [`Export`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ExportedTree {
    pub path: String,
    /// CID of the file or directory.
    pub cid: String,
    /// The roots in the header: `cid`, and with [`MetadataLayout::SecondRoot`] the metadata.
    pub roots: Vec<String>,
    /// Number of blocks written.
    pub blocks: u64,
    /// Bytes written.
    pub bytes: u64,
    pub car_version: u8,
    /// The number of policies and quotas in the tree, unless it is plain. An import restores none.
    #[serde(default)]
    pub unrestored_rules: u64,
    /// The files that a salvage has left out.
    #[serde(default)]
    pub damaged: Problems,
}

/// The response to [`Import`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ImportedTree {
    pub path: String,
    /// The archive's first root.
    pub cid: Option<String>,
    /// Number of inodes created.
    pub nodes: u64,
    /// Number of blocks in the archive.
    pub blocks: u64,
    /// Number of DAGs without files, each of which became a CAR file.
    #[serde(default)]
    pub car_files: u64,
    /// The paths that a salvage has left out.
    #[serde(default)]
    pub damaged: Problems,
    /// Defects that were tolerated, and disagreements between the metadata and the tree.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Under `on_degraded=queue` or after damage, why the files lack the copies that their level
    /// requires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
}
