//! Parses the address on which a server listens.

use std::net::SocketAddr;

use crate::types::error::{Result, usage};

/// Parses `IP:PORT` or `localhost:PORT`. The `http://` form that Cairn prints is accepted too. No
/// name is looked up, so the result cannot change between two starts.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr> {
    let lower = text.trim().to_ascii_lowercase();
    let address = lower.strip_prefix("http://").map_or(&*lower, |rest| rest.trim_end_matches('/'));
    let address = match address.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => address.to_owned(),
    };

    address.parse().map_err(|_| {
        usage(format!(
            "`{}` is not a listen address: use ADDRESS:PORT with an IP address or localhost, such \
             as 127.0.0.1:7182",
            text.trim()
        ))
    })
}
