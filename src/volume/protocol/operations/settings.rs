//! Requests that read and change the volume's settings.
//!
//! The settings are stored in `cairn.toml`. *Runtime settings* take effect as soon as they change,
//! and the others at the next mount.
//!
//! Sensitive settings that arrive from elsewhere stay inactive until the owner sends
//! [`ConfirmSettings`]. They come from a recovery, or from another node of a cluster whose etcd is
//! open.

use std::collections::BTreeMap;

use cairnfs_replication::Policy;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::backend::membership::{AddBackend, SetBackend};
use super::backend::migration::ReplaceBackend;
use crate::protocol::request::{Request, request};

/// Returns the volume's policy and its replication and capacity settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetSettings {}

request!(GetSettings, "settings", VolumeSettings, read_only);

/// Changes settings. Runtime settings take effect immediately.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetSettings {
    /// New values by their `section.key` in `cairn.toml`.
    pub values: BTreeMap<String, String>,
    /// Options to change in the volume's policy. May be empty.
    pub policy: String,
}

impl Request for SetSettings {
    const NAME: &'static str = "set";
    type Response = ChangedSettings;

    fn is_read_only(&self) -> bool {
        self.policy.is_empty()
    }
}

/// Enables or discards the schedules, hooks and tokens that await confirmation.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfirmSettings {
    /// Discards them instead of enabling them.
    pub discard: bool,
    /// The digest of what the owner has reviewed. If more has arrived since, nothing is enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reviewed: Option<String>,
}

request!(ConfirmSettings, "confirm_settings", ConfirmedSettings, read_only);

/// A request from an untrusted node that awaits confirmation, because it names a new source of
/// credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendChange {
    Add(AddBackend),
    Set(SetBackend),
    Replace(ReplaceBackend),
}

/// The response to [`ConfirmSettings`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ConfirmedSettings {
    pub enabled: Vec<String>,
    pub discarded: Vec<String>,
    /// The settings that must be set up again, each with the reason: those that a recovery could
    /// not restore, and the backend changes that the client has failed to apply.
    pub not_restored: Vec<String>,
    /// The confirmed backend changes. The client applies them by sending each as a new request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backend_changes: Vec<BackendChange>,
}

/// The volume's policy and its runtime settings.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VolumeSettings {
    /// The volume's policy in text form.
    pub policy: String,
    /// The policy's options.
    #[schema(value_type = Object)]
    pub values: Policy,
    /// The `[replication]` section of `cairn.toml`.
    pub replication: ReplicationSettings,
    /// The `[capacity]` section of `cairn.toml`.
    pub capacity: CapacitySettings,
}

/// The settings that govern how replicas are maintained.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReplicationSettings {
    /// Whether lost replicas are replaced, and scrub and garbage collection run, automatically.
    pub automatic: bool,
    /// Timeout of a backend request, in seconds.
    pub call_deadline_s: u64,
    /// Seconds that a write waits for its durability level.
    pub level_deadline_s: u64,
    /// Seconds between probes of reachable backends.
    pub probe_interval_s: u64,
    /// Seconds between probes of unreachable backends.
    pub retry_interval_s: u64,
    /// Seconds after which copies on an unreachable backend stop counting.
    pub grace_s: u64,
    /// Seconds between scans that check all content against its policy.
    pub check_interval_s: u64,
    /// Seconds for which a verification allows another copy to be released.
    pub proof_age_s: u64,
    /// Days in which the scrub verifies every copy.
    pub scrub_days: u64,
    /// Maximum scrub rate, in bytes per second.
    pub scrub_bytes_per_second: u64,
    /// Number of additional pins verified on each backend per day.
    pub sample_contents: u64,
    /// Seconds for which a verification also covers identical content that is written again.
    pub dedup_proof_s: u64,
    /// Seconds between garbage collections on a backend.
    pub collect_interval_s: u64,
    /// Minimum number of seconds that unreferenced data stays on a backend.
    pub collect_grace_s: u64,
}

/// The capacity alarms and the cost ceiling.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct CapacitySettings {
    /// Total file size, in bytes, that raises an alarm.
    pub alarm_bytes: u64,
    /// Size of the local store, in bytes, that raises an alarm.
    pub local_alarm_bytes: u64,
    /// Monthly cost ceiling for copies; empty for no limit.
    pub cost_ceiling: String,
}

/// The result of changing settings.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ChangedSettings {
    /// The settings after the change.
    #[serde(flatten)]
    pub settings: VolumeSettings,
    /// Number of pins to which the new policy was applied. Absent if no policy was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<u64>,
    /// The given keys that take effect at the next mount.
    pub at_next_mount: Vec<String>,
    /// Present if a backend has stopped getting every file: which one, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}
