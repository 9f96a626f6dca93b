//! Volumes that another machine writes. See `src/docs/design/clusters.md`.
//!
//! `create` builds a follower's folder, `tail` keeps its tree current, and `settings` copies the
//! writer's policies and backends. A cluster's node changes its role by starting a new session on
//! the open tree; `handover` prepares and ends the old one.

pub(crate) mod cluster;
pub(crate) mod create;
pub(crate) mod election;
pub(crate) mod handover;
pub(crate) mod leftovers;
mod readiness;
pub(crate) mod settings;
mod tail;
