//! The response of `cairn info`: one file or directory and its replicas.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metadata::{CopyState, PinState, VerifyMethod};
use crate::replication::ReplicationStatus;

/// A file or directory, as `cairn info`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Info {
    /// From the volume's root.
    pub path: String,
    /// Its inode.
    pub inode: u64,
    /// `file`, `directory`, ...
    pub kind: String,
    /// What `ipfs add` would say.
    pub cid: String,
    /// Bytes.
    pub size: u64,
    /// Of its DAG.
    pub blocks: u64,
    /// Of all its blocks.
    pub dag_bytes: u64,
    /// Where it stands against its policy; null for what has no blocks of its own.
    #[schema(value_type = Option<String>, example = "at_target")]
    pub pin: Option<PinState>,
    /// The same in the words of a replication.
    #[schema(value_type = Option<String>, example = "COMPLETE")]
    pub status: Option<ReplicationStatus>,
    /// The policy that holds.
    pub policy: String,
    /// Its copies.
    pub copies: Vec<InfoCopy>,
    /// Of a file that was just sent: `TARGET_ACHIEVED`, `QUORUM_ACHIEVED`, `BELOW_QUORUM` or
    /// `NO_REPLICATION`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
}

/// A copy that is known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InfoCopy {
    /// Where.
    pub backend: String,
    /// Its state.
    #[schema(value_type = String, example = "verified")]
    pub state: CopyState,
    /// Since when that is known; RFC 3339.
    pub time: String,
    /// And how.
    #[schema(value_type = String, example = "read_back")]
    pub method: VerifyMethod,
}
