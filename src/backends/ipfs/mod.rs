//! Maps blocks and names to pins. Shared by the pin-based backends: Kubo, IPFS Cluster, pinning
//! services and Pinata.
//!
//! A *pin* keeps an IPFS node from deleting a block, and a *name* is a backend's mutable pointer to
//! a CID. The module `holder` describes how both blocks and names are encoded as pins.

pub(super) mod admission;
pub(super) mod car;
pub(super) mod holder;
pub(super) mod listing;
pub(crate) mod names;
