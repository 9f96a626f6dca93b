//! Translates the names and request bodies of the IPFS Kit replication API.
//!
//! Each accepted value maps to a Cairn operation or setting. Any other value is an error.

pub(super) mod backend;
pub(super) mod fields;
pub(super) mod health;
pub(super) mod settings;
