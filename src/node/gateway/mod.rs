//! Blocks and DAGs by the trustless gateway specification
//! (specs.ipfs.tech/http-gateways/trustless-gateway, 2025): `GET /ipfs/CID[/PATH]` as
//! `application/vnd.ipld.raw` or `application/vnd.ipld.car`; and, where a gateway is for
//! browsers too, files and directories as they are (the path gateway specification).
//!
//! Whoever asks for blocks compares what comes with its CID. What is cut off by a failure is
//! a connection that breaks, so that nobody takes a part for the whole.

mod car;
mod dag;
pub(super) mod files;
mod listing;
mod range;
mod request;
pub(super) mod response;
pub(super) mod routes;
pub(super) mod state;
mod tree;
mod trustless;
mod unixfs;

pub use self::state::Gateway;
pub use self::tree::{Found, Listed, Opened, Tree};
