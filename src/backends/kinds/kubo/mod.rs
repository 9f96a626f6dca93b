//! Backend for Kubo, the IPFS daemon, accessed through its RPC API.
//!
//! Blocks are stored as ordinary Kubo blocks, so `ipfs cat` works on a file's CID. They are
//! protected from garbage collection by pinning a holder (`ipfs::holder`,
//! `src/docs/design/ipfs.md`), so Cairn's pins never collide with the user's. A holder covers
//! either one block or a batch that was uploaded together (`inventory`). A name is stored as a
//! named direct pin.
//!
//! Deleting only removes pins; Kubo frees the data at its next garbage collection (`ipfs repo gc`).
//! The backend never fetches from the IPFS network. Kubo's report that it already has a block does
//! not count as verification, so replicas are read back as on any other backend.
//!
//! Several volumes can share one Kubo node if each has its own folder in the URL.

mod backend;
mod block;
pub(crate) mod descriptor;
pub(crate) mod error;
mod inventory;
mod inventory_index;
mod publish;
pub(crate) mod repository;
mod retrieve;
pub(crate) mod scheme;
mod shared_pins;
mod store;
mod streaming;
#[cfg(test)]
pub(crate) mod tests;

pub use self::backend::KuboBackend;
pub(crate) use self::backend::{Release, flushes, is_too_old};
pub use self::publish::Publisher;
pub use self::retrieve::Retriever;
pub(crate) use self::scheme::KUBO;
