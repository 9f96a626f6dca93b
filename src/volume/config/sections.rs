//! The sections of `cairn.toml` and their defaults.
//!
//! [`Config`] has one field for each section, apart from the few that only the crate's own
//! `Settings` has. A missing section or key takes its default, and an unknown one is an error.

use std::collections::BTreeMap;

use cairnfs_backends::BackendSpec;
use cairnfs_base::telemetry::LogFormat;
use cairnfs_base::types::ByteSize;
use cairnfs_replication::Policy;
use serde::{Deserialize, Serialize};

use super::hooks::HookConfig;
use super::http::HttpConfig;
use super::local_role::LocalRole;
use super::runtime_settings::{CapacityConfig, ReplicationConfig};

/// `[volume]`: the default replication policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VolumeConfig {
    /// The policy in text form.
    pub policy: String,
}

/// `[mount]`: threads and memory of the daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MountConfig {
    /// Number of threads that serve FUSE requests.
    pub threads: u32,
    /// Microseconds for which one request thread polls after a reply; 0 disables polling.
    pub poll_us: u16,
    /// Total memory budget.
    pub memory_bytes: ByteSize,
    /// Limit on dirty data held in memory.
    pub dirty_bytes: ByteSize,
    /// Largest file that is staged entirely in memory.
    pub memory_file_bytes: ByteSize,
    /// Number of threads that hash a large file.
    pub hash_threads: u32,
}

/// `[store]`: the local store and its caches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreConfig {
    /// Whether the local store is a replica or a cache.
    pub role: LocalRole,
    /// Disk space limit when the store is a cache.
    pub cache_bytes: ByteSize,
    /// Size at which a pack is sealed.
    pub pack_bytes: ByteSize,
    /// Size of the metadata engine's block cache.
    pub engine_cache_bytes: ByteSize,
    /// Size of the cache of interior nodes and small blocks.
    pub node_cache_bytes: ByteSize,
    /// Seconds between GC passes.
    pub collect_interval_s: u64,
    /// Amount of released data that triggers an early GC pass.
    pub collect_bytes: ByteSize,
}

/// `[checkpoint]`: how often metadata checkpoints are written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CheckpointConfig {
    /// Seconds between delta checkpoints.
    pub delta_interval_s: u64,
    /// Seconds between base checkpoints.
    pub base_interval_s: u64,
    /// Total size of deltas that triggers a new base.
    pub base_bytes: ByteSize,
    /// Number of deltas that triggers a new base.
    pub max_deltas: u64,
}

/// `[events]`: event retention and alert thresholds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EventsConfig {
    /// Days for which events are retained.
    pub keep_days: u64,
    /// Limit on the total size of event files.
    pub keep_bytes: ByteSize,
    /// Seconds that a condition must persist before it raises an alert.
    pub alarm_after_s: u64,
    /// Space usage of a location, in percent, that raises an alert.
    pub full_percent: u64,
}

/// `[log]`: log level and format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// A log level, or a filter in `RUST_LOG` syntax.
    pub level: String,
    /// Text or JSON output.
    pub format: LogFormat,
}

impl Default for VolumeConfig {
    fn default() -> Self {
        Self { policy: Policy::default().to_string() }
    }
}

impl Default for MountConfig {
    fn default() -> Self {
        Self {
            threads: 4,
            poll_us: 60,
            memory_bytes: ByteSize(512 << 20),
            dirty_bytes: ByteSize(64 << 20),
            memory_file_bytes: ByteSize(128 << 10),
            hash_threads: 2,
        }
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            role: LocalRole::default(),
            cache_bytes: ByteSize(20 << 30),
            pack_bytes: ByteSize(64 << 20),
            engine_cache_bytes: ByteSize(64 << 20),
            node_cache_bytes: ByteSize(32 << 20),
            collect_interval_s: 3600,
            collect_bytes: ByteSize(256 << 20),
        }
    }
}

impl Default for CheckpointConfig {
    fn default() -> Self {
        Self {
            delta_interval_s: 30,
            base_interval_s: 300,
            base_bytes: ByteSize(64 << 20),
            max_deltas: 256,
        }
    }
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self { keep_days: 90, keep_bytes: ByteSize(256 << 20), alarm_after_s: 60, full_percent: 90 }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { level: "info".into(), format: LogFormat::Text }
    }
}

/// All settings of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The default replication policy.
    pub volume: VolumeConfig,
    /// Named policies, in text form.
    pub policies: BTreeMap<String, String>,
    /// Threads and memory of the daemon.
    pub mount: MountConfig,
    /// The local store and its caches.
    pub store: StoreConfig,
    /// Checkpoint frequency.
    pub checkpoint: CheckpointConfig,
    /// Backend timeouts and maintenance intervals.
    pub replication: ReplicationConfig,
    /// The event log and alert thresholds.
    pub events: EventsConfig,
    /// Size and cost thresholds.
    pub capacity: CapacityConfig,
    /// The API and the dashboard.
    pub http: HttpConfig,
    /// Log level and format.
    pub log: LogConfig,
    /// Commands and webhooks that receive alerts.
    pub hooks: Vec<HookConfig>,
    /// The backends, excluding the local store.
    pub backends: Vec<BackendSpec>,
}
