//! The store's two caches: verified blocks in memory, and the size limit that applies when the
//! store itself is a cache of the backends.

pub(super) mod admission;
pub(super) mod budget;
pub(super) mod downloads;
pub(super) mod read_cache;
pub(super) mod upcoming;
