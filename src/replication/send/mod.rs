//! Uploads file data to the backends, and lets writers wait for the resulting replicas.

pub(super) mod acknowledge;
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
pub(super) mod waiters;
