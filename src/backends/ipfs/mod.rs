//! Maps blocks and names to pins. Shared by the pin-based backends: Kubo, IPFS Cluster, pinning
//! services and Pinata.
//!
//! The module `holder` describes how both blocks and names are encoded as pins.

pub(super) mod admission;
pub(super) mod car;
pub(super) mod holder;
pub(super) mod listing;
pub(crate) mod names;
