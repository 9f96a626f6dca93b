//! The responses of `cairn status` and `cairn backend list`.
//!
//! The released [`Backend`] can read a [`Location`] but not write it: it omits fields that are
//! `null` on the wire, and adds fields to the local store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::report::{
    Alarm, Backend, CacheUse, Capacity, Checkpoint, Memory, Month, Move, PinCounts, QueueCounts,
    VolumeState,
};
use super::safety::Safety;
use crate::backends::encryption::state::EncryptionState;
use crate::protocol::operations::backup::BackupRecord;
use crate::replication::BackendState;

/// The volume's status.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VolumeStatus {
    /// The volume's id.
    pub volume: String,
    /// The overall safety of the data.
    pub state: VolumeState,
    /// The reason for the state, in a few short sentences.
    pub summary: String,
    /// The action to take next. Null if the state is `ok` and no alarm is active.
    #[serde(default)]
    pub next_step: Option<String>,
    /// Number of files.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// The volume's default replication policy.
    pub policy: String,
    /// Policy names that are in use but not defined.
    pub undefined_policies: Vec<String>,
    /// Number of distinct failure domains.
    pub places: u64,
    /// Number of failure domains that the policy's target requires.
    pub wanted_places: u64,
    /// Pin counts by replication state.
    pub pins: PinCounts,
    /// Replication queue counters.
    pub queue: QueueCounts,
    /// All storage locations, starting with the local store.
    pub backends: Vec<Location>,
    /// The latest metadata checkpoint.
    pub checkpoint: Checkpoint,
    /// Active alarms.
    pub alarms: Vec<Alarm>,
    /// Active migration jobs.
    pub moves: Vec<Move>,
    /// Storage usage and cost.
    pub capacity: Capacity,
    /// Memory usage of the daemon.
    pub memory: Memory,
    /// Whether the volume could be recovered from its backends. Older daemons omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safety: Option<Safety>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<BackupRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_drill: Option<BackupRecord>,
}

/// A backend or the local store.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Location {
    /// Id of the backend, or `local` for the local store.
    pub id: String,
    /// Storage type, such as `local`, `file` or `s3`.
    pub kind: String,
    /// URL, without secrets.
    pub url: String,
    /// Health state.
    pub state: BackendState,
    /// Number of pins with a replica in this location.
    pub copies: u64,
    /// Bytes that the volume uses in this location.
    pub used_bytes: u64,
    /// Total capacity in bytes, if the location reports it.
    pub capacity_bytes: Option<u64>,
    /// Failure domain. `None` for a cache.
    pub domain: Option<String>,
    /// The most recent error message, or empty if there is none.
    pub last_error: String,
    /// Usage in bytes at which a capacity alarm is raised.
    pub alarm_bytes: Option<u64>,
    /// The remaining fields.
    #[serde(flatten)]
    pub details: LocationDetails,
}

/// The fields that only the local store or only a backend has.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum LocationDetails {
    Backend(Box<BackendDetails>),
    Local {
        /// `replica` or `cache`.
        role: String,
        /// Cache usage, if the local store is a cache.
        cache: Option<CacheUse>,
    },
}

/// The state, cost and performance of a backend.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BackendDetails {
    /// Whether the backend is being drained.
    pub draining: bool,
    /// Whether the user has made the backend read-only.
    pub read_only: bool,
    /// Whether the user has paused work on the backend.
    pub paused: bool,
    /// Whether its replicas count toward policies.
    pub copies_count: bool,
    /// Usage in bytes at which the backend stops accepting new replicas.
    pub stop_bytes: Option<u64>,
    /// Whether usage has reached `stop_bytes`.
    pub stopped: bool,
    /// Monthly cost at the backend's configured prices.
    pub cost_per_month: String,
    /// Cost of reads and requests in the current month.
    pub spent_this_month: String,
    /// Reads and requests in the current month.
    pub month: Month,
    /// Storage tier, if any.
    pub tier: Option<String>,
    /// Moving average of the read latency, in milliseconds.
    pub latency_ms: u64,
    /// Bytes read since the daemon started.
    pub read_bytes: u64,
    /// Milliseconds to download 1 MiB. `None` before the first read.
    pub read_mib_ms: Option<u64>,
    /// Milliseconds to upload 1 MiB. `None` before the first upload.
    pub send_mib_ms: Option<u64>,
    /// Response counts by latency bucket: up to 1, 2, 4, ... milliseconds, or `longer`.
    pub answers_by_ms: BTreeMap<String, u64>,
    /// Failed requests since the daemon started, by error kind.
    pub errors: BTreeMap<String, u64>,
    /// How far the backend is encrypted. Absent if it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionState>,
    /// Whether anyone may be able to fetch what it stores. Absent if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub public: bool,
}

impl Location {
    /// Returns how far the location is encrypted, and whether it is public.
    pub fn privacy(&self) -> (Option<EncryptionState>, bool) {
        match &self.details {
            LocationDetails::Backend(details) => (details.encryption, details.public),
            LocationDetails::Local { .. } => (None, false),
        }
    }
}

impl From<Location> for Backend {
    fn from(location: Location) -> Self {
        let common = Self {
            id: location.id,
            kind: location.kind,
            url: location.url,
            state: location.state,
            copies: location.copies,
            used_bytes: location.used_bytes,
            capacity_bytes: location.capacity_bytes,
            domain: location.domain,
            last_error: location.last_error,
            alarm_bytes: location.alarm_bytes,
            draining: false,
            read_only: false,
            paused: false,
            copies_count: true,
            stopped: false,
            stop_bytes: None,
            role: None,
            cache: None,
            cost_per_month: None,
            spent_this_month: None,
            month: None,
            tier: None,
            latency_ms: None,
            read_bytes: None,
            read_mib_ms: None,
            send_mib_ms: None,
            answers_by_ms: None,
            errors: None,
        };
        match location.details {
            LocationDetails::Local { role, cache } => Self { role: Some(role), cache, ..common },
            LocationDetails::Backend(details) => Self {
                draining: details.draining,
                read_only: details.read_only,
                paused: details.paused,
                copies_count: details.copies_count,
                stop_bytes: details.stop_bytes,
                stopped: details.stopped,
                tier: details.tier,
                read_mib_ms: details.read_mib_ms,
                send_mib_ms: details.send_mib_ms,
                cost_per_month: Some(details.cost_per_month),
                spent_this_month: Some(details.spent_this_month),
                month: Some(details.month),
                latency_ms: Some(details.latency_ms),
                read_bytes: Some(details.read_bytes),
                answers_by_ms: Some(details.answers_by_ms),
                errors: Some(details.errors),
                ..common
            },
        }
    }
}

/// Converts locations to the form that has the same fields for every kind.
pub(crate) fn as_backends(locations: &[Location]) -> Vec<Backend> {
    locations.iter().cloned().map(Backend::from).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocol::request::{decode, encode};

    #[test]
    fn locations_keep_null_and_absent_keys() {
        let wire = json!([
            {
                "id": "local", "kind": "local", "url": "/v/store", "state": "up", "copies": 1,
                "used_bytes": 2, "capacity_bytes": 3, "domain": null, "last_error": "",
                "alarm_bytes": 4, "role": "replica", "cache": null,
            },
            {
                "id": "b", "kind": "file", "url": "file:///b", "state": "down", "copies": 1,
                "used_bytes": 2, "capacity_bytes": null, "domain": "d", "last_error": "",
                "alarm_bytes": null, "draining": true, "read_only": false, "paused": false,
                "copies_count": false, "stop_bytes": null, "stopped": false,
                "cost_per_month": "0", "spent_this_month": "0", "tier": null, "latency_ms": 5,
                "month": { "read_bytes": 6, "requests": 7 }, "read_bytes": 8,
                "read_mib_ms": null, "send_mib_ms": 9, "answers_by_ms": { "1": 2 }, "errors": {},
            },
        ]);
        let locations: Vec<Location> = decode(wire.clone()).unwrap();
        assert_eq!(encode(&locations).unwrap(), wire);
        assert_eq!(as_backends(&locations), decode::<Vec<Backend>>(wire).unwrap());
    }
}
