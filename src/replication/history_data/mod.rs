//! Keeps the data of earlier states where it is needed.
//!
//! The replication queue covers only referenced contents. `retention` decides where the others are
//! kept, `held` replicates those of held points, `sole_copies` moves them off a local store that is
//! filling up, `evacuation` moves them off a backend that is leaving, and `whole` maintains the
//! last whole state of each backend.

mod backlog;
pub(super) mod evacuation;
pub(super) mod held;
pub(super) mod retention;
mod rounds;
pub(super) mod sole_copies;
mod upload;
pub(super) mod whole;
