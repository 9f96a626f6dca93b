//! The volume's open backends: their registry, health probes, write gate and call deadlines.
//!
//! The `registry` holds one `entry` for each backend, and is how the rest of replication gets a
//! handle to one. The `probe` thread notices when a backend that was down has returned.

pub(super) mod calls;
pub(super) mod catch_up;
pub(super) mod ejection;
mod entry;
pub(super) mod local;
mod maintenance_failures;
pub(super) mod probe;
pub(super) mod read_source;
pub(super) mod registry;
pub(super) mod status;
mod write_gate;
