//! The `WebDAV` kind, which uses a server directory as an object store: `webdav://HOST/folder` or
//! `webdavs://HOST/folder`.
//!
//! `WebDAV` has no reliable object versions. RFC 4918 does not require them, and an etag derived
//! from modification time and length is identical for two values of a name written in the same
//! second. Overwrites therefore compare contents instead.
//!
//! Servers replace an object by deleting it and then moving the new one into place. That matters
//! for the pack head. See `object::packs` for how it survives a crash between these steps.

pub(crate) mod descriptor;
mod propfind;
pub(super) mod service;

use std::sync::Arc;

use async_trait::async_trait;
use cairnfs_base::types::error::{Result, usage};
use http::HeaderValue;
use opendal::OperationContext;
use percent_encoding::percent_decode_str;
use url::Url;

use self::service::Dav;
use super::object::open::open_store;
use super::object::settings::{Client, CommonSettings, flag, object_store_config};
use super::object::{Description, Extension, Space, Store, VersionTags};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::http::address::AUTH_HELP;
use crate::http::client;
use crate::layout::pack;
use crate::registry::config::{BackendConfig, OpenContext};

const USAGE: &str = "write webdavs://HOST/folder, or webdav://HOST:PORT/folder without TLS";
/// Maximum length of the directory path in bytes. Leaves room for the server's own prefix and for
/// Cairn's keys.
const FOLDER_MAX: usize = 512;

/// Settings parsed from the URL of a `WebDAV` backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WebdavSettings {
    /// `prefix` is the percent-decoded directory, and `endpoint` is the server.
    pub common: CommonSettings,
    /// Whether the user has declared with `durable=1` that the server keeps acknowledged writes.
    /// Without it, the backend's copies do not count as replicas.
    durable: bool,
}

impl WebdavSettings {
    /// Parses the server and directory. Query parameters are applied with [`Self::set`].
    pub(crate) fn of(url: &Url) -> Result<Self> {
        client::refuse_credentials(url, AUTH_HELP)?;
        let scheme = if url.scheme() == "webdavs" { "https" } else { "http" };
        let host = url.host_str().filter(|host| !host.is_empty()).ok_or_else(|| usage(USAGE))?;
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let endpoint = Url::parse(&format!("{scheme}://{}{port}", host.to_ascii_lowercase()));

        let folder = percent_decode_str(url.path()).decode_utf8();
        let folder = folder.map_err(|_| usage("the folder name must be valid UTF-8"))?;
        let folder = folder.trim_matches('/');
        let is_normalized = folder.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_normalized || folder.len() > FOLDER_MAX || folder.chars().any(char::is_control) {
            return Err(usage(format!("specify a dedicated folder: {USAGE}")));
        }

        let common = CommonSettings {
            prefix: folder.to_owned(),
            endpoint: Some(endpoint.map_err(|_| usage(USAGE))?),
            ca: None,
            auth: None,
            conditional: true,
            packs: true,
            pack_size: pack::BYTES,
        };
        Ok(Self { common, durable: false })
    }

    /// Returns the server's host, with the port if it is not the default.
    pub(crate) fn host(&self) -> String {
        self.common.host(String::new)
    }

    /// Returns a string that identifies the backend, independent of credentials and access
    /// settings.
    pub(crate) fn identity(&self) -> String {
        let port = self.common.endpoint.as_ref().and_then(Url::port_or_known_default);
        let host = self.host_name();
        format!("{host}:{}/{}", port.unwrap_or_default(), self.common.prefix)
    }

    /// Returns the server's host without a port.
    fn host_name(&self) -> &str {
        self.common.endpoint.as_ref().and_then(Url::host_str).unwrap_or_default()
    }

    fn is_tls(&self) -> bool {
        self.common.endpoint.as_ref().is_some_and(|url| url.scheme() == "https")
    }

    fn location(&self) -> String {
        let scheme = if self.is_tls() { "webdavs" } else { "webdav" };
        format!("{scheme}://{}/{}", self.host(), self.common.prefix)
    }

    /// Checks for `durable=1`, without which the backend's replicas do not count. An existing
    /// backend without it only logs a warning.
    ///
    /// # Errors
    /// Returns `Invalid`, with instructions, if `create` is set and `durable=1` is not.
    pub(crate) fn check_durability(&self, create: bool) -> Result<(), BackendError> {
        if self.durable {
            return Ok(());
        }

        let message = format!(
            "{}: WebDAV has no flush operation and servers leave flushing to the operating \
             system, so a power failure may lose the last seconds of acknowledged writes. Set \
             durable=1 in the URL to count its copies anyway",
            self.location()
        );
        if create {
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }

        tracing::warn!("{message}; until then, they do not count");
        Ok(())
    }

    /// Reads the secret from the `auth=` source and returns it as an `Authorization` header value.
    /// Performs blocking I/O.
    pub(crate) fn secret(&self) -> Result<Option<HeaderValue>, BackendError> {
        let Some(source) = &self.common.auth else { return Ok(None) };
        let secret = source.read_token().and_then(|secret| client::authorization(&secret));
        let secret = secret.map_err(|reason| {
            let message =
                format!("{}: cannot load the auth= credentials: {reason}", self.location());
            BackendError::new(ErrorKind::Denied, message)
        })?;

        let is_unencrypted = self.common.endpoint.as_ref().is_none_or(|url| url.scheme() == "http");
        if is_unencrypted && !self.common.is_loopback() {
            let location = self.location();
            tracing::warn!(backend = %location, "credentials are sent unencrypted; use webdavs://");
        }
        Ok(Some(secret))
    }

    /// Builds the operators without sending any request.
    pub(crate) fn store(
        &self,
        secret: Option<&HeaderValue>,
        is_read_only: bool,
    ) -> Result<Store, BackendError> {
        let host = self.common.endpoint.as_ref().map(Url::as_str).unwrap_or_default();
        let dav = Dav::new(host, &self.common.prefix, secret.cloned(), is_read_only);
        let Client { operator, transport } = self.common.operator(dav.clone(), &self.location())?;
        let machine = if self.common.is_loopback() { "localhost" } else { self.host_name() };
        let description = Description {
            kind: "webdav",
            location: self.location(),
            container: "folder",
            // Matches the failure domain of an SFTP backend on the same host.
            domain: format!("host:{machine}"),
        };

        Ok(Store {
            tags: VersionTags::None,
            durable: self.durable,
            extension: Some(Arc::new(dav)),
            ..Store::new(operator, description, transport.notices)
        })
    }
}

#[async_trait]
impl Extension for Dav {
    async fn space(&self, context: &OperationContext) -> opendal::Result<Space> {
        Dav::space(self, context).await
    }
}

impl BackendConfig for WebdavSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "durable" => flag(key, value).map(|enabled| self.durable = enabled),
            // The endpoint is part of the URL, and every server supports conditional creation.
            "endpoint" | "conditional" => return None,
            _ => self.common.set(key, value, AUTH_HELP)?,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        if self.common.ca.is_some() && !self.is_tls() {
            return Err("ca= needs TLS: write webdavs://".to_owned());
        }
        Ok(())
    }

    fn default_id(&self) -> String {
        self.common.prefix.rsplit('/').next().unwrap_or_default().to_lowercase()
    }

    object_store_config!();

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        if !context.options.as_is {
            self.check_durability(context.create)?;
        }
        let packs = self.common.packs;
        let pack_size = self.common.pack_size;
        let secret = self.secret()?;
        let is_read_only = context.options.read_only;
        let make_store = move || self.store(secret.as_ref(), is_read_only);
        open_store(make_store, packs, pack_size, context)
    }
}

#[cfg(test)]
mod tests {
    use crate::open::kind_of;
    use crate::spec::BackendSpec;

    #[test]
    fn parses_webdav_url() {
        let spec = |url: &str| BackendSpec::parse(url, &[]).unwrap();
        for (text, id, place) in [
            (
                "webdavs://Cloud.Example.org/remote.php/dav/files/me/cairn",
                "cairn",
                "webdavs://cloud.example.org:443/remote.php/dav/files/me/cairn/?packs=0",
            ),
            (
                "webdav://127.0.0.1:8080/My%20Files/b?auth=file:/k&durable=1&id=x",
                "x",
                "webdav://127.0.0.1:8080/My%20Files/b",
            ),
        ] {
            let parsed = spec(text);
            assert_eq!((parsed.id.as_str(), kind_of(&parsed.url)), (id, "webdav"), "{text}");
            assert_eq!(spec(&parsed.url).url, parsed.url, "the stored URL round-trips");
            assert!(parsed.is_same_location(&spec(place)) && parsed.path().is_none(), "{place}");
        }

        for (url, hint) in [
            ("webdav:///x", "write webdavs://HOST/folder"),
            ("webdavs://host", "a dedicated folder"),
            ("webdavs://host/a//b", "a dedicated folder"),
            ("webdavs://host/a/%2e%2e%2fb", "a dedicated folder"),
            ("webdav://host/x?ca=/c.pem", "webdavs://"),
            ("webdavs://host/x?endpoint=http://h", "`endpoint` is not a setting"),
            ("webdavs://host/x?durable=maybe", "write 1 or 0"),
            ("webdavs://me:hidden@host/x", "use auth=file:/path"),
            ("webdavs://host/x?password=hidden", "use auth=file:/path"),
        ] {
            let message = BackendSpec::parse(url, &[]).unwrap_err().to_string();
            assert!(message.contains(hint), "{url}: {message}");
            assert!(!message.contains("hidden") && message.lines().count() == 1, "{message}");
        }
    }
}
