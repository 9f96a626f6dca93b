//! URL settings shared by the object store kinds.
//!
//! The kinds differ in how they name a container and find their credentials, but they take the same
//! key prefix, endpoint, CA certificates and pack settings. Each kind embeds [`CommonSettings`],
//! and passes it the URL parameters that it does not handle itself.

use std::path::PathBuf;

use opendal::{Builder, Operator};
use percent_encoding::percent_decode_str;
use url::Url;

use super::transport::Transport;
use crate::error::{BackendError, ErrorKind};
use crate::http::client;
use crate::layout::pack;
pub(crate) use crate::settings::flag;
use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::printable;

/// Maximum prefix length in bytes. Cairn's keys need about 100 more bytes after the prefix.
const PREFIX_MAX: usize = 512;

/// Returns whether `text` consists of ASCII letters, digits and the characters in `extra`.
pub(crate) fn is_plain(text: &str, extra: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || extra.contains(c))
}

/// Returns the percent-decoded key prefix from the URL path, without leading or trailing slashes.
/// It may be empty.
pub(crate) fn prefix(url: &Url) -> Result<String> {
    let path = percent_decode_str(url.path()).decode_utf8_lossy();
    let prefix = path.trim_matches('/');

    // opendal trims spaces, and Azure reads a backslash as a slash.
    let is_valid_component = |part: &str| !matches!(part, "" | "." | "..") && part == part.trim();
    let is_refused = |c: char| c.is_control() || matches!(c, '\\' | char::REPLACEMENT_CHARACTER);
    let is_valid = prefix.split('/').all(is_valid_component) && !prefix.contains(is_refused);
    if prefix.is_empty() || is_valid && prefix.len() <= PREFIX_MAX {
        return Ok(prefix.to_owned());
    }

    Err(usage(format!(
        "`{}` is not a valid prefix: use at most {PREFIX_MAX} bytes of printable UTF-8, with single \
         slashes, no backslash and no space beside a slash",
        printable(prefix)
    )))
}

/// Parses an endpoint URL that has no path. `auth_help` describes what `auth=` expects, and is
/// shown if the URL contains a secret.
pub(crate) fn endpoint(value: &str, auth_help: &str) -> Result<Url> {
    let url = server(value, auth_help)?;
    if url.path() == "/" {
        return Ok(url);
    }
    Err(invalid_endpoint("has more than a host and a port"))
}

/// Like [`endpoint`], but allows a path.
fn server(value: &str, auth_help: &str) -> Result<Url> {
    let Ok(url) = Url::parse(value) else { return Err(invalid_endpoint("is not a URL")) };
    client::refuse_credentials(&url, auth_help)?;
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none() {
        return Err(invalid_endpoint("is not http or https"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err(invalid_endpoint("has more than a host and a port"));
    }
    Ok(url)
}

fn invalid_endpoint(problem: &str) -> Error {
    usage(format!("the endpoint {problem}: write endpoint=https://HOST or http://HOST:PORT"))
}

/// Returns the URL's host, with the port if it is not the default.
pub(crate) fn host(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// An operator, and the transport through which it sends its requests.
pub(crate) struct Client {
    pub operator: Operator,
    pub transport: Transport,
}

/// URL settings shared by the object store kinds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommonSettings {
    /// Key prefix without leading or trailing slashes. May be empty.
    pub prefix: String,
    /// The server, if it is not the kind's default one.
    pub endpoint: Option<Url>,
    /// A file of certificates to trust.
    pub ca: Option<PathBuf>,
    /// The source of the credentials.
    pub auth: Option<SecretSource>,
    /// Whether writes use preconditions (create if absent, replace if unchanged).
    pub conditional: bool,
    /// Whether small blocks are grouped into packs.
    pub packs: bool,
    /// Target size of a pack in bytes.
    pub pack_size: usize,
}

impl CommonSettings {
    pub fn of(url: &Url) -> Result<Self> {
        Ok(Self {
            prefix: prefix(url)?,
            endpoint: None,
            ca: None,
            auth: None,
            conditional: true,
            packs: true,
            pack_size: pack::BYTES,
        })
    }

    /// Applies a URL parameter. Returns `None` if `key` is not a common setting.
    pub fn set(&mut self, key: &str, value: &str, auth_help: &str) -> Option<Result<()>> {
        Some(match key {
            "endpoint" => server(value, auth_help).map(|url| self.endpoint = Some(url)),
            "ca" => client::ca(value).map(|path| self.ca = Some(path)),
            "auth" => client::auth(value, auth_help).map(|source| self.auth = Some(source)),
            "conditional" => flag(key, value).map(|enabled| self.conditional = enabled),
            "packs" => flag(key, value).map(|enabled| self.packs = enabled),
            pack::PACK_SIZE => pack::size(value).map(|size| self.pack_size = size),
            _ => return None,
        })
    }

    /// Validates the endpoint and its combination with the other settings.
    pub fn check(&self) -> Result<()> {
        if self.ca.is_some() && self.endpoint.as_ref().is_some_and(|url| url.scheme() == "http") {
            return Err(usage("ca= needs an endpoint with https"));
        }
        let path = self.endpoint.as_ref().map(Url::path).unwrap_or_default();
        if is_plain(path, "/-_.") {
            return Ok(());
        }
        Err(usage("endpoint= has more than a host, a port and a path"))
    }

    /// Returns whether the endpoint is a loopback address.
    pub fn is_loopback(&self) -> bool {
        client::is_loopback(self.endpoint.as_ref().and_then(Url::host))
    }

    /// Returns the endpoint's host, or the result of `default_host` if no endpoint is set.
    pub fn host(&self, default_host: impl FnOnce() -> String) -> String {
        self.endpoint.as_ref().map_or_else(default_host, host)
    }

    /// Returns whether the endpoint is the default, or an HTTPS host with one of the suffixes in
    /// `suffixes`. A cloud's instance credentials must be sent only to that cloud.
    pub fn is_at(&self, suffixes: &[&str]) -> bool {
        let Some(endpoint) = &self.endpoint else { return true };
        let host = endpoint.host_str().unwrap_or_default();
        endpoint.scheme() == "https" && suffixes.iter().any(|suffix| host.ends_with(suffix))
    }

    /// Formats the backend's location for display.
    pub fn location(&self, scheme: &str, container: &str, host: &str) -> String {
        let slash = if self.prefix.is_empty() { "" } else { "/" };
        format!("{scheme}://{container}{slash}{} at {host}", self.prefix)
    }

    /// Builds the client for the service `builder`, without sending any request.
    pub fn operator(&self, builder: impl Builder, location: &str) -> Result<Client, BackendError> {
        let transport = Transport::open(self.ca.as_deref(), self.is_loopback())
            .map_err(BackendError::invalid)?;
        let operator = Operator::new(builder).map_err(|error| {
            let message = format!("{location}: {}", error.message());
            BackendError::new(ErrorKind::Invalid, message).caused_by(error)
        })?;
        Ok(Client { operator: transport.serve(operator), transport })
    }
}

/// Defines the methods of `BackendConfig` that are alike for all settings with `common`,
/// `identity()` and `host()`.
macro_rules! object_store_config {
    () => {
        fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
            other.downcast_ref::<Self>().is_some_and(|other| self.identity() == other.identity())
        }

        fn remote_host(&self) -> Option<String> {
            (!self.common.is_loopback()).then(|| self.host())
        }

        fn delays_small_uploads(&self) -> bool {
            self.common.packs
        }
    };
}
pub(crate) use object_store_config;
