//! The requests and replies of the peer protocol, which the nodes of a cluster speak over HTTP.
//!
//! The followers forward changes to the leader. A request that is marked "Leader only" is not run
//! by any other node.

use cairnfs_base::types::error::{Error, Result};
use cairnfs_replication::Damage;
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::handler::Expected;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::daemon::cluster::directory::Successor;

/// The endpoint for a [`PeerRequest`].
pub(crate) const REQUEST_PATH: &str = "/v1/request";
/// The endpoint for an encoded journal record.
pub(crate) const RECORD_PATH: &str = "/v1/record";
/// The endpoint for file data, with an [`UploadTarget`] in the header [`TARGET_HEADER`].
pub(crate) const UPLOAD_PATH: &str = "/v1/upload";
pub(crate) const TARGET_HEADER: &str = "cairn-target";
/// The endpoint for forwarded filesystem calls, with the protocol's version appended. The request
/// and the response both stream the frames of `vfs::forward`.
pub(crate) const MOUNT_PATH: &str = "/v1/mount/";
/// The endpoint for a block, with its CID appended.
pub(crate) const BLOCK_PATH: &str = "/v1/block/";

/// The path that an upload or a removal changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct UploadTarget {
    pub path: Vec<u8>,
    /// The precondition on what is at `path` now.
    pub expected: Expected,
    /// The identity used for permission checks.
    pub access: Access,
    /// The data is a CAR archive to import.
    pub is_archive: bool,
}

/// The progress of a leader, which followers compare to find out whether there are new changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Identifies the leader's term of office.
    pub epoch: u64,
    /// Changes whenever a backend stores a journal record or a checkpoint.
    pub published: u64,
}

/// A request from one node to another. The receiver never passes it on, so requests cannot loop.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerRequest {
    /// Returns the node's `ClusterNode`.
    State,
    /// Fails unless the node could lead.
    CheckCandidate { force: bool },
    /// Like `CheckCandidate`, and also writes to each backend.
    CheckWrites,
    /// Removes the node from the cluster.
    Leave,
    /// Returns the node's keyring, unless it has the fingerprint `known`.
    Keyring { known: Option<String> },
    /// Makes the node fetch the leader's keyring now.
    FetchKeys,
    /// Returns the node's shared settings, unless they have the digest `known`.
    Settings { known: Option<String> },
    /// Makes the node fetch the others' settings now.
    FetchSettings,
    /// Returns the backends that the node has open, with their sources of credentials.
    OpenBackends,
    /// Leader only. Repairs the damage that the sender has found while reading.
    Repair(Vec<Damage>),
    /// Leader only. Waits briefly for a [`Position`] other than this one, and returns the current
    /// one.
    AwaitChange(Option<Position>),
    /// Leader only. Returns the journal position that all in-sync stores have reached.
    Watermark,
    /// Leader only. Runs an operation, in the form of the control socket.
    Call(Value),
    /// Leader only. Removes a path.
    Remove(UploadTarget),
    /// Leader only. Fails if an upload could not start.
    CheckUpload(UploadTarget),
    /// Leader only. Records a change that was requested over HTTP.
    Audit { action: String, detail: String },
    /// Leader only. Gives every changed file a CID, and tells the followers.
    Publish,
    /// Leader only. Uploads all changes and hands the leadership over.
    HandOver(Successor),
}

/// The reply to a [`PeerRequest`], a journal record or an upload.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Ok(Value),
    Error(Error),
    /// Nothing was done, so the request may be sent to another node.
    NotLeader,
}

impl From<Result<Value>> for Reply {
    fn from(result: Result<Value>) -> Self {
        result.map_or_else(Self::Error, Self::Ok)
    }
}

/// The result of an upload.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Uploaded {
    pub info: Value,
    pub tag: Option<String>,
    pub is_new: bool,
}
