//! Backend for IPFS Cluster, accessed through its REST API.
//!
//! A cluster's *peers* each run a Kubo IPFS node, and share one set of pins. As on a single Kubo
//! node, each block is pinned through its own holder (see `src/docs/design/ipfs.md`). Names are
//! stored as named pins. A put succeeds once enough peers report the block as pinned.
//!
//! The REST API does not serve block data. Blocks are read from the peer's Kubo node through its
//! IPFS proxy, or from the Kubo nodes named in the URL, and are only fetched over the IPFS network
//! if the URL allows it.
//!
//! An open backend owns no files or threads. A crash may leave incomplete pins, which the next put
//! checks and completes.

mod backend;
pub(crate) mod descriptor;
mod error;
mod settings;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod usage;

pub use self::backend::ClusterBackend;
