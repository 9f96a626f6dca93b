//! `webdav://HOST/folder`, `webdavs://HOST/folder`: a folder on a `WebDAV` server, as an object
//! store.
//!
//! Objects have no versions there that could be trusted (RFC 4918 leaves it open, and a tag of
//! a time and a length is the same for two names of one second), so what is written over
//! something is compared by its bytes. Servers replace an object by a removal and a move:
//! `packs` says how the one that is replaced, the head of packs, survives a crash in between.

mod propfind;
pub(super) mod service;

use http::HeaderValue;
use percent_encoding::percent_decode_str;
use url::Url;

use self::service::Dav;
use super::object::settings::{CommonSettings, flag};
use super::object::{Description, Store, VersionTags};
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::http::address::AUTH_HELP;
use crate::backends::http::client;
use crate::backends::layout::pack;

const USAGE: &str = "write webdavs://HOST/folder, or webdav://HOST:PORT/folder without TLS";
/// Bytes; servers' own paths and ours come with it.
const FOLDER_MAX: usize = 512;

/// What a URL says of a folder on a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WebdavSettings {
    /// Its prefix is the folder, decoded; its endpoint the server.
    pub common: CommonSettings,
    durable: bool,
}

impl WebdavSettings {
    /// What stands before the `?`.
    pub(crate) fn of(url: &Url) -> Result<Self, String> {
        if !url.username().is_empty() || url.password().is_some() {
            return Err(client::secret_in_url_error(AUTH_HELP));
        }
        let scheme = if url.scheme() == "webdavs" { "https" } else { "http" };
        let host = url.host_str().filter(|host| !host.is_empty()).ok_or(USAGE)?;
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let endpoint = Url::parse(&format!("{scheme}://{}{port}", host.to_ascii_lowercase()));
        let folder = percent_decode_str(url.path()).decode_utf8();
        let folder = folder.map_err(|_| "a folder's name is UTF-8".to_owned())?;
        let folder = folder.trim_matches('/');
        let parts_fit = folder.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !parts_fit || folder.len() > FOLDER_MAX || folder.chars().any(char::is_control) {
            return Err(format!("name a folder of its own: {USAGE}"));
        }
        let common = CommonSettings {
            prefix: folder.to_owned(),
            endpoint: Some(endpoint.map_err(|_| USAGE)?),
            ca: None,
            auth: None,
            conditional: true,
            packs: true,
            pack_size: pack::BYTES,
        };
        Ok(Self { common, durable: false })
    }

    /// Takes a parameter; `None` when there is no such setting.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        match key {
            "durable" => Some(flag(key, value).map(|yes| self.durable = yes)),
            // It is in the address, and each server has it.
            "endpoint" | "conditional" => None,
            _ => self.common.set(key, value, AUTH_HELP),
        }
    }

    /// What no parameter shows alone.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_tls = self.common.endpoint.as_ref().is_some_and(|url| url.scheme() == "https");
        if self.common.ca.is_some() && !is_tls {
            return Err("ca= needs TLS: write webdavs://".to_owned());
        }
        Ok(())
    }

    /// An id for it: the last part of its path.
    pub(crate) fn slug(&self) -> &str {
        self.common.prefix.rsplit('/').next().unwrap_or_default()
    }

    /// The server, with its port when it is not the usual one.
    pub(crate) fn host(&self) -> String {
        self.common.host(String::new)
    }

    /// Which place it is, whoever asks and however.
    pub(crate) fn identity(&self) -> String {
        let port = self.common.endpoint.as_ref().and_then(Url::port_or_known_default);
        let host = self.common.endpoint.as_ref().and_then(Url::host_str).unwrap_or_default();
        format!("{host}:{}/{}", port.unwrap_or_default(), self.common.prefix)
    }

    fn location(&self) -> String {
        let is_tls = self.common.endpoint.as_ref().is_some_and(|url| url.scheme() == "https");
        let scheme = if is_tls { "webdavs" } else { "webdav" };
        format!("{scheme}://{}/{}", self.host(), self.common.prefix)
    }

    /// Refuses a new place whose copies would not count; says so of one that is there.
    ///
    /// # Errors
    /// `Invalid` with what to write.
    pub(crate) fn check_durability(&self, create: bool) -> Result<(), BackendError> {
        if self.durable {
            return Ok(());
        }
        let message = format!(
            "{}: WebDAV has no word for a flush, and its servers leave that to the system, so a \
             power cut there may take what was acknowledged in its last seconds. Write durable=1 \
             in the URL if its copies are to count all the same",
            self.location()
        );
        if create {
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
        tracing::warn!("{message}: they do not count now");
        Ok(())
    }

    /// What `auth=` gives, as a header. Blocks while it reads.
    pub(crate) fn secret(&self) -> Result<Option<HeaderValue>, BackendError> {
        let Some(source) = &self.common.auth else { return Ok(None) };
        let secret = source.read().and_then(|secret| client::authorization(&secret));
        let secret = secret.map_err(|why| {
            let message = format!("{}: the secret of auth=: {why}", self.location());
            BackendError::new(ErrorKind::Denied, message)
        })?;
        let is_open = self.common.endpoint.as_ref().is_none_or(|url| url.scheme() == "http");
        if is_open && !self.common.is_loopback() {
            let at = self.location();
            tracing::warn!(backend = %at, "the secret of auth= goes there unencrypted: use webdavs://");
        }
        Ok(Some(secret))
    }

    /// Makes the operators; nothing is sent yet.
    pub(crate) fn store(
        &self,
        secret: Option<&HeaderValue>,
        is_read_only: bool,
    ) -> Result<Store, BackendError> {
        let host = self.common.endpoint.as_ref().map(Url::as_str).unwrap_or_default();
        let dav = Dav::new(host, &self.common.prefix, secret.cloned(), is_read_only);
        let operator = self.common.operator(dav.clone(), &self.location())?;
        let name = self.common.endpoint.as_ref().and_then(Url::host_str).unwrap_or_default();
        let name = if self.common.is_loopback() { "localhost" } else { name };
        Ok(Store {
            blocks: operator.clone(),
            small: operator,
            about: Description {
                kind: "webdav",
                location: self.location(),
                container: "folder",
                // As of the same machine by SFTP.
                domain: format!("host:{name}"),
            },
            conditional: true,
            tags: VersionTags::None,
            durable: self.durable,
            dav: Some(dav),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::backends::open::kind_of;
    use crate::backends::spec::BackendSpec;

    #[test]
    fn a_webdav_url_says_server_folder_and_settings() {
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
            assert_eq!(spec(&parsed.url).url, parsed.url, "what is stored is read back the same");
            assert!(parsed.is_same_place(&spec(place)) && parsed.path().is_none(), "{place}");
        }
        for (url, hint) in [
            ("webdav:///x", "write webdavs://HOST/folder"),
            ("webdavs://host", "a folder of its own"),
            ("webdavs://host/a//b", "a folder of its own"),
            ("webdavs://host/a/%2e%2e%2fb", "a folder of its own"),
            ("webdav://host/x?ca=/c.pem", "webdavs://"),
            ("webdavs://host/x?endpoint=http://h", "`endpoint` is not a setting"),
            ("webdavs://host/x?durable=maybe", "write 1 or 0"),
            ("webdavs://me:hidden@host/x", "write auth=file:/path"),
            ("webdavs://host/x?password=hidden", "write auth=file:/path"),
        ] {
            let message = BackendSpec::parse(url, &[]).unwrap_err().to_string();
            assert!(message.contains(hint), "{url}: {message}");
            assert!(!message.contains("hidden") && message.lines().count() == 1, "{message}");
        }
    }
}
