//! The background workers of an open volume.
//!
//! The event log worker starts with every open volume. A daemon starts the monitor, the hooks and
//! cache eviction, and, unless it is read-only, garbage collection, pack maintenance, migration,
//! re-encryption, restore points, the rest of a recovery, and the check that one could start. Each
//! worker holds the components it needs instead of the `Volume`, and ends on the volume's shutdown
//! signal.

mod attempts;
pub mod backend_gc;
mod delivery;
mod email;
pub mod encryption;
pub(super) mod event_log;
pub mod eviction;
pub mod hooks;
mod idle;
pub mod local_gc;
pub(super) mod metrics_history;
pub mod migration;
pub mod monitor;
mod overdue;
pub mod pack_maintenance;
pub mod recovery;
pub mod recovery_check;
pub mod restore_points;
pub mod staging_repair;
mod webhook;
