//! In-memory caches of metadata, and the bookkeeping for what the kernel caches.

pub(super) mod directory_cids;
pub(super) mod external_creates;
pub(super) mod inodes;
pub(super) mod kernel;
mod negative_dentries;
pub(super) mod pending_atimes;
pub(super) mod pending_reads;
pub(super) mod references;
