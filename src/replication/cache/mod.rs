//! Eviction from a local store that is a cache rather than a replica.

pub(super) mod evictor;
pub(super) mod kept;
mod local_blocks;
mod lru;
