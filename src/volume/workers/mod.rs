//! The background workers of an open volume.
//!
//! The event log worker starts with every open volume. A daemon starts the monitor, the hooks and
//! cache eviction, and, unless it is read-only, garbage collection, pack maintenance, migration,
//! re-encryption, restore points, the rest of a recovery, and the check that one could start. Each
//! worker holds the components it needs instead of the `Volume`, and ends on the volume's shutdown
//! signal.

mod attempts;
pub(crate) mod backend_gc;
mod delivery;
mod email;
pub(crate) mod encryption;
pub(super) mod event_log;
pub(crate) mod eviction;
pub(crate) mod hooks;
mod idle;
pub(crate) mod local_gc;
pub(super) mod metrics_history;
pub(crate) mod migration;
pub(crate) mod monitor;
mod overdue;
pub(crate) mod pack_maintenance;
pub(crate) mod recovery;
pub(crate) mod recovery_check;
pub(crate) mod restore_points;
pub(crate) mod staging_repair;
mod webhook;
