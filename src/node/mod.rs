//! Over HTTP: a storage node, a store of blocks for other Cairns (`cairn serve`), and a
//! gateway to a volume (`cairn gateway`).
//!
//! Reads by the trustless gateway specification (`gateway`); writes, listings and names of a
//! node by requests of its own (`routes`): `src/docs/node.md`, `src/docs/gateway.md`. What a
//! node stores it compares with its CID. It replicates nothing: what is stored here stays here.

pub(crate) mod auth;
mod error;
mod gateway;
mod routes;
pub(crate) mod serve;
mod source;
mod state;
#[cfg(test)]
mod tests;

pub use self::gateway::routes::files;
pub use self::gateway::{Found, Gateway, Listed, Opened, Tree};
pub(crate) use self::serve::serve_gateway_with;
pub use self::serve::{Serve, serve, serve_gateway, serve_routes};
pub(crate) use self::source::CidPolicy;
pub use self::source::Source;
