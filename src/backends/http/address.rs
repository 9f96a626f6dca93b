//! Parses server addresses of the form `ipfs://HOST:PORT/FOLDER` or `ipfs+https://...`, for Kubo
//! and other HTTP services with similar URLs.
//!
//! Each kind of server describes its URL conventions in a [`Scheme`]. An [`Address`] is parsed from
//! the scheme, host, port and path of a URL, and then receives the URL's settings one at a time.
//!
//! Kubo is the reference IPFS node.

use std::path::PathBuf;

use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use url::{Host, Url};

use super::client;
use super::error::ErrorHints;
use crate::settings::flag;

/// Describes the credentials that `auth=` must supply.
pub(crate) const AUTH_HELP: &str = "`bearer:TOKEN` or `basic:USER:PASSWORD`";

/// Default port with TLS, which a reverse proxy is expected to terminate.
const TLS_PORT: u16 = 443;
/// Maximum folder length in bytes. A folder plus a 200-byte name must fit in a 255-byte pin name.
const FOLDER_MAX: usize = 32;

/// URL conventions and defaults for one kind of server.
#[derive(Debug)]
pub struct Scheme {
    /// URL scheme without TLS.
    pub plain: &'static str,
    /// URL scheme with TLS.
    pub tls: &'static str,
    /// Default port without TLS.
    pub port: u16,
    /// Default base path of the API.
    pub root: &'static str,
    /// Error message for a URL without a host.
    pub usage: &'static str,
    /// Default backend ID if the URL has no folder.
    pub id: &'static str,
    /// Error mapping and hints for this kind of server.
    pub hints: &'static ErrorHints,
    /// Header that carries the secret verbatim. If `None`, `Authorization` is used.
    pub key_header: Option<&'static str>,
}

impl Scheme {
    /// Parses a URL of this scheme that has no settings.
    fn parse_url_without_settings(&self, text: &str) -> Option<Url> {
        let url = Url::parse(text).ok().filter(|url| url.query().is_none())?;
        [self.plain, self.tls].contains(&url.scheme()).then_some(url)
    }
}

/// Address and connection settings of an HTTP server such as Kubo.
#[derive(Debug, Clone)]
pub struct Address {
    scheme: &'static Scheme,
    pub tls: bool,
    host: String,
    pub port: u16,
    /// Base path of the API, if the URL overrides the default.
    pub root: Option<String>,
    /// Namespace that separates volumes sharing a server. May be empty if there is only one.
    pub folder: String,
    /// `auth=`: source of the credentials.
    pub auth: Option<SecretSource>,
    /// `ca=`: PEM certificates to trust instead of the system roots.
    pub ca: Option<PathBuf>,
    /// `durable=1`: count replicas even though the server's datastore does not flush.
    pub durable: bool,
}

impl Address {
    /// Parses the scheme, host, port and folder.
    pub fn of(scheme: &'static Scheme, url: &Url) -> Result<Self> {
        let tls = url.scheme() == scheme.tls;
        client::refuse_credentials(url, AUTH_HELP)?;
        let host = match url.host() {
            Some(Host::Domain(name)) if !name.is_empty() => name.to_ascii_lowercase(),
            Some(Host::Ipv4(ip)) => ip.to_string(),
            Some(Host::Ipv6(ip)) => format!("[{ip}]"),
            _ => return Err(usage(scheme.usage)),
        };

        let folder = folder(url.path().trim_matches('/'))
            .map_err(|reason| usage(format!("the folder after the port {reason}")))?;
        let port = url.port().unwrap_or(if tls { TLS_PORT } else { scheme.port });
        Ok(Self {
            scheme,
            tls,
            host,
            port,
            root: None,
            folder,
            auth: None,
            ca: None,
            durable: false,
        })
    }

    /// Like [`Address::of`], but treats the URL path as the base path of the API.
    ///
    /// # Errors
    /// As [`Address::of`].
    pub(crate) fn with_root(scheme: &'static Scheme, url: &Url) -> Result<Self> {
        let mut location = url.clone();
        location.set_path("");
        let root = format!("{}/", url.path().trim_end_matches('/'));
        Ok(Self { root: Some(root), ..Self::of(scheme, &location)? })
    }

    /// Parses the value of the setting `key`, which names a further service of a backend.
    pub(crate) fn of_setting(scheme: &'static Scheme, key: &str, value: &str) -> Result<Self> {
        let url = scheme
            .parse_url_without_settings(value)
            .ok_or_else(|| usage(format!("{key}={value}: {}", scheme.usage)))?;
        Self::with_root(scheme, &url)
    }

    /// Parses a server without a folder. Returns `None` for any other text.
    pub(crate) fn of_server(scheme: &'static Scheme, text: &str) -> Result<Option<Self>> {
        let address = scheme
            .parse_url_without_settings(text)
            .map(|url| Self::of(scheme, &url))
            .transpose()?;
        Ok(address.filter(|address| address.folder.is_empty()))
    }

    /// Applies a URL parameter. Returns `None` if `key` is not an address setting.
    pub fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        Some(match key {
            "auth" => client::auth(value, AUTH_HELP).map(|source| self.auth = Some(source)),
            "durable" => flag(key, value).map(|is_durable| self.durable = is_durable),
            "ca" if !self.tls => Err(usage(format!("ca= requires {}://", self.scheme.tls))),
            "ca" => client::ca(value).map(|path| self.ca = Some(path)),
            _ => return None,
        })
    }

    /// Returns the address of another service on the same host, without TLS or credentials.
    pub(crate) fn on_same_host(&self, scheme: &'static Scheme, port: u16) -> Self {
        Self {
            scheme,
            tls: false,
            host: self.host.clone(),
            port,
            root: None,
            folder: String::new(),
            auth: None,
            ca: None,
            durable: false,
        }
    }

    /// Returns the default backend ID: the folder, or else the kind of server.
    pub fn slug(&self) -> &str {
        if self.folder.is_empty() { self.scheme.id } else { &self.folder }
    }

    /// Returns whether both address the same folder on the same server.
    pub fn is_same_location(&self, other: &Self) -> bool {
        let is_same_host = self.canonical_host() == other.canonical_host();
        is_same_host
            && self.port == other.port
            && self.root == other.root
            && self.folder == other.folder
    }

    /// Returns the URL for display, without settings.
    pub fn shown(&self) -> String {
        let scheme = if self.tls { self.scheme.tls } else { self.scheme.plain };
        let server = format!("{scheme}://{}:{}", self.host, self.port);
        let root = self.root.as_deref().map(|root| root.trim_end_matches('/'));
        let folder = &self.folder;
        match root {
            Some(root) if folder.is_empty() => format!("{server}{root}"),
            Some(root) => format!("{server}{root}?folder={folder}"),
            None if folder.is_empty() => server,
            None => format!("{server}/{folder}"),
        }
    }

    /// Returns the base URL of the API.
    pub fn base(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        let root = self.root.as_deref().unwrap_or(self.scheme.root);
        format!("{scheme}://{}:{}{root}", self.host, self.port)
    }

    /// Returns the header that carries the secret verbatim, if the server uses one.
    pub(crate) fn key_header(&self) -> Option<&'static str> {
        self.scheme.key_header
    }

    /// Returns the error mapping and hints for this kind of server.
    pub(super) fn error_hints(&self) -> &'static ErrorHints {
        self.scheme.hints
    }

    /// Returns the host name or IP address.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether the server is on this machine.
    pub fn is_loopback(&self) -> bool {
        let Ok(host) = Host::parse(&self.host) else { return false };
        let borrowed_host = match &host {
            Host::Domain(name) => Host::Domain(name.as_str()),
            Host::Ipv4(address) => Host::Ipv4(*address),
            Host::Ipv6(address) => Host::Ipv6(*address),
        };
        client::is_loopback(Some(borrowed_host))
    }

    /// Returns whether traffic crosses the network without TLS.
    pub(crate) fn is_unencrypted(&self) -> bool {
        !self.tls && !self.is_loopback()
    }

    /// Returns the host, with `localhost` for every loopback address.
    fn canonical_host(&self) -> &str {
        if self.is_loopback() { "localhost" } else { &self.host }
    }

    /// Returns the failure domain, which all folders and servers on one host share.
    pub(crate) fn failure_domain(&self) -> String {
        format!("host:{}", self.canonical_host())
    }
}

/// Validates a folder name, the namespace that separates volumes sharing a server.
///
/// # Errors
/// Returns a message that states the allowed length and characters.
pub(crate) fn folder(text: &str) -> Result<String> {
    let is_allowed =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    if text.len() > FOLDER_MAX || !text.bytes().all(is_allowed) {
        return Err(usage(format!(
            "must have at most {FOLDER_MAX} characters of a-z, 0-9, `-`, `_`, `.`"
        )));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::kubo::KUBO;

    fn address(text: &str) -> Result<Address, String> {
        Ok(Address::of(&KUBO, &text.parse().unwrap())?)
    }

    #[test]
    fn parses_host_port_and_folder() {
        for (text, shown, base) in [
            ("ipfs://localhost", "ipfs://localhost:5001", "http://localhost:5001/api/v0/"),
            ("ipfs://10.0.0.1:5002/", "ipfs://10.0.0.1:5002", "http://10.0.0.1:5002/api/v0/"),
            ("ipfs://[::1]:9/a-b", "ipfs://[::1]:9/a-b", "http://[::1]:9/api/v0/"),
            (
                "ipfs+https://Kubo.example.org/x",
                "ipfs+https://kubo.example.org:443/x",
                "https://kubo.example.org:443/api/v0/",
            ),
        ] {
            let address = address(text).unwrap();
            assert_eq!((address.shown().as_str(), address.base().as_str()), (shown, base));
        }

        for bad in ["ipfs://", "ipfs:///x", "ipfs:x", "ipfs://h/a/b", "ipfs://h/A", "ipfs://h/%20"]
        {
            assert!(address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn secret_in_url_is_rejected_with_hint() {
        for text in ["ipfs://user:hidden@h", "ipfs://hidden@h"] {
            let message = address(text).unwrap_err();
            assert!(message.contains("auth=file:") && !message.contains("hidden"), "{message}");
        }

        let mut plain = address("ipfs://h").unwrap();
        let message = plain.set("auth", "bearer:hidden").unwrap().unwrap_err();
        assert!(
            message.to_string().contains("auth=env:") && !message.to_string().contains("hidden"),
            "{message}"
        );

        plain.set("auth", "file:/etc/kubo").unwrap().unwrap();
        assert!(
            plain.set("ca", "/etc/ca.pem").unwrap().unwrap_err().to_string().contains("ipfs+https")
        );

        let mut tls = address("ipfs+https://h").unwrap();
        tls.set("ca", "/etc/ca.pem").unwrap().unwrap();
        assert!(tls.set("ca", "ca.pem").unwrap().is_err());
        assert!(tls.set("durable", "1").unwrap().is_ok() && tls.durable);
        assert!(tls.set("durable", "yes").unwrap().is_err());
        assert!(tls.set("colour", "red").is_none());
    }

    #[test]
    fn equivalent_addresses_are_equal() {
        let one = address("ipfs://localhost:5001/x").unwrap();
        assert!(one.is_same_location(&address("ipfs://127.0.0.1/x").unwrap()));
        assert!(!one.is_same_location(&address("ipfs://127.0.0.1/y").unwrap()));
        assert!(!one.is_same_location(&address("ipfs://127.0.0.1:5002/x").unwrap()));
        assert_eq!(one.failure_domain(), "host:localhost");
        assert!(address("ipfs://kubo.lan").unwrap().is_unencrypted());
        assert!(!one.is_unencrypted());
    }
}
