//! The process-wide Prometheus registry and the declarations of all metrics.
//!
//! The `metrics!` table declares each metric once, with its field, name and help text. Code updates
//! a metric without labels through its public field of [`metrics()`]. A metric with labels has a
//! method on [`Metrics`] instead, which keeps the label types private.
//!
//! The help texts use terms from `src/docs/guide/glossary.md`.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Labels of a backend call. Each has low cardinality: no paths or CIDs.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BackendCall {
    kind: &'static str,
    operation: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BackendKind {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BackendName {
    backend: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Request {
    operation: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Operation {
    operation: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BackendOperation {
    kind: &'static str,
    operation: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AlarmLabel {
    alarm: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HookRun {
    /// How the alarm was delivered: `command`, `webhook` or `email`.
    by: &'static str,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MemoryPart {
    part: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WorkerState {
    worker: &'static str,
    state: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClusterNode {
    role: &'static str,
    state: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CacheWait {
    waits_for: &'static str,
}

/// A family of histograms of durations.
type Durations<L> = Family<L, Histogram, fn() -> Histogram>;

/// Creates a histogram of durations in seconds.
fn histogram() -> Histogram {
    // 10 microseconds to 42 seconds.
    Histogram::new(exponential_buckets(0.000_01, 4.0, 12))
}

fn durations<L: Clone + std::hash::Hash + Eq>() -> Durations<L> {
    Family::new_with_constructor(histogram as fn() -> Histogram)
}

/// Declares each metric's field, type, name and help text together. The text format adds the suffix
/// `_total` to counters.
macro_rules! metrics {
    ($($(#[$meta:meta])* $vis:vis $field:ident: $type:ty = $make:expr, $name:literal, $help:literal;)*) => {
        /// Every metric of the process.
        pub struct Metrics {
            registry: Registry,
            $($(#[$meta])* #[doc = $help] $vis $field: $type,)*
        }

        impl Metrics {
            fn new() -> Self {
                let mut registry = Registry::default();
                $(
                    let $field: $type = $make;
                    registry.register($name, $help, $field.clone());
                )*
                Self { registry, $($field,)* }
            }
        }
    };
}

metrics! {
    fuse_requests: Family<Request, Counter> = Family::default(),
        "cairn_fuse_requests", "FUSE requests, by operation and outcome";
    fuse_seconds: Durations<Operation> = durations(),
        "cairn_fuse_request_seconds", "Duration of FUSE requests, in seconds";

    daemon_memory_bytes: Family<MemoryPart, Gauge> = Family::default(),
        "cairn_daemon_memory_bytes", "Bytes in use, by part of the memory budget";
    daemon_memory_most_bytes: Family<MemoryPart, Gauge> = Family::default(),
        "cairn_daemon_memory_most_bytes", "Limit in bytes, by part of the memory budget";
    daemon_workers: Family<WorkerState, Gauge> = Family::default(),
        "cairn_daemon_workers", "Background threads that are running or have panicked, by name";
    pub daemon_resident_bytes: Gauge = Gauge::default(),
        "cairn_daemon_resident_bytes", "Resident memory of the daemon";
    pub daemon_most_resident_bytes: Gauge = Gauge::default(),
        "cairn_daemon_most_resident_bytes", "Peak resident memory of the daemon";

    pub metadata_conflicts: Counter = Counter::default(),
        "cairn_metadata_conflicts", "Transactions retried after a conflict";

    pub metadata_events_written: Counter = Counter::default(),
        "cairn_metadata_events", "Events recorded";
    pub metadata_events_dropped: Counter = Counter::default(),
        "cairn_metadata_dropped_events", "Events dropped because the buffer was full";

    replication_alarms: Family<AlarmLabel, Counter> = Family::default(),
        "cairn_replication_alarms", "Alarms raised, by alarm";
    pub replication_alarms_active: Gauge = Gauge::default(),
        "cairn_replication_active_alarms", "Active alarms";
    daemon_hooks: Family<HookRun, Counter> = Family::default(),
        "cairn_daemon_hook_runs", "Alarm hook runs, by type (command, webhook or email) and outcome";

    pub fuse_passthrough_opens: Counter = Counter::default(),
        "cairn_fuse_passthrough_opens", "Opens in passthrough mode, where reads are not verified";
    pub vfs_commits: Counter = Counter::default(),
        "cairn_vfs_commits", "Files committed";
    pub vfs_leaves_hashed: Counter = Counter::default(),
        "cairn_vfs_leaves_hashed", "Leaves hashed";
    pub vfs_hashed_bytes: Counter = Counter::default(),
        "cairn_vfs_hashed_bytes", "Bytes of leaves and inner nodes hashed";
    pub vfs_nodes_hashed: Counter = Counter::default(),
        "cairn_vfs_nodes_hashed", "Inner nodes hashed";
    pub vfs_dirty_bytes: Gauge = Gauge::default(),
        "cairn_vfs_dirty_bytes", "Bytes of files that are written and not committed";
    pub vfs_memory_bytes: Gauge = Gauge::default(),
        "cairn_vfs_memory_bytes", "Uncommitted file bytes held in memory";
    pub vfs_open_files: Gauge = Gauge::default(),
        "cairn_vfs_open_files", "Open file handles";
    pub vfs_nodes: Gauge = Gauge::default(),
        "cairn_vfs_nodes", "Open or uncommitted inodes held in memory";

    pub store_packs_appended: Counter = Counter::default(),
        "cairn_store_pack_appends", "Blocks appended to packs";
    pub store_syncs: Counter = Counter::default(),
        "cairn_store_syncs", "Flushes of packs and segments to disk";
    pub store_bytes_written: Counter = Counter::default(),
        "cairn_store_written_bytes", "Bytes written to packs and segments";
    pub store_used_bytes: Gauge = Gauge::default(),
        "cairn_store_used_bytes", "Disk space used by the local store, in bytes";
    pub store_available_bytes: Gauge = Gauge::default(),
        "cairn_store_available_bytes", "Free space on the local store's disk, in bytes";
    pub store_capacity_bytes: Gauge = Gauge::default(),
        "cairn_store_capacity_bytes", "Size of the local store's disk, in bytes";
    pub store_collections: Counter = Counter::default(),
        "cairn_store_collections", "Garbage collection runs on the local store";
    pub store_freed_bytes: Counter = Counter::default(),
        "cairn_store_freed_bytes", "Bytes reclaimed by garbage collection";
    pub store_cache_filled_bytes: Counter = Counter::default(),
        "cairn_store_cache_filled_bytes", "Block bytes downloaded into the cache";
    pub store_cache_passed: Counter = Counter::default(),
        "cairn_store_cache_passed_blocks",
        "Downloaded blocks that were not cached because the cache was full";
    pub store_cache_evicted_bytes: Counter = Counter::default(),
        "cairn_store_cache_evicted_bytes", "Block bytes evicted from the cache";
    pub store_cache_budget_bytes: Gauge = Gauge::default(),
        "cairn_store_cache_budget_bytes", "Cache size limit in bytes; 0 if there is no cache";
    store_cache_dirty_bytes: Family<CacheWait, Gauge> = Family::default(),
        "cairn_store_cache_dirty_bytes",
        "Bytes that the cache cannot evict yet, by reason";
    pub store_block_hits: Counter = Counter::default(),
        "cairn_store_block_hits", "Block reads served by the local store";
    pub store_block_misses: Counter = Counter::default(),
        "cairn_store_block_misses", "Block reads that missed the local store";
    pub store_blocks_verified: Counter = Counter::default(),
        "cairn_store_verified_blocks", "Local blocks verified against their CID";
    pub store_blocks_corrupt: Counter = Counter::default(),
        "cairn_store_corrupt_blocks", "Local blocks that did not match their CID";

    backend_calls: Family<BackendCall, Counter> = Family::default(),
        "cairn_backends_calls", "Backend calls, by kind, operation and outcome";
    backend_seconds: Durations<BackendOperation> = durations(),
        "cairn_backends_call_seconds", "Duration of backend calls, in seconds";
    backend_sent_bytes: Family<BackendKind, Counter> = Family::default(),
        "cairn_backends_sent_bytes", "Block bytes uploaded to backends";
    backend_received_bytes: Family<BackendKind, Counter> = Family::default(),
        "cairn_backends_received_bytes", "Block bytes downloaded from backends";

    pub replication_queue_length: Gauge = Gauge::default(),
        "cairn_replication_queue_items", "Pins waiting for replication";
    pub replication_queue_failed: Gauge = Gauge::default(),
        "cairn_replication_queue_failed_items", "Queued pins whose last attempt failed";
    pub replication_pins_below_min: Gauge = Gauge::default(),
        "cairn_replication_pins_below_min", "Pins with fewer copies than their policy's min";
    pub replication_pins_below_target: Gauge = Gauge::default(),
        "cairn_replication_pins_below_target",
        "Pins with at least min but fewer than target copies";
    pub replication_state: Gauge = Gauge::default(),
        "cairn_replication_state", "The state of the volume: 0 for ok, 1 for degraded, 2 for at risk";
    pub replication_backends_away: Gauge = Gauge::default(),
        "cairn_replication_backends_away", "Backends that are not accepting writes";
    pub replication_contents_sent: Counter = Counter::default(),
        "cairn_replication_sent_contents", "Pins uploaded to a backend";
    pub replication_rounds_failed: Counter = Counter::default(),
        "cairn_replication_failed_rounds", "Failed attempts to replicate a pin";
    pub replication_blocks_fetched: Counter = Counter::default(),
        "cairn_replication_fetched_blocks",
        "Blocks read from a backend because the local copy was missing or corrupt";
    pub replication_blocks_ahead: Counter = Counter::default(),
        "cairn_replication_ahead_blocks", "Blocks requested by prefetching";
    replication_read_bytes: Family<BackendName, Counter> = Family::default(),
        "cairn_replication_read_bytes", "Bytes of verified blocks read, by backend";
    replication_restorable_time: Family<BackendName, Gauge> = Family::default(),
        "cairn_replication_whole_timestamp_seconds",
        "Unix time of the last state that a backend restores in full, or 0 if it has none";
    replication_missing_files: Family<BackendName, Gauge> = Family::default(),
        "cairn_replication_lacking_files", "Present files of which a backend has no copy";
    pub replication_hedges_sent: Counter = Counter::default(),
        "cairn_replication_hedges", "Hedged reads sent because the first backend was slow";
    pub replication_hedges_won: Counter = Counter::default(),
        "cairn_replication_hedges_won", "Hedged reads that returned the block first";
    pub replication_read_failovers: Counter = Counter::default(),
        "cairn_replication_read_failovers",
        "Reads that failed over after an error, corrupt data or a timeout";
    pub replication_copies_corrupt: Counter = Counter::default(),
        "cairn_replication_corrupt_copies", "Corrupt blocks found on backends";
    pub replication_repairs: Counter = Counter::default(),
        "cairn_replication_repairs", "Copies and blocks repaired";

    pub checkpoint_deltas_written: Counter = Counter::default(),
        "cairn_checkpoint_writes", "Checkpoint deltas and bases written";
    pub checkpoint_bytes_written: Counter = Counter::default(),
        "cairn_checkpoint_written_bytes", "Bytes of deltas and bases written";
    pub checkpoint_seconds: Histogram = histogram(),
        "cairn_checkpoint_write_seconds", "Time to write a delta or base, in seconds";
    pub checkpoint_age_seconds: Gauge = Gauge::default(),
        "cairn_checkpoint_age_seconds", "Age of the newest checkpoint, in seconds";
    pub checkpoint_copies: Gauge = Gauge::default(),
        "cairn_checkpoint_copies", "Locations with a complete copy of the newest checkpoint";
    pub follower_lag_seconds: Gauge<f64, AtomicU64> = Gauge::default(),
        "cairn_replication_follower_lag_seconds",
        "Time since a follower last had every acknowledged write, in seconds";
    cluster_node: Family<ClusterNode, Gauge> = Family::default(),
        "cairn_cluster_node", "1 for this node's role and state in its cluster";
    pub cluster_epoch: Gauge = Gauge::default(),
        "cairn_cluster_epoch", "Epoch of the cluster's leader, or 0 if this node knows no leader";
    pub cluster_members: Gauge = Gauge::default(),
        "cairn_cluster_members", "Nodes of the cluster that hold a lease";
    pub cluster_etcd_up: Gauge = Gauge::default(),
        "cairn_cluster_etcd_up", "1 while this node holds a lease in etcd";
}

impl Metrics {
    /// Records one backend call. `outcome` is `ok`, `cancelled` or the error kind.
    pub fn backend_call(
        &self,
        kind: &'static str,
        operation: &'static str,
        outcome: &'static str,
        elapsed: Duration,
    ) {
        self.backend_calls.get_or_create(&BackendCall { kind, operation, outcome }).inc();
        let seconds = self.backend_seconds.get_or_create(&BackendOperation { kind, operation });
        seconds.observe(elapsed.as_secs_f64());
    }

    /// Sets the limit of one part of the memory budget, and its usage if known.
    pub fn memory_part(&self, part: &'static str, limit: i64, used: Option<i64>) {
        self.daemon_memory_most_bytes.get_or_create(&MemoryPart { part }).set(limit);
        if let Some(used) = used {
            self.daemon_memory_bytes.get_or_create(&MemoryPart { part }).set(used);
        }
    }

    /// Sets this node's role and state in its cluster.
    pub fn cluster_node(&self, role: &'static str, state: &'static str) {
        self.cluster_node.clear();
        self.cluster_node.get_or_create(&ClusterNode { role, state }).set(1);
    }

    /// Sets the number of background threads with this name and state.
    pub fn workers(&self, worker: &'static str, state: &'static str, count: u32) {
        self.daemon_workers.get_or_create(&WorkerState { worker, state }).set(count.into());
    }

    /// Sets the bytes that the cache cannot evict yet. `waits_for` is the reason:
    /// `copies` (awaiting replication) or `proof` (awaiting verification).
    pub fn cache_dirty(&self, waits_for: &'static str, bytes: i64) {
        self.store_cache_dirty_bytes.get_or_create(&CacheWait { waits_for }).set(bytes);
    }

    /// Counts an alarm that was raised.
    pub fn alarm(&self, alarm: &'static str) {
        self.replication_alarms.get_or_create(&AlarmLabel { alarm }).inc();
    }

    /// Counts a run of an alarm hook. `by` is `command`, `webhook` or `email`, and `outcome` is
    /// `ok`, `failed` or `timeout`.
    pub fn hook_run(&self, by: &'static str, outcome: &'static str) {
        self.daemon_hooks.get_or_create(&HookRun { by, outcome }).inc();
    }

    /// Counts block bytes uploaded to a backend.
    pub fn backend_sent(&self, kind: &'static str, bytes: u64) {
        self.backend_sent_bytes.get_or_create(&BackendKind { kind }).inc_by(bytes);
    }

    /// Counts the bytes of a verified block read from the named backend.
    pub fn backend_read(&self, backend: &str, bytes: u64) {
        let name = BackendName { backend: backend.to_owned() };
        self.replication_read_bytes.get_or_create(&name).inc_by(bytes);
    }

    /// Removes the gauges of [`Self::backend_coverage`], so that a backend that has been removed
    /// is no longer reported.
    pub fn clear_backend_coverage(&self) {
        self.replication_restorable_time.clear();
        self.replication_missing_files.clear();
    }

    /// Sets the Unix time of the newest state that a backend can restore in full, and the number of
    /// current files of which it has no copy.
    pub fn backend_coverage(&self, backend: &str, restorable_time_s: i64, missing_files: i64) {
        let name = BackendName { backend: backend.to_owned() };
        self.replication_restorable_time.get_or_create(&name).set(restorable_time_s);
        self.replication_missing_files.get_or_create(&name).set(missing_files);
    }

    /// Counts block bytes downloaded from a backend.
    pub fn backend_received(&self, kind: &'static str, bytes: u64) {
        self.backend_received_bytes.get_or_create(&BackendKind { kind }).inc_by(bytes);
    }

    /// Records one FUSE request.
    pub fn fuse_request(&self, operation: &'static str, succeeded: bool, elapsed: Duration) {
        let outcome = if succeeded { "ok" } else { "error" };
        self.fuse_requests.get_or_create(&Request { operation, outcome }).inc();
        self.fuse_seconds.get_or_create(&Operation { operation }).observe(elapsed.as_secs_f64());
    }

    /// Encodes all metrics in the `OpenMetrics` text format, which Prometheus can scrape.
    pub fn encode(&self) -> String {
        let mut text = String::new();
        match encode(&mut text, &self.registry) {
            Ok(()) => text,
            Err(error) => format!("# metrics cannot be written: {error}\n# EOF\n"),
        }
    }
}

/// Returns the process-wide metrics.
pub fn metrics() -> &'static Metrics {
    static METRICS: OnceLock<Metrics> = OnceLock::new();
    METRICS.get_or_init(Metrics::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exposition_has_help_type_labels_and_eof() {
        let metrics = Metrics::new();
        metrics.backend_call("dir", "put", "ok", Duration::from_millis(3));
        metrics.backend_sent("dir", 7);
        metrics.vfs_dirty_bytes.set(42);

        let text = metrics.encode();
        for line in [
            "# HELP cairn_vfs_dirty_bytes Bytes of files that are written and not committed.",
            "# TYPE cairn_backends_calls counter",
            "cairn_backends_calls_total{kind=\"dir\",operation=\"put\",outcome=\"ok\"} 1",
            "cairn_backends_sent_bytes_total{kind=\"dir\"} 7",
            "cairn_vfs_dirty_bytes 42",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in:\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn metric_names_have_product_and_layer_prefix() {
        let layers = [
            "daemon",
            "fuse",
            "vfs",
            "metadata",
            "store",
            "backends",
            "replication",
            "checkpoint",
            "cluster",
        ];

        let text = Metrics::new().encode();
        let names: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
            .collect();

        // Families with no samples are omitted.
        assert!(names.len() > 15, "{names:?}");
        for name in names {
            let layer = name.strip_prefix("cairn_").and_then(|rest| rest.split('_').next());
            assert!(layer.is_some_and(|layer| layers.contains(&layer)), "{name}");
        }
    }
}
