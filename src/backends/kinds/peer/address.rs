//! Parses storage node URLs: `cairn://HOST:PORT` and `cairn+https://HOST:PORT`.
//!
//! A *member*, which is a node of this machine's cluster, is addressed by its name instead:
//! `cairn+node://NAME`.

use std::path::PathBuf;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use url::{Host, Url};

use super::members;
use crate::http::client;

/// Describes the secret that `auth=` supplies, for error messages.
pub(crate) const AUTH_HELP: &str = "the node's access token";
/// Default port of a storage node.
pub const PORT: u16 = 7180;

/// Address and connection settings of a storage node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// Whether the URL has the scheme [`members::SCHEME`]. The host is then not a network address,
    /// but the name of a node in this machine's cluster.
    pub(super) is_member: bool,
    tls: bool,
    host: Host<String>,
    port: u16,
    /// Source of the token (`auth=`).
    pub(super) auth: Option<SecretSource>,
    /// PEM certificates to trust instead of the system's (`ca=`).
    pub(super) ca: Option<PathBuf>,
}

impl Address {
    /// Parses the scheme (`cairn` or `cairn+https`), host and port of `url`.
    ///
    /// # Errors
    /// Returns a message that describes the problem and the correct syntax.
    pub fn of(url: &Url) -> Result<Self> {
        client::refuse_credentials(url, AUTH_HELP)?;
        let syntax = "write cairn://HOST:7180, where `cairn serve` listens";
        let name = url.host_str().filter(|name| !name.is_empty()).ok_or_else(|| usage(syntax))?;
        let is_member = url.scheme() == members::SCHEME;
        let host = if is_member {
            Host::Domain(name.to_owned())
        } else {
            Host::parse(&name.to_ascii_lowercase()).map_err(|_| usage(syntax))?
        };

        if !matches!(url.path(), "" | "/") {
            return Err(usage(format!("a node has no folders: {syntax}")));
        }

        let tls = url.scheme() == "cairn+https";
        Ok(Self { is_member, tls, host, port: url.port().unwrap_or(PORT), auth: None, ca: None })
    }

    /// Applies a URL parameter. Returns `None` if `key` is not a storage node parameter.
    pub fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        Some(match key {
            "auth" | "ca" if self.is_member => {
                Err(usage(format!("the nodes of a cluster need no {key}=")))
            }
            "auth" => client::auth(value, AUTH_HELP).map(|source| self.auth = Some(source)),
            "ca" if !self.tls => Err(usage("ca= requires cairn+https://")),
            "ca" => client::ca(value).map(|path| self.ca = Some(path)),
            _ => return None,
        })
    }

    /// Returns whether both addresses refer to the same node.
    pub fn is_same_location(&self, other: &Self) -> bool {
        self.is_member == other.is_member
            && self.machine() == other.machine()
            && self.port == other.port
    }

    /// Returns the URL for display, without parameters.
    pub fn shown(&self) -> String {
        if self.is_member {
            return format!("{}://{}", members::SCHEME, self.host);
        }
        let scheme = if self.tls { "cairn+https" } else { "cairn" };
        format!("{scheme}://{}:{}", self.host, self.port)
    }

    /// Returns the HTTP base URL of the node.
    pub(super) fn base_url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}:{}/", self.host, self.port)
    }

    /// Returns a default backend ID, derived from the host.
    pub fn slug(&self) -> String {
        self.host.to_string().to_ascii_lowercase().replace(['.', ':', '[', ']'], "-")
    }

    /// Returns the node's host name or IP address.
    pub fn host(&self) -> String {
        self.host.to_string()
    }

    /// Returns whether the node is on a loopback address.
    pub fn is_loopback(&self) -> bool {
        client::is_loopback(Some(match &self.host {
            Host::Domain(name) => Host::Domain(name.as_str()),
            Host::Ipv4(address) => Host::Ipv4(*address),
            Host::Ipv6(address) => Host::Ipv6(*address),
        }))
    }

    /// Returns whether traffic crosses the network in plain text.
    pub(super) fn is_unencrypted(&self) -> bool {
        !self.tls && !self.is_loopback()
    }

    /// Returns the host, with all loopback addresses normalized to `localhost`.
    pub(super) fn machine(&self) -> String {
        if self.is_loopback() { "localhost".to_owned() } else { self.host.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Result<Address, String> {
        Ok(Address::of(&text.parse().unwrap())?)
    }

    #[test]
    fn parses_node_host_and_port() {
        for (text, shown, base) in [
            ("cairn://localhost", "cairn://localhost:7180", "http://localhost:7180/"),
            ("cairn://10.0.0.1:9/", "cairn://10.0.0.1:9", "http://10.0.0.1:9/"),
            ("cairn://[::1]:9", "cairn://[::1]:9", "http://[::1]:9/"),
            ("cairn+https://Nas.lan", "cairn+https://nas.lan:7180", "https://nas.lan:7180/"),
        ] {
            let address = address(text).unwrap();
            assert_eq!((address.shown().as_str(), address.base_url().as_str()), (shown, base));
        }

        for bad in ["cairn://", "cairn:///x", "cairn:x", "cairn://h/a"] {
            assert!(address(bad).unwrap_err().contains("cairn serve"), "{bad}");
        }

        let message = address("cairn://user:hidden@h").unwrap_err();
        assert!(message.contains("auth=file:") && !message.contains("hidden"), "{message}");

        let one = address("cairn://localhost").unwrap();
        assert!(one.is_same_location(&address("cairn://127.0.0.1:7180").unwrap()));
        assert!(!one.is_same_location(&address("cairn://127.0.0.1:7181").unwrap()));
        assert!(!one.is_unencrypted() && address("cairn://nas").unwrap().is_unencrypted());
    }
}
