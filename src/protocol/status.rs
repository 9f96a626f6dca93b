//! The response of `cairn status`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::replication::BackendState;

/// How safe the data is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    /// The policies are met, and everything acknowledged could be recovered without this machine.
    Ok,
    /// Nothing is at risk, and something is missing or away.
    Degraded,
    /// Files have fewer copies than their minimum, or a serious [`super::Condition`] holds.
    AtRisk,
}

/// The volume's state, as `cairn status`. Costs the same whatever the number of files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Status {
    /// The volume's id.
    pub volume: String,
    /// How safe the data is.
    pub state: VolumeState,
    /// The same in one sentence.
    pub summary: String,
    /// Files.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Bytes of files.
    pub bytes: u64,
    /// The volume's policy.
    pub policy: String,
    /// Policies that are used and not defined.
    pub undefined_policies: Vec<String>,
    /// Places that fail apart.
    pub places: u64,
    /// How many of them the policy wants.
    pub wanted_places: u64,
    /// Contents by where they stand.
    pub pins: PinCounts,
    /// What waits.
    pub queue: QueueCounts,
    /// The local store first.
    pub backends: Vec<Backend>,
    /// Of the metadata.
    pub checkpoint: Checkpoint,
    /// What somebody has to act on.
    pub alarms: Vec<Alarm>,
    /// Copies that are to move.
    pub moves: Vec<Move>,
    /// Bytes and money.
    pub capacity: Capacity,
    /// Of the daemon.
    pub memory: Memory,
}

/// A part of [`Status`], for who watches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// How safe the data is.
    pub state: VolumeState,
    /// The same in one sentence.
    pub summary: String,
    /// What somebody has to act on.
    pub alarms: Vec<Alarm>,
}

/// Contents by where they stand against their policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinCounts {
    /// All.
    pub total: u64,
    /// At target.
    pub at_target: u64,
    /// At least min, fewer than target.
    pub below_target: u64,
    /// Fewer than min.
    pub below_min: u64,
    /// More than max.
    pub over_max: u64,
    /// With a copy that only its backend vouches for.
    pub unverified: u64,
}

/// The queue in numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueCounts {
    /// Contents that wait.
    pub pending: u64,
    /// Of these, contents whose last round failed.
    pub failed: u64,
    /// The user holds it.
    pub paused: bool,
    /// What is lost is made anew without being asked (`replication.automatic`).
    pub automatic: bool,
}

/// A place with copies. What only a backend has, or only the local store, is absent at the
/// other.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate fact")]
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Backend {
    /// Its id; `local` is the volume's own store.
    pub id: String,
    /// `local`, `file`, `s3`, ...
    pub kind: String,
    /// Where it is, without secrets.
    pub url: String,
    /// Its health.
    #[schema(value_type = String, example = "up")]
    pub state: BackendState,
    /// Contents with a copy there.
    pub copies: u64,
    /// Bytes that the volume uses there.
    pub used_bytes: u64,
    /// Of the place in all, when it says so.
    pub capacity_bytes: Option<u64>,
    /// What it fails with; null for a cache.
    pub domain: Option<String>,
    /// For people; empty without one.
    pub last_error: String,
    /// More bytes there are an alarm.
    pub alarm_bytes: Option<u64>,
    /// With so many it takes no new copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_bytes: Option<u64>,
    /// `replica` or `cache`; of the local store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Of a cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheUse>,
    /// It is to leave.
    #[serde(default)]
    pub draining: bool,
    /// The user lets nothing be written there.
    #[serde(default)]
    pub read_only: bool,
    /// The user holds the work there.
    #[serde(default)]
    pub paused: bool,
    /// Its copies count; false when it was away for too long.
    #[serde(default = "yes")]
    pub copies_count: bool,
    /// It has reached `stop_bytes`.
    #[serde(default)]
    pub stopped: bool,
    /// By its prices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost_per_month: Option<String>,
    /// For what was asked in the running month.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spent_this_month: Option<String>,
    /// What was asked in the running month.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub month: Option<Month>,
    /// Its tier, when it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier: Option<String>,
    /// Of reads, as a moving average.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_ms: Option<u64>,
    /// Read there since the daemon began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_bytes: Option<u64>,
    /// To read a mebibyte; null before anything was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_mib_ms: Option<u64>,
    /// To send a mebibyte; null before anything was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send_mib_ms: Option<u64>,
    /// Answers within 1, 2, 4, ... milliseconds, or `longer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers_by_ms: Option<BTreeMap<String, u64>>,
    /// Calls that failed since the daemon began, by kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errors: Option<BTreeMap<String, u64>>,
}

fn yes() -> bool {
    true
}

/// A local store that is a cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CacheUse {
    /// What it may take of the disk.
    pub budget_bytes: u64,
    /// Of contents that may go.
    pub evictable_bytes: u64,
    /// Of contents that wait for copies elsewhere.
    pub waits_for_copies_bytes: u64,
    /// Of contents that wait for a proof elsewhere.
    pub waits_for_proof_bytes: u64,
    /// When that was looked at, in seconds since 1970.
    pub looked_s: i64,
    /// Something should go and nothing may.
    pub stuck: bool,
    /// Why it takes more than its budget; null when it does not.
    pub above_budget: Option<String>,
}

/// What was asked of a backend in the running month.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Month {
    /// Bytes.
    pub read_bytes: u64,
    /// Calls.
    pub requests: u64,
}

/// The last checkpoint of the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    /// Rises by one with each; 0 when there is none.
    pub sequence: u64,
    /// Of its manifest.
    pub cid: Option<String>,
    /// Since it was written.
    pub age_s: u64,
    /// Places that have it whole.
    pub copies: u64,
    /// Which: ids of backends, and `local`.
    pub places: Vec<String>,
    /// Backends that no metadata is written to, and why.
    pub refused: Vec<String>,
}

/// Something that somebody has to act on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// `below_min`, `corrupt`, `backend_down`, `capacity` or `cost`.
    pub alarm: String,
    /// What it is about.
    pub subject: String,
    /// What is so.
    pub detail: String,
    /// RFC 3339.
    pub since: String,
    /// What to do.
    pub advice: String,
}

/// Copies that are to move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Move {
    /// In words.
    pub what: String,
    /// `replace`, `migrate` or `rebalance`.
    pub kind: String,
    /// The backend that they leave.
    pub from: Option<String>,
    /// The one that they go to.
    pub to: Option<String>,
    /// The inode below which; null for all.
    pub below: Option<u64>,
    /// RFC 3339.
    pub since: String,
    /// Contents so far.
    pub moved: u64,
    /// Their bytes.
    pub moved_bytes: u64,
    /// Contents to come.
    pub left: u64,
    /// Their bytes.
    pub left_bytes: u64,
    /// Contents that stay, by reason.
    pub stays: BTreeMap<String, u64>,
    /// Contents that cannot be moved now, by reason.
    pub waits: BTreeMap<String, u64>,
}

/// Bytes and money.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Capacity {
    /// Of files.
    pub used_bytes: u64,
    /// More are an alarm.
    pub alarm_bytes: u64,
    /// Of all copies, by the backends' prices.
    pub cost_per_month: String,
    /// For what was asked in the running month.
    pub spent_this_month: String,
    /// Of the running month, if it goes on so.
    pub cost_forecast: String,
    /// What that may be; null without a ceiling.
    pub cost_ceiling: Option<String>,
}

/// The daemon's memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Memory {
    /// What it keeps within.
    pub budget_bytes: u64,
    /// What it has now.
    pub resident_bytes: u64,
    /// The most that it had.
    pub most_resident_bytes: u64,
    /// What the budget is for.
    pub parts: Vec<MemoryPart>,
}

/// A part of the memory's budget.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemoryPart {
    /// Its name.
    pub part: String,
    /// Its bound.
    pub most_bytes: u64,
    /// What it has now, where that is known.
    pub used_bytes: Option<u64>,
}
