//! The sections of `cairn.toml` and their defaults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::hooks::HookConfig;
use super::http::HttpConfig;
use super::local_role::LocalRole;
use super::runtime_settings::{CapacityConfig, ReplicationConfig};
use crate::backends::BackendSpec;
use crate::replication::Policy;
use crate::telemetry::LogFormat;
use crate::types::ByteSize;

/// `[volume]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct VolumeConfig {
    /// Text form of the policy.
    pub policy: String,
}

/// `[mount]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MountConfig {
    /// Request threads.
    pub threads: u32,
    /// Microseconds for which one of them stays awake after an answer; 0: never.
    pub poll_us: u16,
    /// Memory in all.
    pub memory_bytes: ByteSize,
    /// Dirty bytes in memory.
    pub dirty_bytes: ByteSize,
    /// Files kept in memory.
    pub memory_file_bytes: ByteSize,
    /// Hash threads.
    pub hash_threads: u32,
}

/// `[store]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreConfig {
    /// What the local store is.
    pub role: LocalRole,
    /// Bytes of the disk that it takes as a cache.
    pub cache_bytes: ByteSize,
    /// Pack size.
    pub pack_bytes: ByteSize,
    /// Engine cache.
    pub engine_cache_bytes: ByteSize,
    /// Node cache.
    pub node_cache_bytes: ByteSize,
    /// Seconds between collections.
    pub collect_interval_s: u64,
    /// Bytes given up that make a collection due.
    pub collect_bytes: ByteSize,
}

/// `[checkpoint]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CheckpointConfig {
    /// Seconds between deltas.
    pub delta_interval_s: u64,
    /// Seconds between bases.
    pub base_interval_s: u64,
    /// Bytes of deltas.
    pub base_bytes: ByteSize,
    /// Number of deltas.
    pub max_deltas: u64,
}

/// `[events]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EventsConfig {
    /// Days that events are kept.
    pub keep_days: u64,
    /// Bytes of event files.
    pub keep_bytes: ByteSize,
    /// Seconds that a cause must hold.
    pub alarm_after_s: u64,
    /// Percent of a place's space.
    pub full_percent: u64,
}

/// `[log]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// Filter.
    pub level: String,
    /// Form.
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
    /// Copies.
    pub volume: VolumeConfig,
    /// Policies by name, in text form.
    pub policies: BTreeMap<String, String>,
    /// The mount.
    pub mount: MountConfig,
    /// The local store.
    pub store: StoreConfig,
    /// Checkpoints.
    pub checkpoint: CheckpointConfig,
    /// Backends' times.
    pub replication: ReplicationConfig,
    /// The audit, and alarms.
    pub events: EventsConfig,
    /// Bytes and money.
    pub capacity: CapacityConfig,
    /// The API and the dashboard.
    pub http: HttpConfig,
    /// Logs.
    pub log: LogConfig,
    /// Who is told of alarms.
    pub hooks: Vec<HookConfig>,
    /// Backends.
    pub backends: Vec<BackendSpec>,
}
