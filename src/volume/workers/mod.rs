//! The background workers of an open volume.

pub(crate) mod backend_gc;
pub(super) mod event_log;
pub(crate) mod eviction;
pub(crate) mod hooks;
mod idle;
pub(crate) mod local_gc;
pub(super) mod metrics_history;
pub(crate) mod migration;
pub(crate) mod monitor;
mod webhook;
