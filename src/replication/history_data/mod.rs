//! Stores the data of earlier file versions where it is needed.
//!
//! The replication queue covers only the contents that a file refers to now. These modules look
//! after the others:
//!
//! - `retention` decides which locations must keep them.
//! - `held` replicates those of the restore points that are protected from expiry.
//! - `sole_copies` uploads them from a local store that is filling up.
//! - `offload` releases their local replicas when the disk is short of space.
//! - `evacuation` copies them off a backend that is about to be removed.
//! - `whole` keeps, for each backend, a restore point of which that backend has all data.

mod backlog;
pub(super) mod evacuation;
pub(super) mod held;
pub(super) mod offload;
pub(super) mod retention;
mod rounds;
pub(super) mod sole_copies;
mod upload;
pub(super) mod whole;
