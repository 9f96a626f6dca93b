//! In-memory caches of metadata, and the bookkeeping for what the kernel caches.

pub(super) mod negative_dentries;
pub(super) mod references;
