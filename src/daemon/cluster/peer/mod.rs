//! The protocol between the nodes of a cluster: HTTPS, with JSON for all but file data.
//!
//! Each start of a node creates a self-signed certificate and a random token. Its record in etcd
//! has the certificate and the token's digest, so whoever may write there decides who is a member.

pub(super) mod client;
pub(super) mod messages;
pub(super) mod server;
