//! `[http]`: settings of the HTTP server.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairnfs_base::types::input::address::parse_listen_address;
use serde::{Deserialize, Serialize};

use super::error::InvalidSetting;

/// `[http]`: the API and the dashboard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpConfig {
    /// `ADDRESS:PORT` to listen on. Empty disables the server.
    pub listen: String,
    /// Path of the TLS certificate chain.
    pub cert: PathBuf,
    /// Path of the TLS private key.
    pub key: PathBuf,
    /// Host names that clients may use to reach the server.
    pub hosts: Vec<String>,
    /// Allows listening on a non-loopback address without TLS.
    pub insecure: bool,
    /// Sustained requests per second allowed for each client; 0 disables the limit.
    pub rate: u32,
    /// Public IPFS gateway used in shared links.
    pub gateway: String,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: String::new(),
            cert: PathBuf::new(),
            key: PathBuf::new(),
            hosts: Vec::new(),
            insecure: false,
            rate: 1000,
            gateway: "https://dweb.link".to_owned(),
        }
    }
}

impl HttpConfig {
    /// Returns the listen address, or `None` if the server is disabled.
    ///
    /// # Errors
    /// Returns a message with the expected format if `listen` does not parse.
    pub fn address(&self) -> Result<Option<SocketAddr>, String> {
        let text = self.listen.trim();
        if text.is_empty() {
            return Ok(None);
        }
        parse_listen_address(text).map(Some).map_err(|error| format!("http.listen: {error}"))
    }

    /// Returns the certificate and key paths, if TLS is configured.
    #[must_use]
    pub fn tls(&self) -> Option<(PathBuf, PathBuf)> {
        let has_cert = !self.cert.as_os_str().is_empty();
        has_cert.then(|| (self.cert.clone(), self.key.clone()))
    }

    /// Rejects malformed or inconsistent values.
    pub(super) fn check(&self) -> Result<(), InvalidSetting> {
        if self.cert.as_os_str().is_empty() != self.key.as_os_str().is_empty() {
            let reason = "http.cert and http.key must be set together; set both or neither";
            return Err(InvalidSetting::with_keys(&["http.cert", "http.key"], reason));
        }

        let gateway = &self.gateway;
        let is_url = ["https://", "http://"].iter().any(|scheme| gateway.starts_with(scheme));
        if !gateway.is_empty() && !is_url {
            let reason = format!("http.gateway: `{gateway}` is not a valid URL; use https://HOST");
            return Err(InvalidSetting::new("http.gateway", reason));
        }

        if let Some(host) = self.hosts.iter().find(|host| host.contains(['/', ':', ' '])) {
            let reason = format!(
                "http.hosts: `{host}` is not a host name; use a name without a port, such as \
                 nas.lan"
            );
            return Err(InvalidSetting::new("http.hosts", reason));
        }

        self.address().map(drop).map_err(|reason| InvalidSetting::new("http.listen", reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_http_settings_report_the_cause() {
        let check = |text: &str| toml::from_str::<HttpConfig>(text).unwrap().check();
        for good in
            ["", "listen = \"[::1]:7182\"", "cert = \"a\"\nkey = \"b\"\nhosts = [\"nas.lan\"]"]
        {
            check(good).unwrap();
        }

        for (bad, hint) in [
            ("listen = \"7182\"", "127.0.0.1:7182"),
            ("listen = \"nas.lan:7182\"", "ADDRESS:PORT"),
            ("cert = \"a\"", "set both"),
            ("hosts = [\"nas.lan:7182\"]", "without a port"),
        ] {
            let error = check(bad).unwrap_err();
            assert!(error.to_string().contains(hint), "{bad}: {error}");
        }
    }
}
