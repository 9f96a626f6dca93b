//! Parses backend URLs and opens the backends that they name.

use std::borrow::Cow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use url::Url;

use super::backend::Backend;
use super::error::{BackendError, ErrorKind};
use super::exposure::PUBLIC;
use super::http::address::{self, Address};
use super::http::client;
use super::kinds::azure::AzureSettings;
use super::kinds::cluster::{ClusterBackend, ClusterSettings};
use super::kinds::dir::{DirBackend, DirSettings, Folder};
use super::kinds::gcs::GoogleSettings;
use super::kinds::kubo::{KUBO, KuboBackend, Publisher, Retriever};
use super::kinds::object::{ObjectBackend, Objects};
use super::kinds::peer::PeerBackend;
use super::kinds::pinata::PinataSettings;
use super::kinds::pinning::{PinningBackend, PinningSettings};
use super::kinds::s3::S3Settings;
use super::kinds::sftp::{SftpBackend, SftpSettings};
use super::kinds::webdav::WebdavSettings;
use super::kinds::{azure, gcs, peer, pinata, s3, sftp};
use super::layout::as_is::{AsIsBackend, Files};
use super::layout::pack;
use super::layout::pack::{PACK_SIZE, PackBackend, PackFormat};
use super::settings::{PlaceOptions, PlaceSettings, flag, is_name};
use super::spec::BackendSpec;
use crate::runtime::{SecretSource, is_secret_name};
use crate::types::{BackendId, ByteSize, printable};

/// An error from parsing a backend URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("backend `{url}`: {reason}")]
pub struct InvalidBackendUrl {
    /// The URL as given, with secrets redacted.
    pub url: String,
    /// The problem and how to correct it.
    pub reason: String,
}

impl InvalidBackendUrl {
    pub(super) fn new(url: &str, reason: impl Into<String>) -> Self {
        let mut reason: String = reason.into();
        // Keep the error on one line, whatever the input contains.
        reason = reason.replace(|c: char| c.is_control(), "?");
        Self { url: printable(&without_secrets(url)), reason }
    }
}

/// Redacts `user:password@` and query values that may be secrets: those containing `@`, and those
/// with a secret-like key unless the value only names a secret source.
fn without_secrets(text: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = text.split_once("://") else { return text.into() };
    let (rest, query) = rest.split_once('?').map_or((rest, None), |(a, b)| (a, Some(b)));
    let authority = rest.split(['/', '#']).next().unwrap_or(rest);
    let rest = match authority.rsplit_once('@') {
        Some((secret, _)) => format!("***{}", &rest[secret.len()..]).into(),
        None => Cow::from(rest),
    };
    let Some(query) = query else { return format!("{scheme}://{rest}").into() };
    let shown = query.split('&').map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let is_secret = is_secret_name(key) && SecretSource::parse(value).is_none();
        let hide = is_secret || pair.contains('@') || pair.contains("%40");
        if hide { format!("{key}=***").into() } else { Cow::from(pair) }
    });
    format!("{scheme}://{rest}?{}", shown.collect::<Vec<_>>().join("&")).into()
}

/// A backend kind with its address and kind-specific settings.
pub(super) enum Kind {
    Dir(DirSettings),
    /// A directory of archives: format, path and target archive size in bytes.
    Archives(PackFormat, PathBuf, usize),
    S3(Box<S3Settings>),
    Azure(Box<AzureSettings>),
    Google(Box<GoogleSettings>),
    Webdav(Box<WebdavSettings>),
    Kubo(Box<Address>),
    /// Another Cairn server.
    Peer(Box<peer::Address>),
    Cluster(Box<ClusterSettings>),
    Pinning(Box<PinningSettings>),
    Pinata(Box<PinataSettings>),
    Sftp(Box<SftpSettings>),
}

impl Kind {
    /// Applies a kind-specific URL parameter. Returns `None` if this kind has no such parameter.
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        match self {
            Self::Kubo(_) | Self::Cluster(_) | Self::Pinning(_) | Self::Pinata(_)
                if key == PUBLIC =>
            {
                Some(flag(key, value).map(drop))
            }
            Self::Archives(_, _, size) if key == PACK_SIZE => {
                Some(pack::size(value).map(|bytes| *size = bytes))
            }
            Self::Archives(..) => None,
            Self::Dir(settings) => settings.set(key, value),
            Self::S3(settings) => settings.set(key, value),
            Self::Azure(settings) => settings.set(key, value),
            Self::Google(settings) => settings.set(key, value),
            Self::Webdav(settings) => settings.set(key, value),
            Self::Kubo(address) => address.set(key, value),
            Self::Peer(address) => address.set(key, value),
            Self::Cluster(settings) => settings.set(key, value),
            Self::Pinning(settings) => settings.set(key, value),
            Self::Pinata(settings) => settings.set(key, value),
            Self::Sftp(settings) => settings.set(key, value),
        }
    }

    /// Returns whether this kind supports `as_is=1`, which reads files written by other tools.
    fn holds_files(&self) -> bool {
        matches!(
            self,
            Self::Dir(_) | Self::S3(_) | Self::Azure(_) | Self::Google(_) | Self::Webdav(_)
        )
    }

    /// Returns whether small blocks are batched into a shared object or pin.
    fn has_batches(&self) -> bool {
        match self {
            Self::Peer(_) | Self::Cluster(_) | Self::Pinning(_) | Self::Sftp(_) => false,
            Self::Archives(..) | Self::Kubo(_) | Self::Pinata(_) => true,
            Self::Dir(settings) => settings.packs,
            Self::S3(settings) => settings.packs(),
            Self::Azure(settings) => settings.common.packs,
            Self::Google(settings) => settings.common.packs,
            Self::Webdav(settings) => settings.common.packs,
        }
    }

    /// Validates the combination of parameters.
    fn check(&self) -> Result<(), String> {
        match self {
            Self::Dir(_) | Self::Archives(..) | Self::Kubo(_) | Self::Peer(_) | Self::Sftp(_) => {
                Ok(())
            }
            Self::S3(settings) => settings.check(),
            Self::Azure(settings) => settings.check(),
            Self::Google(settings) => settings.check(),
            Self::Webdav(settings) => settings.check(),
            Self::Cluster(settings) => settings.check(),
            Self::Pinning(settings) => settings.check(),
            Self::Pinata(settings) => settings.check(),
        }
    }

    /// Returns the kind-specific parameter names, for error messages.
    fn known(&self) -> &'static str {
        match self {
            Self::Dir(_) => "packs, pack_size, as_is, ",
            Self::Archives(..) => "pack_size, ",
            Self::S3(_) => {
                "endpoint, region, style, ca, auth, profile, storage_class, sse, sse_key, \
                 checksum, conditional, packs, pack_size, as_is, "
            }
            Self::Azure(_) => "account, endpoint, auth, ca, conditional, packs, pack_size, as_is, ",
            Self::Google(_) => {
                "endpoint, auth, anonymous, storage_class, ca, conditional, packs, pack_size, as_is, "
            }
            Self::Webdav(_) => "auth, ca, durable, packs, pack_size, as_is, ",
            Self::Kubo(_) => "public, auth, ca, durable, ",
            Self::Peer(_) => "auth, ca, ",
            Self::Cluster(_) => {
                "auth, ca, durable, kubo, kubo_auth, fetch, replication_min, replication_max, \
                 allocations, peer, metadata, expire_in, public, "
            }
            Self::Pinning(_) => "auth, ca, folder, gateway, kubo, kubo_auth, keep, public, ",
            Self::Pinata(_) => "auth, gateway, gateway_auth, api, uploads, ca, public, ",
            Self::Sftp(_) => "identity, config, known_hosts, ",
        }
    }

    /// Describes the credentials that `auth=` must supply.
    fn auth_help(&self) -> &'static str {
        match self {
            Self::Dir(_) | Self::Archives(..) => {
                "what a place over a network asks for (a directory asks for nothing)"
            }
            Self::S3(_) => s3::AUTH_HELP,
            Self::Azure(_) => azure::AUTH_HELP,
            Self::Google(_) => gcs::AUTH_HELP,
            Self::Webdav(_) | Self::Kubo(_) | Self::Cluster(_) | Self::Pinning(_) => {
                address::AUTH_HELP
            }
            Self::Pinata(_) => pinata::AUTH_HELP,
            Self::Peer(_) => peer::AUTH_HELP,
            Self::Sftp(_) => sftp::AUTH_HELP,
        }
    }

    /// Returns whether both address the same storage, regardless of credentials and access
    /// settings.
    pub(super) fn is_same_place(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Dir(DirSettings { path: one, .. }) | Self::Archives(_, one, _),
                Self::Dir(DirSettings { path: two, .. }) | Self::Archives(_, two, _),
            ) => one == two,
            (Self::S3(one), Self::S3(two)) => one.identity() == two.identity(),
            (Self::Azure(one), Self::Azure(two)) => one.identity() == two.identity(),
            (Self::Google(one), Self::Google(two)) => one.identity() == two.identity(),
            (Self::Webdav(one), Self::Webdav(two)) => one.identity() == two.identity(),
            (Self::Kubo(one), Self::Kubo(two)) => one.is_same_place(two),
            (Self::Peer(one), Self::Peer(two)) => one.is_same_place(two),
            (Self::Cluster(one), Self::Cluster(two)) => one.is_same_place(two),
            (Self::Pinning(one), Self::Pinning(two)) => one.is_same_place(two),
            (Self::Pinata(one), Self::Pinata(two)) => one.is_same_place(two),
            (Self::Sftp(one), Self::Sftp(two)) => one.is_same_place(two),
            _ => false,
        }
    }

    /// Returns whether uploads of small files are delayed by default so that they can be batched.
    ///
    /// Directories are excluded because their requests cost no money, and the delay has a price: a
    /// file has one replica fewer until it is uploaded, and metadata written in the meantime
    /// already refers to it.
    pub(super) fn gathers(&self) -> bool {
        self.has_batches() && !matches!(self, Self::Dir(_))
    }

    /// Returns whether `key` is a valid setting. May set a kind-specific setting to the empty value
    /// as a side effect.
    pub(super) fn has_setting(&mut self, key: &str) -> bool {
        matches!(key, "domain" | "capacity" | "read_only" | "as_is" | "complete")
            || PlaceSettings::default().set(key, "").is_some()
            || self.set(key, "").is_some()
    }

    /// Returns the error message for an unknown setting, which lists the valid ones.
    pub(super) fn unknown(&self, key: &str) -> String {
        format!(
            "`{}` is not a setting: use id, domain, capacity, read_only, {}tier, host, site, \
             provider, priority, price_gb_month, price_gb_out, price_request, alarm, stop, \
             bandwidth, requests, parallel, gather, complete, collect or scrub",
            printable(key),
            self.known()
        )
    }

    /// Derives a backend ID from the last path component, bucket or folder: `/mnt/Disk B` gives
    /// `disk-b`.
    pub(super) fn slug(&self) -> String {
        let name = match self {
            Self::Dir(DirSettings { path, .. }) | Self::Archives(_, path, _) => {
                path.file_name().unwrap_or_default().to_string_lossy().to_lowercase()
            }
            Self::S3(settings) => settings.bucket().to_lowercase(),
            Self::Azure(settings) => settings.container().to_owned(),
            Self::Google(settings) => settings.bucket().to_owned(),
            Self::Webdav(settings) => settings.slug().to_lowercase(),
            Self::Kubo(address) => address.slug().to_owned(),
            Self::Peer(address) => address.slug(),
            Self::Cluster(settings) => settings.slug().to_owned(),
            Self::Pinning(settings) => settings.slug().to_owned(),
            Self::Pinata(settings) => settings.slug().to_owned(),
            Self::Sftp(settings) => settings.slug().to_lowercase(),
        };
        let plain = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
        let clean: String = name.chars().map(plain).collect();
        let clean: String = clean.trim_matches('-').chars().take(48).collect();
        if clean.is_empty() || clean == "local" { "dir".to_owned() } else { clean }
    }

    /// Returns the path if the backend is a local directory.
    pub(super) fn path(self) -> Option<PathBuf> {
        match self {
            Self::Dir(DirSettings { path, .. }) | Self::Archives(_, path, _) => Some(path),
            _ => None,
        }
    }

    /// Returns the host name, or `None` if the backend is on this machine.
    pub(super) fn remote_host(&self) -> Option<String> {
        let (is_here, host) = match self {
            Self::Dir(_) | Self::Archives(..) => return None,
            Self::S3(settings) => (settings.is_loopback(), settings.host()),
            Self::Azure(settings) => (settings.common.is_loopback(), settings.host()),
            Self::Google(settings) => (settings.common.is_loopback(), settings.host()),
            Self::Webdav(settings) => (settings.common.is_loopback(), settings.host()),
            Self::Kubo(address) => (address.is_loopback(), address.host().to_owned()),
            Self::Peer(address) => (address.is_loopback(), address.host()),
            Self::Cluster(settings) => (settings.is_loopback(), settings.host().to_owned()),
            Self::Pinning(settings) => (settings.is_loopback(), settings.host().to_owned()),
            Self::Pinata(settings) => (settings.is_loopback(), settings.host().to_owned()),
            Self::Sftp(settings) => (settings.is_loopback(), settings.host().to_owned()),
        };
        (!is_here).then_some(host)
    }
}

/// A parsed and validated backend URL.
pub(super) struct Parsed {
    pub url: Url,
    pub kind: Kind,
    pub id: Option<BackendId>,
    options: PlaceOptions,
}

pub(super) fn parse(text: &str) -> Result<Parsed, InvalidBackendUrl> {
    let invalid = |reason: String| InvalidBackendUrl::new(text, reason);
    let control = "a backend's name has no newline and no control character";
    if text.bytes().any(|b| b.is_ascii_control()) {
        return Err(invalid(control.into()));
    }
    let url = if text.starts_with('/') {
        // In a plain path, `?`, `#` and `%` are ordinary characters.
        Url::from_file_path(text).map_err(|()| invalid("it is not an absolute path".into()))?
    } else {
        Url::parse(text)
            .map_err(|e| invalid(format!("not a URL ({e}): write /path or file:///path")))?
    };
    if url.fragment().is_some() {
        return Err(invalid("a `#` in a path of a URL is written %23".into()));
    }
    let mut kind = match url.scheme() {
        scheme @ ("file" | "car" | "parquet") => {
            // Only a `file:` URL can be converted to a path.
            let local = Url::parse(&format!("file{}", &url.as_str()[scheme.len()..]));
            let path = local.ok().filter(|_| url.host_str().is_none_or(str::is_empty));
            let path = path.and_then(|url| url.to_file_path().ok());
            let path = path.ok_or_else(|| invalid(format!("write {scheme}:///absolute/path")))?;
            if path.as_os_str().as_bytes().iter().any(u8::is_ascii_control) {
                return Err(invalid(control.into()));
            }
            match PackFormat::named(scheme) {
                Some(form) => Kind::Archives(form, path, pack::BYTES),
                None => Kind::Dir(DirSettings::of(path)),
            }
        }
        "s3" => Kind::S3(Box::new(S3Settings::of(&url).map_err(invalid)?)),
        "azblob" => Kind::Azure(Box::new(AzureSettings::of(&url).map_err(invalid)?)),
        "gcs" => Kind::Google(Box::new(GoogleSettings::of(&url).map_err(invalid)?)),
        "webdav" | "webdavs" => Kind::Webdav(Box::new(WebdavSettings::of(&url).map_err(invalid)?)),
        "memory" => {
            return Err(invalid(
                "`memory:` is for tests and forgets everything: write file:///path or a path"
                    .into(),
            ));
        }
        "cairn" | "cairn+https" => Kind::Peer(Box::new(peer::Address::of(&url).map_err(invalid)?)),
        "ipfs" | "ipfs+https" => Kind::Kubo(Box::new(Address::of(&KUBO, &url).map_err(invalid)?)),
        "ipfs-cluster" | "ipfs-cluster+https" => {
            Kind::Cluster(Box::new(ClusterSettings::of(&url).map_err(invalid)?))
        }
        "pinning+http" | "pinning+https" => {
            Kind::Pinning(Box::new(PinningSettings::of(&url).map_err(invalid)?))
        }
        "pinata" => Kind::Pinata(Box::new(PinataSettings::of(&url).map_err(invalid)?)),
        "sftp" => Kind::Sftp(Box::new(SftpSettings::of(&url).map_err(invalid)?)),
        scheme => {
            return Err(invalid(format!(
                "`{scheme}` is not a kind of backend: write file:///path, a path \
                 (./ before a relative one with a colon), car:///path, parquet:///path, \
                 s3://BUCKET/PREFIX, azblob://CONTAINER/PREFIX?account=NAME, gcs://BUCKET/PREFIX, \
                 ipfs://HOST:5001, ipfs-cluster://HOST:9094, \
                 pinning+https://HOST, pinata://FOLDER, sftp://USER@HOST/folder, \
                 webdavs://HOST/folder or \
                 cairn://HOST:7180"
            )));
        }
    };
    let (id, options) = settings(text, &url, &mut kind)?;
    kind.check().map_err(invalid)?;
    Ok(Parsed { url, kind, id, options })
}

fn settings(
    text: &str,
    url: &Url,
    kind: &mut Kind,
) -> Result<(Option<BackendId>, PlaceOptions), InvalidBackendUrl> {
    let invalid = |reason: String| InvalidBackendUrl::new(text, reason);
    let (mut options, mut id) = (PlaceOptions::default(), None);
    let mut place = PlaceSettings::default();
    let mut seen: Vec<Cow<'_, str>> = Vec::new();
    for (key, value) in url.query_pairs() {
        match key.as_ref() {
            "id" => {
                let parsed = value.parse::<BackendId>();
                id = Some(parsed.map_err(|error| invalid(error.to_string()))?);
            }
            "domain" => {
                if !is_name(&value) {
                    let reason = "domain= is a name of letters, digits and -_.:/";
                    return Err(invalid(reason.to_owned()));
                }
                options.domain = Some(value.into_owned());
            }
            "capacity" => {
                let size = value.parse::<ByteSize>();
                options.capacity = Some(size.map_err(|error| invalid(error.to_string()))?.0);
            }
            "read_only" => {
                options.read_only = match value.as_ref() {
                    "1" | "true" | "" => true,
                    "0" | "false" => false,
                    other => return Err(invalid(format!("read_only={other}: write 1 or 0"))),
                };
            }
            "complete" => drop(flag("complete", &value).map_err(invalid)?),
            "as_is" => options.as_is = flag("as_is", &value).map_err(invalid)?,
            other => {
                let taken = place.set(other, &value).or_else(|| kind.set(other, &value));
                let refused = || {
                    Err(if is_secret_name(other) && SecretSource::parse(&value).is_none() {
                        client::secret_in_url_error(kind.auth_help())
                    } else {
                        kind.unknown(other)
                    })
                };
                taken.unwrap_or_else(refused).map_err(invalid)?;
            }
        }
        if seen.contains(&key) {
            return Err(invalid(format!("`{key}` is set twice")));
        }
        seen.push(key);
    }
    if options.as_is {
        if !kind.holds_files() {
            let reason = "as_is=1 reads the files of a folder or a bucket: those of file://, \
                          s3://, azblob://, gcs:// and webdavs://";
            return Err(invalid(reason.into()));
        }
        options.read_only = true;
    }
    Ok((id, options))
}

/// Returns the backend kind of a URL, matching [`Backend::kind`] of the opened backend. An invalid
/// URL gives `dir`.
#[must_use]
pub fn kind_of(url: &str) -> &'static str {
    match parse(url).map(|parsed| parsed.kind) {
        Ok(Kind::S3(_)) => "s3",
        Ok(Kind::Azure(_)) => "azblob",
        Ok(Kind::Google(_)) => "gcs",
        Ok(Kind::Webdav(_)) => "webdav",
        Ok(Kind::Kubo(_)) => "kubo",
        Ok(Kind::Archives(form, ..)) => form.name(),
        Ok(Kind::Cluster(_)) => "cluster",
        Ok(Kind::Pinning(_)) => "pinning",
        Ok(Kind::Pinata(_)) => "pinata",
        Ok(Kind::Peer(_)) => "cairn",
        Ok(Kind::Sftp(_)) => "sftp",
        Ok(Kind::Dir(_)) | Err(_) => "dir",
    }
}

/// Creates a publisher for a Kubo node. Each tree published under `name` replaces the previous one.
///
/// # Errors
/// `Invalid` if the backend is not Kubo; otherwise as [`open`].
pub fn publisher(spec: &BackendSpec, name: &str) -> Result<Publisher, BackendError> {
    let invalid = |text: String| BackendError::new(ErrorKind::Invalid, text);
    match parse(&spec.url).map_err(|error| invalid(error.to_string()))?.kind {
        Kind::Kubo(address) => Publisher::new(&address, name),
        _ => Err(invalid(format!("{} is no Kubo: name one as ipfs://HOST:5001", spec.id))),
    }
}

/// Creates a client that fetches content from the IPFS network through a Kubo node. Returns `None`
/// if the backend is not Kubo.
///
/// # Errors
/// Fails if the credentials or certificates cannot be loaded.
pub fn retriever(spec: &BackendSpec) -> Result<Option<Retriever>, BackendError> {
    match parse(&spec.url).map(|parsed| parsed.kind) {
        Ok(Kind::Kubo(address)) => Retriever::new(&address).map(Some),
        _ => Ok(None),
    }
}

/// Opens a backend.
///
/// With `create`, a missing backend is initialised as a directory or as a prefix in an existing
/// bucket, and a Kubo node that does not flush its writes is rejected. Without `create`, a missing
/// backend is `Unavailable`, so that an unplugged disk is never replaced by an empty directory on
/// the underlying filesystem.
///
/// # Errors
/// `Invalid` for a bad spec; otherwise the backend's error.
pub fn open(spec: &BackendSpec, create: bool) -> Result<Arc<dyn Backend>, BackendError> {
    open_in(spec, create, None)
}

/// Like [`open`], but caches backend state such as pack indexes under `dir`. Without `dir`, that
/// state is fetched again on every open.
///
/// # Errors
/// As [`open`].
pub fn open_in(
    spec: &BackendSpec,
    create: bool,
    dir: Option<&Path>,
) -> Result<Arc<dyn Backend>, BackendError> {
    let dir = dir.map(|dir| dir.join(spec.id.as_str()));
    let parsed = parse(&spec.url)
        .map_err(|error| BackendError::new(ErrorKind::Invalid, error.to_string()))?;
    if parsed.options.as_is {
        return Ok(Arc::new(as_is(parsed, dir.as_deref())?));
    }
    match parsed.kind {
        Kind::Dir(settings) => {
            let place = Arc::new(DirBackend::open(&settings.path, parsed.options, create)?);
            let makes_some = settings.packs && !place.capabilities().read_only;
            // Existing packs must stay readable even when packing is disabled.
            if !makes_some && !place.has_packs() {
                return Ok(place);
            }
            let (id, pack_store) = (place.id(), Arc::new(place.packs()?));
            let limits = settings.limits();
            Ok(Arc::new(PackBackend::new("dir", (place, pack_store), id, limits, dir.as_deref())?))
        }
        Kind::Archives(form, path, size) => {
            let place = Arc::new(DirBackend::open(&path, parsed.options, create)?);
            let (id, pack_store) = (place.id(), Arc::new(place.packs()?));
            let limits = pack::Limits::archives(form, size);
            Ok(Arc::new(PackBackend::new(
                form.name(),
                (place, pack_store),
                id,
                limits,
                dir.as_deref(),
            )?))
        }
        Kind::S3(settings) => {
            let (keys, packs) = (settings.keys()?, settings.packs());
            let size = settings.pack_size();
            let make = move || settings.store(keys.as_ref());
            let place = Arc::new(ObjectBackend::open(make, parsed.options, create)?);
            in_objects("s3", place, (packs, size), dir.as_deref())
        }
        Kind::Azure(settings) => {
            let (key, packs) = (settings.key()?, settings.common.packs);
            let size = settings.common.pack_size;
            let make = move || settings.store(key.as_ref());
            let place = Arc::new(ObjectBackend::open(make, parsed.options, create)?);
            in_objects("azblob", place, (packs, size), dir.as_deref())
        }
        Kind::Google(settings) => {
            let (key, packs) = (settings.key()?, settings.common.packs);
            let size = settings.common.pack_size;
            let make = move || settings.store(key.as_ref());
            let place = Arc::new(ObjectBackend::open(make, parsed.options, create)?);
            in_objects("gcs", place, (packs, size), dir.as_deref())
        }
        Kind::Webdav(settings) => {
            settings.check_durability(create)?;
            let (secret, packs) = (settings.secret()?, settings.common.packs);
            let size = settings.common.pack_size;
            let is_read_only = parsed.options.read_only;
            let make = move || settings.store(secret.as_ref(), is_read_only);
            let place = Arc::new(ObjectBackend::open(make, parsed.options, create)?);
            in_objects("webdav", place, (packs, size), dir.as_deref())
        }
        Kind::Kubo(address) => {
            Ok(Arc::new(KuboBackend::open(&address, parsed.options, create, dir.as_deref())?))
        }
        Kind::Peer(address) => Ok(Arc::new(PeerBackend::open(&address, parsed.options)?)),
        Kind::Cluster(settings) => {
            Ok(Arc::new(ClusterBackend::open(&settings, parsed.options, create)?))
        }
        Kind::Pinning(settings) => {
            Ok(Arc::new(PinningBackend::open(&settings, parsed.options, create)?))
        }
        Kind::Pinata(settings) => {
            Ok(Arc::new(pinata::open(&settings, parsed.options, dir.as_deref())?))
        }
        Kind::Sftp(settings) => {
            let place = Arc::new(SftpBackend::open(*settings, parsed.options, create)?);
            // Read packs created on the remote machine, but write each new block as its own file.
            let (id, pack_store) = (place.place_id(), place.packs());
            let limits = pack::Limits::none(pack::BYTES);
            Ok(Arc::new(PackBackend::new("sftp", (place, pack_store), id, limits, dir.as_deref())?))
        }
    }
}

/// Wraps an object store in the pack layout, which combines small blocks into objects of about
/// `size` bytes.
fn in_objects(
    kind: &'static str,
    place: Arc<ObjectBackend>,
    (packs, size): (bool, usize),
    dir: Option<&Path>,
) -> Result<Arc<dyn Backend>, BackendError> {
    let small = pack::Limits::small_blocks(size);
    // Existing packs must stay readable even when packing is disabled.
    let limits = if packs { small } else { pack::Limits::none(small.pack) };
    let (id, pack_store) = (place.id(), place.packs());
    Ok(Arc::new(PackBackend::new(kind, (place, pack_store), id, limits, dir)?))
}

/// Opens a read-only backend over files written by other tools.
fn as_is(parsed: Parsed, dir: Option<&Path>) -> Result<AsIsBackend, BackendError> {
    let files: Arc<dyn Files> = match parsed.kind {
        Kind::Dir(settings) => Arc::new(Folder::open(settings.path)?),
        Kind::S3(settings) => {
            let keys = settings.keys()?;
            Arc::new(Objects::open(move || settings.store(keys.as_ref()))?)
        }
        Kind::Azure(settings) => {
            let key = settings.key()?;
            Arc::new(Objects::open(move || settings.store(key.as_ref()))?)
        }
        Kind::Google(settings) => {
            let key = settings.key()?;
            Arc::new(Objects::open(move || settings.store(key.as_ref()))?)
        }
        Kind::Webdav(settings) => {
            let secret = settings.secret()?;
            Arc::new(Objects::open(move || settings.store(secret.as_ref(), true))?)
        }
        _ => {
            let message = format!("{} has no files that could be read as they are", parsed.url);
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
    };
    AsIsBackend::new(files, parsed.options, dir)
}
