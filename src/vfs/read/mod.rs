//! The read path: committed content, demand fetch of missing blocks, and readahead.

pub(super) mod content;
pub(super) mod demand_fetch;
pub(super) mod fetched_blocks;
pub(super) mod readahead;
