//! Volumes that another machine writes. See `src/docs/design/clusters.md`.
//!
//! `create` builds a follower's folder, `tail` keeps its tree current, and `settings` copies the
//! writer's policies and backends.
//!
//! In a cluster, a node changes its role by starting a new session, a new `Volume` on the metadata
//! that is already open. `handover` prepares and ends the old session. `readiness` tells whether a
//! node could accept writes, and `leftovers` deals with the changes of a former leader that its
//! successor lacks.

pub mod cluster;
pub mod create;
pub(crate) mod election;
pub mod handover;
pub mod leftovers;
mod readiness;
pub mod settings;
mod tail;
