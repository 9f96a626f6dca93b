//! The health state of a backend and its status report.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_backends::{Micros, PlaceSettings, Usage};
use cairnfs_base::types::{BackendId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::machine::backend::monthly_usage::MonthlyUsage;

/// A backend's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    /// Responding normally.
    Up,
    /// Responding, with intermittent errors.
    Degraded,
    /// Unreachable. Probed until it recovers.
    Down,
    /// Serves reads but rejects writes.
    ReadOnly,
    /// Out of space.
    Full,
}

/// A backend's status as shown by `status`. Built from cached state, without contacting the
/// backend.
#[expect(clippy::struct_excessive_bools, reason = "each is a separate fact")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendStatus {
    /// The backend's name.
    pub id: BackendId,
    /// The backend's kind, such as `kubo`.
    pub kind: String,
    /// The backend's URL, without secrets.
    pub url: String,
    /// Current health.
    pub state: BackendState,
    /// The failure domain that the backend belongs to.
    pub domain: String,
    /// Space usage as last reported.
    pub usage: Usage,
    /// The last error message, or empty if there is none.
    pub last_error: String,
    /// The backend is being drained, so its replicas do not count towards the target.
    pub draining: bool,
    /// The user has made the backend read-only.
    pub read_only: bool,
    /// The user has paused replication to the backend.
    pub paused: bool,
    /// Bytes used by the volume, estimated from the backend's last report and local accounting.
    pub used: u64,
    /// The `stop=` threshold is reached, so the backend accepts no new replicas.
    pub stopped: bool,
    /// Monthly storage cost of the backend's replicas.
    pub cost: Micros,
    /// Requests and egress in the current month.
    pub spent: MonthlyUsage,
    /// The cost of `spent` so far.
    pub used_up: Micros,
    /// Unreachable for longer than the grace period, so its replicas do not count.
    pub given_up: bool,
    /// When the backend became unreachable.
    pub away_since: Option<Timestamp>,
    /// Moving average of read latency.
    pub latency: Duration,
    /// Bytes of verified blocks read since startup.
    pub read_bytes: u64,
    /// Expected time to read 1 MiB, or `None` before the first read.
    pub mebibyte: Option<Duration>,
    /// Time to upload 1 MiB, or `None` before the first upload.
    pub send_mebibyte: Option<Duration>,
    /// Latency histogram of successful reads and probes, with bounds of 1, 2, 4, ... milliseconds.
    pub latencies: Vec<u64>,
    /// Failed calls since startup, by error kind.
    pub errors: BTreeMap<String, u64>,
    /// The configured tier, prices and limits.
    pub settings: PlaceSettings,
}
