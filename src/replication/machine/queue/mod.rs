//! The in-memory part of the replication queue: one task queue per backend, with batching and rate
//! limits.
//!
//! The full queue is stored in the metadata. `backend_queues` holds a bounded part of it, and
//! `scans` decides when to load more. `verifications` is a separate queue of replicas to verify.

pub(super) mod backend_queues;
pub(super) mod batching;
mod blocking;
pub(super) mod pace;
pub(super) mod rate_limit;
pub(super) mod scans;
pub(super) mod task;
pub(super) mod verifications;
