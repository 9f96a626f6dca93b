//! Backend for remote pinning services that implement the Pinning Service API 1.0.0.
//!
//! As on IPFS Cluster, each block is pinned through its own holder (see `src/docs/design/ipfs.md`).
//! Names are stored as named pins.
//!
//! The service fetches the data from the user's Kubo node, which stages it until then. Blocks are
//! read back through a gateway and never from the staging node, whose copy would not show that the
//! service has them.
//!
//! An open backend owns no files or threads. A crash may leave pending pin requests and staged
//! blocks; the next put waits for those requests and releases the blocks.

mod api;
mod backend;
pub(crate) mod descriptor;
mod error;
mod settings;
mod store;
#[cfg(test)]
mod tests;

pub use self::backend::PinningBackend;
