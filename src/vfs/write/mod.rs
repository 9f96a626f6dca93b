//! The write path: from staged bytes to durable, content-addressed blocks.

mod batch_delay;
pub(super) mod blocked_commits;
pub(super) mod commit;
pub(super) mod commit_interval;
pub(super) mod pending;
pub(super) mod retry;
mod staged;
pub(super) mod streaming_upload;
pub(super) mod write_behind;
