//! The requests of `cairn status` and `cairn backend list`, and the sections of a
//! [`VolumeStatus`], such as [`PinCounts`] and [`Capacity`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::volume::{Location, VolumeStatus};
use crate::protocol::request::request;

/// The command that a status suggests if the volume needs another backend.
pub const ADD_BACKEND: &str = "backend add";

/// Returns the volume's status.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetStatus {}

request!(GetStatus, "status", VolumeStatus, read_only);

/// Lists backends.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListBackends {}

request!(ListBackends, "backend_list", Vec<Location>, read_only);

/// The overall safety of the volume's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// The policies are met, and everything acknowledged could be recovered without this machine.
    Ok,
    /// No data is at risk, but replicas are missing or a backend is unavailable.
    Degraded,
    /// Some files have fewer replicas than their minimum, or a serious [`super::safety::Condition`]
    /// applies.
    AtRisk,
}

impl VolumeState {
    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Degraded => "degraded",
            Self::AtRisk => "at_risk",
        }
    }
}

/// A subset of the status for monitoring.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// The overall safety of the data.
    pub state: VolumeState,
    /// One-sentence summary of the state.
    pub summary: String,
    /// Active alarms.
    pub alarms: Vec<Alarm>,
}

/// Pin counts by number of replicas relative to the policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinCounts {
    /// Total number of pins.
    pub total: u64,
    /// Pins that meet their target.
    pub at_target: u64,
    /// Pins that meet their minimum but not their target.
    pub below_target: u64,
    /// Pins with fewer replicas than their minimum.
    pub below_min: u64,
    /// Pins with more replicas than their maximum.
    pub over_max: u64,
    /// Pins with a replica that its backend acknowledged but that has not been read back.
    pub unverified: u64,
}

/// Replication queue counters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueCounts {
    /// Number of queued pins.
    pub pending: u64,
    /// Number of queued pins whose last attempt failed.
    pub failed: u64,
    /// Whether the user has paused the queue.
    pub paused: bool,
    /// Whether lost replicas are replaced automatically (`replication.automatic`).
    pub automatic: bool,
}

/// Usage of a local store that acts as a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CacheUse {
    /// Disk budget in bytes.
    pub budget_bytes: u64,
    /// Bytes that can be evicted.
    pub evictable_bytes: u64,
    /// Bytes that cannot be evicted until they are replicated to a backend.
    pub waits_for_copies_bytes: u64,
    /// Bytes that cannot be evicted until a backend's replica is verified.
    pub waits_for_proof_bytes: u64,
    /// Time of these measurements, in seconds since the Unix epoch.
    pub looked_s: i64,
    /// Whether eviction is needed but nothing can be evicted.
    pub stuck: bool,
    /// The reason that the cache exceeds its budget, or null.
    pub above_budget: Option<String>,
}

/// A backend's usage in the current month.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Month {
    /// Bytes read.
    pub read_bytes: u64,
    /// Number of requests.
    pub requests: u64,
}

/// The latest metadata checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    /// Sequence number, which increases with each checkpoint. 0 if there is none.
    pub sequence: u64,
    /// CID of the checkpoint's manifest.
    pub cid: Option<String>,
    /// Seconds since the checkpoint was written.
    pub age_s: u64,
    /// Number of locations with a complete copy.
    pub copies: u64,
    /// Those locations: backend ids and `local`.
    pub places: Vec<String>,
    /// Backends to which no metadata is written, each with the reason.
    pub refused: Vec<String>,
}

/// A condition that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// Alarm type: `below_min`, `corrupt`, `backend_down`, `capacity` or `cost`.
    pub alarm: String,
    /// The backend, file or volume that the alarm concerns.
    pub subject: String,
    /// Description of the problem.
    pub detail: String,
    /// Time at which the alarm began (RFC 3339).
    pub since: String,
    /// The recommended action.
    pub advice: String,
}

/// A migration job, which moves replicas between backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Move {
    /// Human-readable description of the job.
    pub what: String,
    /// Job type: `replace`, `migrate` or `rebalance`.
    pub kind: String,
    /// Id of the source backend.
    pub from: Option<String>,
    /// Id of the destination backend.
    pub to: Option<String>,
    /// Inode of the subtree to move. Null for the whole volume.
    pub below: Option<u64>,
    /// Start time of the job (RFC 3339).
    pub since: String,
    /// Number of pins moved so far.
    pub moved: u64,
    /// Bytes moved so far.
    pub moved_bytes: u64,
    /// Number of pins left to move.
    pub left: u64,
    /// Bytes left to move.
    pub left_bytes: u64,
    /// Number of pins that will not be moved, by reason.
    pub stays: BTreeMap<String, u64>,
    /// Number of pins that cannot be moved yet, by reason.
    pub waits: BTreeMap<String, u64>,
}

impl Move {
    /// Says where the copies go, as in `from a to b`.
    pub fn route(&self) -> String {
        match (&self.from, &self.to) {
            (Some(from), Some(to)) => format!("from {from} to {to}"),
            _ => "to emptier backends".to_owned(),
        }
    }

    /// Returns the old and the new backend, if the job replaces one.
    pub fn replacement(&self) -> Option<(&str, &str)> {
        self.from.as_deref().zip(self.to.as_deref()).filter(|_| self.kind == "replace")
    }

    /// Returns whether the job has moved nothing, and has found nothing to move.
    pub fn is_idle(&self) -> bool {
        self.left == 0 && self.moved == 0 && self.waits.is_empty()
    }
}

/// Storage usage and cost of the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Capacity {
    /// Total size of the files in bytes, excluding holes.
    pub used_bytes: u64,
    /// Usage in bytes at which a capacity alarm is raised.
    pub alarm_bytes: u64,
    /// Monthly cost of all replicas at the backends' configured prices.
    pub cost_per_month: String,
    /// Cost of reads and requests in the current month.
    pub spent_this_month: String,
    /// Projected total cost of the current month.
    pub cost_forecast: String,
    /// The monthly cost ceiling. Null if none is configured.
    pub cost_ceiling: Option<String>,
}

/// Memory usage of the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Memory {
    /// Memory budget in bytes.
    pub budget_bytes: u64,
    /// Current resident set size in bytes.
    pub resident_bytes: u64,
    /// Peak resident set size in bytes.
    pub most_resident_bytes: u64,
    /// The budget's breakdown by component.
    pub parts: Vec<MemoryPart>,
}

/// One component's share of the memory budget.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemoryPart {
    /// Name of the component.
    pub part: String,
    /// Limit in bytes.
    pub most_bytes: u64,
    /// Current usage in bytes, if known.
    pub used_bytes: Option<u64>,
}
