//! The IPFS HTTP gateway.
//!
//! It serves blocks and DAGs as the trustless gateway specification describes
//! (specs.ipfs.tech/http-gateways/trustless-gateway, 2025): `GET /ipfs/CID[/PATH]` returns
//! `application/vnd.ipld.raw` or `application/vnd.ipld.car`. A gateway with a file tree also serves
//! deserialized files and directories to browsers (the path gateway specification).
//!
//! Clients verify blocks against their CIDs. A failure during a response aborts the connection, so
//! a truncated response cannot be mistaken for a complete one.

mod car;
mod codec;
mod dag;
pub(super) mod files;
mod listing;
mod range;
mod request;
pub(super) mod response;
pub(super) mod routes;
pub(super) mod state;
mod tar;
mod tree;
mod trustless;
mod unixfs;

pub use self::state::Gateway;
pub use self::tree::{Found, Listed, Opened, Tree};
