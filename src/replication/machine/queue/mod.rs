//! The in-memory window of the durable queue: one task queue per backend, with batching and rate
//! limits.

pub(super) mod backend_queues;
pub(super) mod batching;
mod blocking;
pub(super) mod pace;
pub(super) mod rate_limit;
pub(super) mod scans;
pub(super) mod task;
pub(super) mod verifications;
