//! Responses about pins and the replication queue, and the path or CID that names a pin.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::metadata::{PinState, VerifyMethod};
use crate::protocol::request::Request;
use crate::replication::{CopyStatus, ReplicationStatus};

/// Returns a page of pins.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListPins {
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
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Counts files by directory, replication state and age of verification.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MapPins {
    /// The directory whose entries form the rows.
    pub path: Vec<u8>,
}

impl Request for MapPins {
    const NAME: &'static str = "pin.map";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Returns the details of the given pins, or the volume's totals.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GetPinStatus {
    /// The pins to describe, or empty for the totals.
    pub of: Vec<What>,
}

impl Request for GetPinStatus {
    const NAME: &'static str = "pin.status";
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        true
    }
}

/// Verifies replicas by reading them back.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifyPins {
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

impl Request for VerifyPins {
    const NAME: &'static str = "pin.verify";
    type Response = serde_json::Value;
}

/// Creates missing replicas immediately.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplicatePins {
    /// The pins to replicate.
    pub of: Vec<What>,
    /// Creates a replica on this backend, even if the target is already met.
    #[serde(default)]
    pub to: Option<String>,
    /// Waits until the target is met or no more progress is possible.
    pub wait: bool,
}

impl Request for ReplicatePins {
    const NAME: &'static str = "pin.replicate";
    type Response = serde_json::Value;
}

/// Reduces files to a single replica by setting their policy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Unpin {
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
    type Response = serde_json::Value;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}

/// A page of pins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinsPage {
    /// The matching pins. May be empty although more follow, because each page scans a bounded
    /// number of rows.
    pub pins: Vec<Pin>,
    /// Number of rows scanned.
    pub examined: u64,
    /// Pass this as `after` to get the next page. Null on the last page.
    pub next: Option<String>,
}

/// Pins that were requested individually.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinsOf {
    /// The pins, in request order.
    pub pins: Vec<Pin>,
}

/// The stored content of one or more files, and its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Pin {
    /// Root CID. Null for an empty file, which has no blocks.
    pub cid: Option<String>,
    /// The requested path, or else the path of one file with this content. Null if none was found.
    pub path: Option<String>,
    /// Logical size in bytes.
    #[serde(default)]
    pub size: u64,
    /// Number of files with this content.
    #[serde(default)]
    pub files: u64,
    /// Time at which the volume first stored this content (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// Replica count relative to the policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "at_target")]
    pub pin: Option<PinState>,
    /// Replication status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "COMPLETE")]
    pub status: Option<ReplicationStatus>,
    /// Number of distinct replicas that count toward the policy.
    #[serde(default)]
    pub have: u64,
    /// Target number of replicas.
    #[serde(default)]
    pub target: u64,
    /// Existing and planned replicas.
    pub copies: Vec<Copy>,
    /// Describes the missing replicas and the cause. Empty if none are missing.
    pub missing: String,
    /// The pin's entry in the replication queue, if it is queued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<QueueRow>,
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

/// A page of the replication queue, most at risk first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueuePage {
    /// Total number of queued pins.
    pub pending: u64,
    /// Pause state of the queue and the backends.
    pub paused: Paused,
    /// The queued pins on this page.
    pub items: Vec<QueuedPin>,
    /// Pass this as `after` to get the next page. Null on the last page.
    pub next: Option<String>,
}

/// The replication work that the user has paused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Paused {
    /// Whether the whole queue is paused.
    pub all: bool,
    /// Ids of the paused backends.
    pub backends: Vec<String>,
}

/// A pin that is waiting for replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueuedPin {
    /// The pin and its replicas.
    #[serde(flatten)]
    pub pin: Pin,
    /// Scheduled and running jobs.
    pub work: Vec<Work>,
    /// Estimated seconds until all jobs complete. Null if unknown.
    pub eta_s: Option<u64>,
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
