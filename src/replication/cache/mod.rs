//! Eviction from a local store that is a cache rather than a replica.
//!
//! A cache holds only recently used data, and relies on the backends for the rest. The `evictor`
//! keeps it within its size limit, and `kept` lists the files that the user has exempted.

pub(super) mod evictor;
pub(super) mod kept;
mod local_blocks;
mod lru;
