//! Maps blocks and names to pins. Shared by the pin-based backends: Kubo, IPFS Cluster, pinning
//! services and Pinata.

pub(super) mod admission;
pub(super) mod car;
pub(super) mod holder;
pub(super) mod listing;
pub(crate) mod names;
