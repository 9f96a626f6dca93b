//! Requests and responses of `cairn pin`, and the path or CID that names a pin.
//!
//! A pin is the stored content of one or more identical files, together with its replicas. Requests
//! select pins with [`What`].

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_metadata::{PinState, VerifyMethod};
use cairnfs_replication::{CopyStatus, ReplicationStatus};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Returns a page of pins.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListPins {
    /// Matches pins in this state, or with a replica in this state.
    pub state: Option<String>,
    /// Matches pins with a replica on this backend.
    pub backend: Option<String>,
    /// Matches files below a path, or CIDs with a prefix.
    pub prefix: Option<What>,
    /// Minimum size in bytes.
    pub min_size: Option<u64>,
    /// Maximum size in bytes.
    pub max_size: Option<u64>,
    /// Matches pins created at or after this time, in seconds since the Unix epoch.
    pub since_s: Option<i64>,
    /// Matches pins created at or before this time, in seconds since the Unix epoch.
    pub until_s: Option<i64>,
    /// Sort order: `size` (largest first) or `age` (oldest first). `None` uses the fastest
    /// order.
    pub sort: Option<String>,
    /// Maximum number of pins.
    pub limit: u16,
    /// The cursor returned with the previous page.
    pub after: Option<String>,
}

impl Request for ListPins {
    const NAME: &'static str = "pin.list";
    type Response = PinListing;

    fn validate(&self) -> Result<()> {
        match self.min_size.zip(self.max_size) {
            Some((min, max)) if min > max => Err(usage(format!(
                "the minimum size ({}) is larger than the maximum size ({})",
                ByteSize(min),
                ByteSize(max)
            ))),
            _ => Ok(()),
        }
    }

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Counts files by directory, replication state and age of verification.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MapPins {
    /// The directory whose entries form the rows.
    pub path: Vec<u8>,
}

request!(MapPins, "pin.map", PinMap, read_only);

/// Returns the details of the given pins, or the volume's totals.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetPinStatus {
    /// The pins to describe, or empty for the totals.
    pub of: Vec<What>,
}

request!(GetPinStatus, "pin.status", PinStatus, read_only);

/// Verifies replicas by reading them back.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerifyPins {
    /// The pins to verify.
    pub of: Vec<What>,
    /// Verifies only the replicas on this backend.
    pub backend: Option<String>,
    /// Audits instead: checks that all blocks are present and reads a sample of byte ranges.
    #[serde(default)]
    pub audit: bool,
    /// Skips replicas that were verified within this many seconds.
    #[serde(default)]
    pub older_s: Option<u64>,
    /// Waits until all replicas have been read.
    pub wait: bool,
}

impl VerifyPins {
    /// Creates a request that reads every replica in full and waits for the result.
    pub fn all_replicas(of: Vec<What>) -> Self {
        Self { of, backend: None, audit: false, older_s: None, wait: true }
    }
}

request!(VerifyPins, "pin.verify", PinsVerified);

/// Creates missing replicas immediately.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicatePins {
    /// The pins to replicate.
    pub of: Vec<What>,
    /// Creates a replica on this backend, even if the target is already met.
    #[serde(default)]
    pub to: Option<String>,
    /// Waits until the target is met or no more progress is possible.
    pub wait: bool,
}

request!(ReplicatePins, "pin.replicate", PinsReplicated);

/// Reduces files to a single replica by setting their policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unpin {
    /// The paths or CIDs to unpin.
    pub of: Vec<What>,
    /// Unpins every file that has a given CID. Without this flag, CIDs are refused.
    #[serde(default)]
    pub files: bool,
    /// Only reports what would change.
    pub dry_run: bool,
}

impl Request for Unpin {
    const NAME: &'static str = "pin.unpin";
    type Response = PinsUnpinned;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}

/// The stored content of one or more files, and its replicas.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PinDetails {
    /// Root CID.
    pub cid: String,
    /// Logical size in bytes.
    pub size: u64,
    /// Number of files with this content.
    pub files: u64,
    /// The requested path, or else the printable paths of a few files with this content. Absent if
    /// none was found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    /// Time at which the volume first stored this content (RFC 3339).
    pub created: String,
    /// Replica count relative to the policy.
    #[schema(value_type = String, example = "at_target")]
    pub pin: PinState,
    /// Replication status.
    #[schema(value_type = String, example = "COMPLETE")]
    pub status: ReplicationStatus,
    /// Number of distinct replicas that count toward the policy.
    pub have: u64,
    /// Target number of replicas.
    pub target: u64,
    /// Existing and planned replicas.
    pub copies: Vec<Copy>,
    /// Describes the missing replicas and the cause. Empty if none are missing.
    pub missing: String,
    /// The pin's entry in the replication queue, if it is queued.
    pub queue: Option<QueueRow>,
}

/// A pin and the path of a file that has it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Pin)]
pub struct ListedPin {
    /// The requested path, or else the path of one file with this content, if one was found.
    pub path: Option<String>,
    #[serde(flatten)]
    pub details: PinDetails,
}

/// A page of pins.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = PinsPage)]
pub struct PinListing {
    /// The matching pins. May be empty although more follow, because each page scans a bounded
    /// number of rows.
    pub pins: Vec<ListedPin>,
    /// Number of rows scanned.
    pub examined: u64,
    /// Pass this as `after` to get the next page. Null on the last page.
    pub next: Option<String>,
}

/// The response to [`GetPinStatus`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PinStatus {
    /// The request named no pin.
    Totals(PinTotals),
    /// The named pins, in request order.
    Selected { pins: Vec<SelectedPin> },
}

impl PinStatus {
    /// Returns the selected pins, or an empty list if the response holds the totals.
    pub fn into_pins(self) -> Vec<SelectedPin> {
        match self {
            Self::Totals(_) => Vec::new(),
            Self::Selected { pins } => pins,
        }
    }

    /// Returns the first selected pin, unless that is a directory or a file without one.
    pub fn into_stored(self) -> Option<ListedPin> {
        match self.into_pins().into_iter().next()? {
            SelectedPin::Stored(pin) => Some(*pin),
            SelectedPin::Directory { .. } | SelectedPin::Empty { .. } => None,
        }
    }
}

/// The status of one path or CID.
///
/// Every variant has the fields `cid`, `copies` and `missing`, so that a script can read them
/// alike. `cid: ()` encodes as `null`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SelectedPin {
    Stored(Box<ListedPin>),
    /// A directory, with the totals of the files below it.
    Directory {
        path: String,
        cid: (),
        copies: Vec<Copy>,
        missing: String,
        directory: DirectoryTotals,
    },
    /// A file without a pin: an empty or special one, which has no blocks, or an ignored one.
    Empty {
        path: Option<String>,
        cid: (),
        copies: Vec<Copy>,
        missing: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        ignored: bool,
    },
}

impl SelectedPin {
    /// Returns the status of a file that has no pin.
    pub fn empty(path: Option<String>, ignored: bool) -> Self {
        Self::Empty { path, cid: (), copies: Vec::new(), missing: String::new(), ignored }
    }

    /// Returns the status of a directory.
    pub fn directory(path: String, directory: DirectoryTotals) -> Self {
        Self::Directory { path, cid: (), copies: Vec::new(), missing: String::new(), directory }
    }
}

/// The non-empty files at or below a directory. Identical files count separately.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DirectoryTotals {
    pub files: u64,
    /// Total logical size.
    pub bytes: u64,
    pub below_min: u64,
    pub below_target: u64,
    pub at_target: u64,
    pub over_max: u64,
    /// Files with a corrupt or lost replica.
    pub damaged: u64,
    /// The files that each location holds.
    pub backends: Vec<BackendTotals>,
    /// Paths of the first few files that are below their target or have a damaged replica.
    pub affected_paths: Vec<String>,
}

/// The volume's pin, replica and queue counters.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PinTotals {
    pub pins: PinsByState,
    pub copies: ReplicasByState,
    pub backends: Vec<BackendTotals>,
    pub queue: QueueTotals,
}

/// Numbers of pins, by replica count relative to the policy and by replica state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PinsByState {
    pub total: u64,
    pub below_min: u64,
    pub below_target: u64,
    pub at_target: u64,
    pub over_max: u64,
    /// Pins with a replica that is not verified.
    pub claimed: u64,
    /// Pins with a corrupt replica.
    pub corrupt: u64,
    /// Pins with a lost replica.
    pub lost: u64,
}

/// Numbers of replicas, by state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReplicasByState {
    pub verified: u64,
    pub claimed: u64,
    pub stale: u64,
    pub draining: u64,
}

/// A number of replicas on one backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackendTotals {
    /// Id of the backend.
    pub id: String,
    /// Number of replicas.
    pub copies: u64,
    /// Total logical size of the replicas.
    pub bytes: u64,
}

/// The counters of the replication queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueueTotals {
    pub pending: u64,
    /// Queued pins whose last attempt failed.
    pub failed: u64,
    /// Whether the whole queue is paused.
    pub paused: bool,
}

/// The response to [`MapPins`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PinMap {
    pub path: String,
    /// Time from which the ages are measured (RFC 3339).
    pub time: String,
    /// Number of files in all rows.
    pub files: u64,
    /// The category of each element of a row's `counts`.
    pub columns: Vec<String>,
    pub rows: Vec<PinMapRow>,
}

/// The files at or below one directory entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PinMapRow {
    pub name: String,
    pub directory: bool,
    /// Number of files, including empty ones, which are in no column.
    pub files: u64,
    pub counts: Vec<u64>,
}

/// The result of verifying replicas.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PinsVerified {
    /// Number of selected pins.
    pub contents: u64,
    /// Number of selected files. Identical files share one pin.
    #[serde(default)]
    pub files: u64,
    /// Replicas that were read in full and are intact.
    pub verified: u64,
    /// Replicas that passed an audit.
    pub audited: u64,
    /// Replicas that were bad and have been repaired.
    pub repaired: u64,
    /// Replicas skipped because they were verified recently.
    pub left_out: u64,
    /// Whether the request waited. If not, verification continues in the background.
    pub waited: bool,
    /// Checkpoint blocks that were repaired.
    #[serde(default)]
    pub metadata_repaired: u64,
}

/// The result of replicating pins.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PinsReplicated {
    /// Number of selected pins.
    pub contents: u64,
    /// Number of selected files. Identical files share one pin.
    #[serde(default)]
    pub files: u64,
    /// Pins whose replication finished. Null if the request did not wait.
    pub complete: Option<u64>,
    /// Id of the requested backend, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Pins that the requested backend already had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub there_before: Option<u64>,
}

/// The result of unpinning.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PinsUnpinned {
    /// Whether the request only reported its effect.
    pub dry_run: bool,
    /// The affected paths.
    pub unpinned: Vec<UnpinnedPath>,
    /// Number of non-empty files at or below these paths.
    #[serde(default)]
    pub files: u64,
    /// Total size of those files.
    #[serde(default)]
    pub bytes: u64,
    /// How many of those files keep several replicas, because of their own policy or that of an
    /// identical file.
    #[serde(default)]
    pub files_kept: u64,
    /// The replicas that will be released, by backend.
    #[serde(default)]
    pub released: Vec<BackendTotals>,
}

/// A file or directory that keeps a single replica.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct UnpinnedPath {
    /// Path relative to the volume root.
    pub path: String,
    /// The CID that selected this file. Null if it was selected by path.
    pub cid: Option<String>,
    /// Number of pins at or below the path.
    pub contents: u64,
    /// Number of their replicas outside the local store.
    pub copies_elsewhere: u64,
    /// Pins that other files also reference.
    pub shared: u64,
    /// The policy that unpinning sets.
    pub policy: String,
    /// The command that restores the previous policy.
    pub undo: String,
}

/// An existing or planned replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Copy {
    /// Id of the backend. Null if no backend is available for the replica.
    pub backend: Option<String>,
    /// State of the replica.
    #[schema(value_type = String, example = "verified")]
    pub state: CopyStatus,
    /// Time at which the state was established (RFC 3339).
    pub at: Option<String>,
    /// The verification method that established the state.
    #[schema(value_type = Option<String>, example = "read_back")]
    pub method: Option<VerifyMethod>,
    /// Reason for the state. May be empty.
    pub reason: String,
}

/// A pin's entry in the replication queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueRow {
    /// Time at which the pin was first queued (RFC 3339).
    pub since: String,
    /// Number of attempts that did not reach the target.
    pub attempts: u32,
    /// Earliest time of the next attempt. Null if it is due now.
    pub next_try: Option<String>,
    /// Whether the user has cancelled attempts for now.
    pub cancelled: bool,
    /// Error of the last attempt. May be empty.
    pub reason: String,
    /// Estimated seconds until replication completes. Null if unknown.
    pub eta_s: Option<u64>,
    /// Backends that must become available before an estimate is possible.
    pub waits_for: Vec<String>,
    /// Human-readable reason for the wait.
    pub waits: String,
}

/// The replication work that the user has paused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Paused {
    /// Whether the whole queue is paused.
    pub all: bool,
    /// Ids of the paused backends.
    pub backends: Vec<String>,
}

/// A replication job on one backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Work {
    /// Id of the backend.
    pub backend: String,
    /// Job type: `send`, `repair`, `verify`, `audit` or `release`.
    pub job: String,
    /// True if the job is running, false if it is waiting.
    pub in_hand: bool,
    /// Estimated seconds until the job completes.
    pub eta_s: Option<u64>,
}

/// Selects pins by path or by CID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// A file or directory path relative to the volume root, as bytes.
    Path(Vec<u8>),
    /// A CID or, in a list's `prefix`, the start of one.
    Cid(String),
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol::request::{decode, encode};

    #[test]
    fn pin_status_round_trips_null_and_absent_keys() {
        let stored = json!({
            "path": null, "cid": "bafk", "size": 1, "files": 1, "created": "2026-01-01T00:00:00Z",
            "pin": "at_target", "status": "COMPLETE", "have": 1, "target": 1, "copies": [],
            "missing": "", "queue": null,
        });
        let empty = json!({ "path": "/empty", "cid": null, "copies": [], "missing": "" });
        let wire = json!({ "pins": [stored, empty] });
        let status: PinStatus = decode(wire.clone()).unwrap();
        assert_eq!(encode(&status).unwrap(), wire);
    }
}
