//! The request and response of `cairn info`: one file or directory and its replicas.
//!
//! A file's data is stored as a DAG of blocks, which its root CID identifies. A replica is
//! *claimed* if its backend has acknowledged it, but it still awaits verification.

use cairnfs_metadata::{CopyState, PinState, VerifyMethod};
use cairnfs_replication::ReplicationStatus;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::request;

/// Returns the details and replicas of a file or directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetInfo {
    /// The file or directory to describe.
    pub path: Vec<u8>,
}

request!(GetInfo, "info", Info, read_only);

/// Details of a file or directory, as shown by `cairn info`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Info {
    /// Path relative to the volume root.
    pub path: String,
    /// Inode number.
    pub inode: u64,
    /// File type, such as `file` or `directory`.
    pub kind: String,
    /// The CID, as `ipfs add` would compute it.
    pub cid: String,
    /// Size in bytes.
    pub size: u64,
    /// Number of blocks in the DAG.
    pub blocks: u64,
    /// Total size of the DAG's blocks, in bytes.
    pub dag_bytes: u64,
    /// Replica count relative to the policy. Null if the entry has no blocks of its own.
    #[schema(value_type = Option<String>, example = "at_target")]
    pub pin: Option<PinState>,
    /// Replication status.
    #[schema(value_type = Option<String>, example = "COMPLETE")]
    pub status: Option<ReplicationStatus>,
    /// The effective replication policy.
    pub policy: String,
    /// The ignore rule that keeps the path on this disk alone, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored_by: Option<String>,
    /// The known replicas.
    pub copies: Vec<InfoCopy>,
    /// Replication result, present only after an upload: `TARGET_ACHIEVED`, `QUORUM_ACHIEVED`,
    /// `BELOW_QUORUM` or `NO_REPLICATION`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
}

/// A known replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InfoCopy {
    /// Id of the backend that holds the replica.
    pub backend: String,
    /// State of the replica. A stale one is `claimed`, since it must be verified again.
    #[schema(value_type = String, example = "verified")]
    pub state: CopyState,
    /// Time at which the state was established (RFC 3339).
    pub time: String,
    /// The verification method that established the state.
    #[schema(value_type = String, example = "read_back")]
    pub method: VerifyMethod,
}
