//! Limits and deadlines of the replicator.

use std::path::PathBuf;
use std::time::Duration;

use super::alerts::events::Events;
use super::machine::MachineOptions;

/// Limits and times.
#[derive(Debug, Clone)]
pub struct ReplicatorOptions {
    /// Batches that are sent at the same time to one backend (at least 2: large
    /// contents leave one to small ones).
    pub parallel_rounds: usize,
    /// Deadline of one backend call.
    pub call_deadline: Duration,
    /// How long a close or fsync waits for its level before it is degraded.
    pub level_deadline: Duration,
    /// Of what is decided.
    pub machine: MachineOptions,
    /// Bytes on their way to all backends.
    pub sending_bytes: usize,
    /// Bytes of blocks that are brought before somebody asks for them.
    pub ahead_bytes: u64,
    /// Told what becomes of copies.
    pub events: Events,
    /// Where is kept what is known of places with packs; without it that goes with the
    /// process.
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
