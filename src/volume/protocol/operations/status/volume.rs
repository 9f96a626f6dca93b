//! The responses of `cairn status` and `cairn backend list`.

use std::collections::BTreeMap;

use cairnfs_backends::encryption::state::EncryptionState;
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_replication::BackendState;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::history::HistorySpace;
use super::report::{
    ADD_BACKEND, Alarm, CacheUse, Capacity, Checkpoint, Memory, Month, Move, PinCounts,
    QueueCounts, VolumeState,
};
use super::safety::Safety;
use super::scrub::ScrubStatus;
use crate::protocol::operations::backup::{BackupRecord, TargetStatus};

/// The volume's status.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = StatusReport)]
pub struct VolumeStatus {
    /// The volume's id.
    pub volume: String,
    /// The overall safety of the data.
    pub state: VolumeState,
    /// The reason for the state, in a few short sentences.
    pub summary: String,
    /// The action to take next. Null if the state is `ok` and no alarm is active.
    pub next_step: Option<String>,
    /// Number of files.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Total size of the files, in bytes.
    pub bytes: u64,
    /// Number of ignored files, which only this disk has. `files` does not include them.
    #[serde(default)]
    pub ignored_files: u64,
    /// Their total size, in bytes.
    #[serde(default)]
    pub ignored_bytes: u64,
    /// The volume's default replication policy.
    pub policy: String,
    /// Policy names that are in use but not defined.
    pub undefined_policies: Vec<String>,
    /// Number of distinct failure domains, without the backends that are draining.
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
    /// Whether the volume could be recovered from its backends.
    pub safety: Safety,
    /// The last backup that this machine made of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<BackupRecord>,
    /// The last drill of a backup of the volume on this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_drill: Option<BackupRecord>,
    /// The volume's backup targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backup_targets: Vec<TargetStatus>,
    /// The space that history takes. Absent until a large history has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistorySpace>,
    /// The scrub of each backend that has copies. A large volume has none until all were counted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scrub: Vec<ScrubStatus>,
}

impl VolumeStatus {
    /// Returns whether the state would be `ok` if it were not for a removable disk that is
    /// unplugged, and not yet overdue.
    pub fn awaits_disk(&self) -> bool {
        self.safety.awaits_disk
    }

    /// Returns what is amiss in the configuration, each with its remedy.
    pub fn warnings(&self) -> Vec<String> {
        let undefined = self.undefined_policies.iter().map(|name| {
            format!(
                "files use the policy {}, which is not defined; their inherited policy applies until \
                 you run {}",
                printable(name),
                Suggestion::cairn("policy define").arg(name).words("TEXT")
            )
        });
        let warnings = undefined.chain(self.safety.warnings.iter().cloned());
        warnings.chain(self.failure_domain_warning()).collect()
    }

    /// Returns a warning if the volume has too few failure domains, unless the next step already
    /// suggests a new backend.
    fn failure_domain_warning(&self) -> Option<String> {
        let is_suggested = self.next_step.as_ref().is_some_and(|step| step.contains(ADD_BACKEND));
        (self.places < self.wanted_places && !is_suggested).then(|| {
            format!(
                "the volume's policy needs {} failure domains and it has {}; add a backend on \
                 another disk (`cairn backend add URL`)",
                self.wanted_places, self.places
            )
        })
    }
}

/// A backend or the local store.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Backend)]
pub struct Location {
    /// Id of the backend, or `local` for the local store.
    pub id: String,
    /// Storage type, such as `local`, `file` or `s3`.
    pub kind: String,
    /// URL, without secrets.
    pub url: String,
    /// Health state.
    #[schema(value_type = String, example = "up")]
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
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum LocationDetails {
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
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendDetails {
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
    #[schema(value_type = Option<String>)]
    pub encryption: Option<EncryptionState>,
    /// Whether anyone may be able to fetch what it stores. Absent if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub public: bool,
}

impl Location {
    /// Returns the fields that only a backend has, or `None` for the local store.
    pub fn backend(&self) -> Option<&BackendDetails> {
        match &self.details {
            LocationDetails::Backend(details) => Some(details),
            LocationDetails::Local { .. } => None,
        }
    }

    /// Returns whether this is a backend for which `condition` holds.
    pub fn is(&self, condition: impl FnOnce(&BackendDetails) -> bool) -> bool {
        self.backend().is_some_and(condition)
    }

    /// Returns false for a backend whose replicas do not count toward policies.
    pub fn is_counted(&self) -> bool {
        self.backend().is_none_or(|details| details.copies_count)
    }

    pub fn is_cache(&self) -> bool {
        matches!(&self.details, LocationDetails::Local { role, .. } if role == "cache")
    }

    pub fn cache(&self) -> Option<&CacheUse> {
        let LocationDetails::Local { cache, .. } = &self.details else { return None };
        cache.as_ref()
    }

    /// Returns how far the location is encrypted, and whether it is public.
    pub fn privacy(&self) -> (Option<EncryptionState>, bool) {
        match self.backend() {
            Some(details) => (details.encryption, details.public),
            None => (None, false),
        }
    }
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
    }
}
