//! Two HTTP servers: the storage node (`cairn serve`), a block store for other Cairn volumes, and
//! the gateway to a volume (`cairn gateway`).
//!
//! Reads follow the trustless gateway specification (`gateway`). Writes, listings and names use the
//! node's own API (`routes`). A node verifies every block against its CID before storing it, and
//! does no replication of its own. See `src/docs/reference/node.md` and
//! `src/docs/reference/gateway.md`.

pub mod auth;
mod error;
mod gateway;
mod journal;
mod routes;
pub mod serve;
mod source;
mod state;
#[cfg(test)]
mod tests;
mod votes;

pub use self::gateway::response::disposition_text;
pub use self::gateway::routes::files;
pub use self::gateway::{Found, Gateway, Listed, Opened, Tree};
pub use self::serve::serve_gateway;
pub use self::serve::{Serve, serve, serve_routes};
pub use self::source::CidPolicy;
pub use self::source::Source;
pub use self::votes::stored_vote;
