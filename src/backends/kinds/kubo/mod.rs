//! Kubo, the IPFS daemon, as a backend, by its RPC.
//!
//! A block lies there as Kubo's own, so `ipfs cat` of a content's CID gives it; what
//! keeps it there is the pin of a holder (`holder`, decision 0013), which no pin of the
//! user's meets: of its own, or of all that came together (`inventories`). A name is a direct pin that is called by it. A deletion ends
//! pins; bytes go when Kubo collects (`ipfs repo gc`). Nothing is ever fetched from the
//! network. What Kubo says of a block that is there already is not proven: copies are
//! read back like any other.
//!
//! Several volumes may use one Kubo, each with a folder of its own in the URL.

mod backend;
mod block;
pub(crate) mod error;
mod inventory;
mod inventory_index;
mod privacy;
mod publish;
mod retrieve;
pub(crate) mod scheme;
mod shared_pins;
mod store;
mod streaming;
#[cfg(test)]
pub(crate) mod tests;

pub use self::backend::KuboBackend;
pub(crate) use self::backend::{flushes, is_too_old};
pub(crate) use self::privacy::is_known_private;
pub use self::publish::Publisher;
pub use self::retrieve::Retriever;
pub(crate) use self::scheme::KUBO;
