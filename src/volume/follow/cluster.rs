//! Remembers the cluster that a volume folder belongs to.
//!
//! Each mount in a cluster saves its options in `cluster/mount.json`, so that they are known later
//! without being given again.

use std::fs::File;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Error, Result, failed};
use serde::{Deserialize, Serialize};

use crate::protocol::operations::status::cluster::ClusterRole;

/// The subdirectory with a node's cluster state. Only a volume that has been mounted in a cluster
/// has it.
pub const NODE_FOLDER: &str = "cluster";
const FILE: &str = "mount.json";

/// The options with which a node joins its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RememberedCluster {
    /// The cluster's URL. It names the sources of credentials, and holds no secret.
    pub url: String,
    pub role: ClusterRole,
    /// The `file://` URL of the node's store.
    pub store: Option<String>,
    /// Whether the node was mounted with `writes=forward`.
    pub forwards: bool,
    /// The mount's flags, such as `nosuid`, that limit what the other nodes' files can do here.
    pub restrictions: Vec<String>,
}

fn path_in(dir: &Path) -> PathBuf {
    dir.join(NODE_FOLDER).join(FILE)
}

fn file_error(path: &Path, cause: impl std::fmt::Display) -> Error {
    failed(format!("{}: {cause}", path.display()))
}

impl RememberedCluster {
    /// Reads the options from the volume folder `dir`. Returns `None` if it has none.
    pub fn load(dir: &Path) -> Result<Option<Self>> {
        let path = path_in(dir);
        let bytes = if_exists(std::fs::read(&path)).map_err(|error| file_error(&path, error))?;
        let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose();
        parsed.map_err(|error| file_error(&path, error))
    }

    /// Replaces the options in the volume folder `dir` atomically.
    pub fn save(&self, dir: &Path) -> Result<()> {
        let path = path_in(dir);
        let text = serde_json::to_vec_pretty(self).map_err(failed)?;
        std::fs::create_dir_all(dir.join(NODE_FOLDER))
            .and_then(|()| replace_file(&path, &text, 0o600))
            .map_err(|error| file_error(&path, error))
    }

    /// Durably removes the options from the volume folder `dir`, if it has any.
    pub fn forget(dir: &Path) -> Result<()> {
        let path = path_in(dir);
        let removed = std::fs::remove_file(&path)
            .and_then(|()| File::open(dir.join(NODE_FOLDER))?.sync_all());
        if_exists(removed).map(drop).map_err(|error| file_error(&path, error))
    }
}
