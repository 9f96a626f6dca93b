//! Limits and deadlines of the replicator.

use std::path::PathBuf;
use std::time::Duration;

use super::alerts::events::Events;
use super::machine::MachineOptions;

/// Limits and timeouts for a replicator.
#[derive(Debug, Clone)]
pub struct ReplicatorOptions {
    /// Concurrent upload batches per backend. At least 2, because large files leave one slot free
    /// for small ones.
    pub parallel_rounds: usize,
    /// Timeout of one backend call.
    pub call_deadline: Duration,
    /// How long a `close` or `fsync` waits for the number of replicas that the policy's level
    /// requires. After that, the write fails or succeeds with fewer, as the policy says.
    pub level_deadline: Duration,
    /// Options of the replication state machine.
    pub machine: MachineOptions,
    /// Limit on upload bytes in flight, across all backends.
    pub sending_bytes: usize,
    /// Limit on prefetch bytes in flight.
    pub ahead_bytes: u64,
    /// Emitter for replica events.
    pub events: Events,
    /// Directory for the cached state of backends that store packs. If `None`, that state lasts
    /// only as long as the process.
    pub places_dir: Option<PathBuf>,
}

impl Default for ReplicatorOptions {
    fn default() -> Self {
        Self {
            parallel_rounds: 4,
            call_deadline: Duration::from_secs(30),
            level_deadline: Duration::from_mins(1),
            machine: MachineOptions::default(),
            sending_bytes: 64 << 20,
            ahead_bytes: 16 << 20,
            events: Events::default(),
            places_dir: None,
        }
    }
}
