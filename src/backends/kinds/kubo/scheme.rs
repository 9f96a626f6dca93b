//! The URL schemes and defaults of the Kubo RPC.

use super::error;
use crate::http::address::Scheme;

/// Scheme of `ipfs://` and `ipfs+https://` URLs, which address Kubo's RPC API.
pub(crate) static KUBO: Scheme = Scheme {
    plain: "ipfs",
    tls: "ipfs+https",
    port: 5001,
    root: "/api/v0/",
    usage: "write ipfs://HOST:5001, the address of Kubo's RPC",
    id: "kubo",
    hints: &error::HINTS,
    key_header: None,
};
