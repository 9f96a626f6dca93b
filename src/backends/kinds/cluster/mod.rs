//! IPFS Cluster as a backend, by its REST API.
//!
//! A block is pinned by the cluster through a holder of its own, as at a single Kubo
//! (decision 0013); names are pins that are called by them. It counts as put when enough
//! peers say that they have it pinned. The API gives no bytes: they are read from the Kubo
//! of the peer, by the proxy beside its API, or from Kubos that the URL names, and never
//! over the network unless the URL says so. One that is open has neither files nor threads;
//! a crash leaves pins that a next put makes sure of.

mod backend;
mod error;
mod settings;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod usage;

pub use self::backend::ClusterBackend;
pub use self::settings::ClusterSettings;
