//! Uploads file data to the backends, and lets writers wait for the resulting replicas.
//!
//! The `scheduler` turns the contents that lack replicas into tasks in per-backend queues. The
//! workers of the `executor` run those tasks, and upload each DAG through a `sender`. `acknowledge`
//! is where a writer waits for the result.

pub(super) mod acknowledge;
pub(super) mod ahead;
pub(super) mod complete_nodes;
pub(super) mod deadline;
pub(super) mod evidence;
pub(super) mod executor;
pub(super) mod memory_budget;
mod presence;
pub(super) mod scheduler;
pub(super) mod sender;
pub(super) mod space;
pub(super) mod streaming;
pub(super) mod throttle;
pub(super) mod upload_limit;
mod upload_watch;
pub(super) mod uploads_ahead;
pub(super) mod waiters;
