//! What the pin-based kinds (Kubo, IPFS Cluster, pinning services and Pinata) share: how blocks and
//! names map to pins.

pub(super) mod admission;
pub(super) mod car;
pub(super) mod holder;
pub(super) mod listing;
pub(crate) mod names;
