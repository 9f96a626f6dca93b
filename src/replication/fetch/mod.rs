//! Downloads blocks that the local store lacks, with failover, hedged reads and prefetch.
//!
//! The `fetcher` is the entry point. It reads each block through a `hedged_read`, has the
//! `verifier` check it against its CID, and stores it with the `local_writer`. `contents` downloads
//! whole files.

pub(super) mod contents;
mod demand_budget;
pub(super) mod fetcher;
mod hedge_budget;
mod hedged_read;
mod local_writer;
mod neighbours;
mod own_store;
pub(crate) mod pack_locks;
pub(super) mod prefetch;
pub(super) mod replica_locations;
mod unstored;
mod verifier;
