//! The write path: from staged bytes to durable, content-addressed blocks.

pub(super) mod backpressure;
mod batch_delay;
pub(super) mod blocked_commits;
pub(super) mod commit;
mod commit_interval;
pub(super) mod commit_timer;
pub(super) mod committer;
pub(super) mod hash_queue;
pub(super) mod leaf_hashes;
pub(super) mod pending;
mod retry;
pub(super) mod retry_schedule;
mod staged;
pub(super) mod stranded;
pub(super) mod streaming_upload;
mod write_behind;
