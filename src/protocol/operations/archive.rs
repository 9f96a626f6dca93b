//! Requests that export and import CAR archives.

use serde::{Deserialize, Serialize};

use crate::protocol::request::Request;

/// Writes a CAR archive of all pins that have a good replica on a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExportBackend {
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

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Exports a file or directory as a CAR archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Export {
    /// The file or directory to export.
    pub path: Vec<u8>,
    /// The client's file descriptor to write to.
    pub fd: i32,
    /// CAR format version: 1 or 2.
    pub version: u8,
    /// Adds a second root that holds the metadata as Parquet.
    pub metadata: bool,
}

impl Request for Export {
    const NAME: &'static str = "export";
    type Response = ExportedTree;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Imports a CAR archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Import {
    /// Destination of the tree. Must not exist.
    pub path: Vec<u8>,
    /// The client's file descriptor to read from.
    pub fd: i32,
}

impl Request for Import {
    const NAME: &'static str = "import";
    type Response = ImportedTree;
}

/// The response to [`ExportBackend`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ExportedBackend {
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
pub(crate) struct ExportedTree {
    pub path: String,
    /// CID of the file or directory.
    pub cid: String,
    /// `cid`, followed by the root of the metadata if it was requested.
    pub roots: Vec<String>,
    /// Number of blocks written.
    pub blocks: u64,
    /// Bytes written.
    pub bytes: u64,
    pub car_version: u8,
    /// With `metadata`, the number of policies and quotas in the tree. An import restores none.
    #[serde(default)]
    pub unrestored_rules: u64,
}

/// The response to [`Import`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ImportedTree {
    pub path: String,
    /// The archive's first root.
    pub cid: Option<String>,
    /// Number of inodes created.
    pub nodes: u64,
    /// Number of blocks in the archive.
    pub blocks: u64,
}
