//! The read path: committed content, demand fetch of missing blocks, and readahead.

pub(super) mod content;
mod demand_fetch;
pub(super) mod fetched_blocks;
pub(super) mod prefetch;
pub(super) mod readahead;
