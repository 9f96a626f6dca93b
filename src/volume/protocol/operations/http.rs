//! Requests that only the HTTP API sends, and their responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::pins::What;
use crate::protocol::handler::Expected;
use crate::protocol::request::request;

/// Checks that a file or an empty directory could be removed, without removing it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckRemoval {
    pub path: Vec<u8>,
    pub expected: Expected,
    /// The local user whose permissions apply, or `None` for the owner's.
    pub user: Option<String>,
}

request!(CheckRemoval, "check_removal", RemovalPreview, read_only);

/// The file or directory that a request would delete.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemovalPreview {
    /// Always true.
    pub dry_run: bool,
    /// Path relative to the volume root.
    pub path: String,
    /// Whether the path is a directory.
    pub directory: bool,
    /// File size in bytes; 0 for a directory.
    pub size: u64,
}

/// Creates replicas on each of several backends.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicateToBackends {
    pub of: Vec<What>,
    /// If empty, the policy selects the backends.
    pub backends: Vec<String>,
    /// Also reads back the replicas on these backends, and repairs bad ones.
    pub verify: bool,
    /// Waits until the replicas exist.
    pub wait: bool,
}

request!(ReplicateToBackends, "replicate_to_backends", ReplicatedToBackends);

/// The response to [`ReplicateToBackends`]. It also decodes as a [`super::pins::PinsReplicated`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplicatedToBackends {
    /// Number of selected pins.
    pub contents: u64,
    /// Pins whose replication finished, or `None` if the request did not wait.
    pub complete: Option<u64>,
    pub backends: Vec<BackendReplicas>,
    /// Number of replicas that were read back, if that was requested.
    pub verified: Option<u64>,
}

/// The result of replicating pins to one backend.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendReplicas {
    /// Backend ID.
    pub backend: String,
    /// Number of pins that the backend already had.
    pub there_before: u64,
}
