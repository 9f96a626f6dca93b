//! Parses backend URLs and opens the backends that they name. The registry supplies everything
//! that depends on the kind.
//!
//! [`parse`] selects the kind by the URL's scheme, and validates every setting without a request.
//! Opening then builds the backend in two layers: the kind's plain backend, and the encryption or
//! compression that the URL asks for on top of it.

use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cairnfs_base::runtime::{SecretSource, is_secret_name};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{BackendId, ByteSize, printable};
use url::Url;

use super::backend::Backend;
use super::encryption::key_store::KeyStore;
use super::encryption::open::Plain;
use super::encryption::state::StateFile;
use super::error::{BackendError, ErrorKind};
use super::http::client;
use super::kinds::dir::removable::{Removable, require_plugged_in};
use super::kinds::kubo::descriptor::KuboConfig;
use super::kinds::kubo::{Publisher, Retriever};
use super::kinds::lock_settings;
use super::kinds::object_lock::{LockSettings, ObjectLock};
use super::layout::plain_folder::{PlainFolder, PlainFolderSlot};
use super::registry::config::{BackendConfig, OpenContext};
use super::registry::kind::BackendKind;
use super::registry::setting::Setting;
use super::registry::table;
use super::registry::url_secrets::{refuse_password, without_secrets};
use super::settings::{CONTROL_CHARACTER, PlaceOptions, PlaceSettings, flag, is_name};
use super::spec::BackendSpec;
use super::url_options::UrlOptions;

/// A server that does not complete the requests of opening within this time is unreachable.
const OPEN_DEADLINE: Duration = Duration::from_secs(9);

/// The length to which a derived backend ID is cut.
const MAX_DERIVED_ID_CHARS: usize = 48;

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

/// A parsed and validated backend URL.
pub(super) struct Parsed {
    pub url: Url,
    pub kind: &'static BackendKind,
    pub config: Box<dyn BackendConfig>,
    pub id: Option<BackendId>,
    options: PlaceOptions,
}

impl Parsed {
    /// Derives a backend ID from the last path component, bucket or folder: `/mnt/Disk B` gives
    /// `disk-b`. Only a removable backend is named after its disk, because scripts rely on the IDs
    /// that earlier releases derived.
    pub(super) fn default_id(&self) -> String {
        let disk_name = Removable::of(self.url.as_str()).and_then(|_| self.disk_name());
        disk_name.unwrap_or_else(|| to_backend_id(&self.config.default_id()))
    }

    /// Returns `usb` for `/mnt/usb/cairn`, and `None` unless the directory is called `cairn`.
    pub(super) fn disk_name(&self) -> Option<String> {
        let path = self.config.local_path()?;
        if self.config.default_id() != "cairn" {
            return None;
        }
        Some(to_backend_id(&path.parent()?.file_name()?.to_string_lossy().to_lowercase()))
    }

    fn writable_lock_settings(&self) -> Option<&dyn LockSettings> {
        if self.options.read_only { None } else { lock_settings(self.config.as_ref()) }
    }
}

/// Reduces `name` to a valid backend ID, or to `dir` if the result is empty or reserved.
fn to_backend_id(name: &str) -> String {
    let sanitise = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
    let sanitised: String = name.chars().map(sanitise).collect();
    let id: String = sanitised.trim_matches('-').chars().take(MAX_DERIVED_ID_CHARS).collect();
    if id.is_empty() || id == "local" { "dir".to_owned() } else { id }
}

/// Translates `[USER@]HOST:PATH`, as scp and rsync take it, to a URL.
fn as_sftp_url(text: &str) -> Option<String> {
    let (login, path) = text.split_once(':')?;
    let is_login = login.chars().all(|c| c.is_ascii_alphanumeric() || "@._-".contains(c));
    let is_url = login == "memory" || path.starts_with("//");
    // The result is shown in an error message, so it must not repeat a secret.
    let may_hold_secret = path.contains(['@', '?']);
    if login.is_empty() || !is_login || is_url || may_hold_secret {
        return None;
    }

    let home = if path.starts_with('/') { "" } else { "/~/" };
    let path = cairnfs_base::types::path_in_url(path.trim_start_matches("~/").as_bytes());
    Some(format!("sftp://{login}{home}{}", if path.is_empty() { "FOLDER" } else { &path }))
}

/// Parses and validates a backend URL or an absolute path.
pub(super) fn parse(text: &str) -> Result<Parsed, InvalidBackendUrl> {
    let invalid = |reason: String| InvalidBackendUrl::new(text, reason);
    if text.bytes().any(|b| b.is_ascii_control()) {
        return Err(invalid(CONTROL_CHARACTER.into()));
    }

    refuse_password(text).map_err(invalid)?;

    let invalid_with_sftp_hint = |reason: String| match as_sftp_url(text) {
        Some(url) => invalid(format!("for a directory on an SSH server, write {url}")),
        None => invalid(reason),
    };
    let url = if text.starts_with('/') {
        // In a plain path, `?`, `#` and `%` are ordinary characters.
        Url::from_file_path(text).map_err(|()| invalid("it is not an absolute path".into()))?
    } else {
        Url::parse(text).map_err(|parse_error| {
            invalid_with_sftp_hint(format!(
                "not a URL ({parse_error}): write /path or file:///path"
            ))
        })?
    };
    if url.fragment().is_some() {
        return Err(invalid("write `#` in a URL path as %23".into()));
    }

    let Some(kind) = table::kind_for_scheme(url.scheme()) else {
        return Err(invalid_with_sftp_hint(table::unknown_scheme_error(url.scheme())));
    };
    let mut config = (kind.parse)(&url).map_err(invalid)?;

    // `Url` also accepts a login without the slashes before it, as in `https:me:secret@host`.
    if url.password().is_some() {
        return Err(invalid(client::secret_in_url_error(kind.auth_help)));
    }

    let CommonSettings { id, options } =
        apply_settings(&url, kind, config.as_mut()).map_err(|error| invalid(error.into()))?;
    config.check().map_err(invalid)?;
    check_encoding(&UrlOptions::of(url.as_str()), kind)
        .map_err(|reason| invalid(reason.to_owned()))?;
    Ok(Parsed { url, kind, config, id, options })
}

/// Rejects the settings that contradict `encrypt=1` or `compress=zstd`.
fn check_encoding(options: &UrlOptions, kind: &BackendKind) -> Result<(), &'static str> {
    let encrypt = options.is_encrypted();
    if !encrypt && !options.is_compressed() {
        Ok(())
    } else if options.as_is {
        Err("as_is=1 reads the files of other tools, so it cannot encrypt or compress")
    } else if options.packs == Some(false) {
        Err("encrypt=1 and compress=zstd store everything in packs; remove packs=0")
    } else if kind.is_on_ipfs && !encrypt {
        Err("compressed blocks would not match their CIDs; on IPFS, compress= needs encrypt=1")
    } else {
        Ok(())
    }
}

/// The URL parameters that all backend kinds share.
struct CommonSettings {
    /// The explicit `id=`, if any.
    id: Option<BackendId>,
    options: PlaceOptions,
}

/// Applies the query parameters of `url` to `config`, and returns those common to all kinds.
fn apply_settings(
    url: &Url,
    kind: &BackendKind,
    config: &mut dyn BackendConfig,
) -> Result<CommonSettings> {
    let mut options = PlaceOptions::default();
    let mut id = None;
    let mut seen_keys: Vec<Cow<'_, str>> = Vec::new();
    for (key, value) in url.query_pairs() {
        let size = || value.parse::<ByteSize>().map_err(|error| usage(error).after(&key));
        match (&*key, &*value) {
            ("id", _) => id = Some(value.parse::<BackendId>().map_err(usage)?),
            ("domain", name) if is_name(name) => options.domain = Some(name.to_owned()),
            ("domain", _) => {
                return Err(usage("domain= must consist of letters, digits and -_.:/"));
            }
            ("capacity", _) => options.capacity = Some(u64::from(size()?)),
            ("read_only", "true" | "") => options.read_only = true,
            ("read_only", "false") => options.read_only = false,
            ("read_only", _) => options.read_only = flag(&key, &value)?,
            // These two are only validated here. `UrlOptions` reads their values.
            ("complete", _) => _ = flag(&key, &value)?,
            ("scrub_budget", _) => _ = size()?,
            // A kind that cannot be encrypted accepts this too.
            ("encrypt", "0") => {}
            ("as_is", _) => options.as_is = flag(&key, &value)?,
            _ => match apply_setting(&key, &value, kind, config) {
                Some(result) => result?,
                None if is_secret_name(&key) && SecretSource::parse(&value).is_none() => {
                    return Err(usage(client::secret_in_url_error(kind.auth_help)));
                }
                None => return Err(usage(kind.unknown_setting_error(&key))),
            },
        }

        if seen_keys.contains(&key) {
            return Err(usage(format!("`{key}` is set twice")));
        }
        seen_keys.push(key);
    }

    if options.as_is {
        check_as_is(url, kind)?;
        options.read_only = true;
    }

    Ok(CommonSettings { id, options })
}

/// Rejects `as_is=1` for a kind that stores no files, and for a removable backend.
fn check_as_is(url: &Url, kind: &BackendKind) -> Result<()> {
    if kind.setting(Setting::AS_IS.key).is_none() {
        return Err(usage(format!(
            "as_is=1 reads the files of a directory or a bucket, so it needs one of {}",
            table::schemes_with_setting(Setting::AS_IS.key)
        )));
    }
    if Removable::of(url.as_str()).is_some() {
        let reason = "as_is=1 stores no marker to recognise a disk by; remove removable=1";
        return Err(usage(reason));
    }
    Ok(())
}

/// Checks a placement setting, or applies one that the kind declares. Returns `None` for any other.
fn apply_setting(
    key: &str,
    value: &str,
    kind: &BackendKind,
    config: &mut dyn BackendConfig,
) -> Option<Result<()>> {
    if let Some(result) = PlaceSettings::default().set(key, value) {
        return Some(result);
    }
    Some(match kind.setting(key)?.key {
        "public" | "encrypt" | "versioned" => flag(key, value).map(drop),
        "compress" if matches!(value, "zstd" | "none") => Ok(()),
        "compress" => Err(usage(format!("compress={value}: write zstd or none"))),
        _ => config.set(key, value)?.map_err(usage),
    })
}

/// Returns the backend kind of a URL, matching [`Backend::kind`] of the opened backend. An invalid
/// URL gives `dir`.
#[must_use]
pub fn kind_of(url: &str) -> &'static str {
    parse(url).map_or("dir", |parsed| parsed.kind.name)
}

/// Returns whether opening a backend without its cached state needs requests for all of its data.
pub fn opens_by_listing_everything(url: &str) -> bool {
    parse(url).is_ok_and(|parsed| parsed.kind.is_on_ipfs || parsed.kind.name == "filecoin")
}

/// Creates a publisher for a Kubo node. Each tree published under `name` replaces the previous one.
///
/// # Errors
/// `Invalid` if the backend is not Kubo; otherwise as [`open`].
pub fn publisher(spec: &BackendSpec, name: &str) -> Result<Publisher, BackendError> {
    let parsed = parse(&spec.url).map_err(BackendError::invalid)?;
    match parsed.config.downcast_ref::<KuboConfig>() {
        Some(kubo) => Publisher::new(&kubo.address, name),
        None => Err(BackendError::invalid(format!(
            "{} is not a Kubo node: write ipfs://HOST:5001",
            spec.id
        ))),
    }
}

/// Creates a client that fetches content from the IPFS network through a Kubo node. Returns `None`
/// if the backend is not Kubo.
///
/// # Errors
/// Fails if the credentials or certificates cannot be loaded.
pub fn retriever(spec: &BackendSpec) -> Result<Option<Retriever>, BackendError> {
    let Ok(parsed) = parse(&spec.url) else { return Ok(None) };
    let Some(kubo) = parsed.config.downcast_ref::<KuboConfig>() else { return Ok(None) };
    Retriever::new(&kubo.address).map(Some)
}

/// Returns the Object Lock that a URL asks for, unless the URL is read-only. Sends no request.
pub fn object_lock(spec: &BackendSpec) -> Result<Option<Box<dyn ObjectLock>>, BackendError> {
    let parsed = parse_spec(spec)?;
    let Some(settings) = parsed.writable_lock_settings() else { return Ok(None) };
    settings.object_lock()
}

/// Returns `spec` with the `lock=` that was last renewed at its address, if it has none of its own
/// and those locks have not ended. May send a request.
pub fn with_recorded_lock(spec: &BackendSpec) -> Result<Option<BackendSpec>, BackendError> {
    let parsed = parse_spec(spec)?;
    let Some(settings) = parsed.writable_lock_settings() else { return Ok(None) };
    let recorded = settings.recorded_lock(OPEN_DEADLINE)?;
    let Some(lock) = recorded else { return Ok(None) };
    if lock.until() <= SystemTime::now() {
        return Ok(None);
    }
    spec.with(&lock.settings()).map(Some).map_err(BackendError::invalid)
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
/// state is fetched again on every open. An encrypted backend takes its keys from the volume
/// folder, which must be the parent of `dir`.
///
/// # Errors
/// As [`open`].
pub fn open_in(
    spec: &BackendSpec,
    create: bool,
    dir: Option<&Path>,
) -> Result<Arc<dyn Backend>, BackendError> {
    let volume_dir = dir.and_then(Path::parent);
    open_with_keys(spec, create, dir, volume_dir.map(KeyStore::of_volume))
}

/// Like [`open_in`], with the keys of any volume.
pub fn open_with_keys(
    spec: &BackendSpec,
    create: bool,
    dir: Option<&Path>,
    keys: Option<KeyStore>,
) -> Result<Arc<dyn Backend>, BackendError> {
    open_encoded(spec, OpenRequest { create, dir, keys, plain_folder: None })
}

/// Opens an existing backend. Also returns the files at its address, if its kind stores files,
/// whether or not they are a backend.
pub fn open_with_folder(
    spec: &BackendSpec,
) -> (Result<Arc<dyn Backend>, BackendError>, Option<Arc<dyn PlainFolder>>) {
    let slot = PlainFolderSlot::default();
    let opened =
        open_encoded(spec, OpenRequest { plain_folder: Some(&slot), ..OpenRequest::default() });
    (opened, slot.into_inner())
}

/// Returns the files of an existing backend as they are stored, if its kind stores files.
pub(super) fn open_folder(
    spec: &BackendSpec,
) -> Result<Option<Arc<dyn PlainFolder>>, BackendError> {
    let slot = PlainFolderSlot::default();
    let request = PlainRequest { plain_folder: Some(&slot), ..PlainRequest::default() };
    open_parsed(spec, parse_spec(spec)?, request)?;
    Ok(slot.into_inner())
}

/// The inputs for opening a backend with its encryption and compression.
#[derive(Default)]
struct OpenRequest<'a> {
    /// Whether a missing backend is initialised.
    create: bool,
    /// The directory for the cached state of all backends of the volume.
    dir: Option<&'a Path>,
    keys: Option<KeyStore>,
    /// Receives the files at the backend's address, if its kind stores files.
    plain_folder: Option<&'a PlainFolderSlot>,
}

/// The inputs for opening the plain layer of a backend. They become part of the [`OpenContext`].
#[derive(Clone, Copy, Default)]
struct PlainRequest<'a> {
    create: bool,
    cache_dir: Option<&'a Path>,
    listing_cache: Option<&'a Path>,
    plain_folder: Option<&'a PlainFolderSlot>,
}

/// Opens the plain backend, and adds the encryption or compression that its URL asks for.
fn open_encoded(
    spec: &BackendSpec,
    request: OpenRequest<'_>,
) -> Result<Arc<dyn Backend>, BackendError> {
    let OpenRequest { create, dir, keys, plain_folder } = request;
    let parsed = parse_spec(spec)?;
    let options = spec.options();
    let encrypt = options.is_encrypted();
    let compress = options.is_compressed();
    let own_dir = dir.map(|dir| dir.join(spec.id.as_str()));

    // Decide which layer caches its index in `own_dir`. Encryption or compression normally replaces
    // the plain layout, and takes over its directory. On IPFS the plain layer stays in use and has
    // an index too, so the encrypted layer gets a second directory.
    let (plain_dir, encoded_dir) = match (encrypt || compress, parsed.kind.is_on_ipfs) {
        (false, _) => (own_dir, None),
        (true, false) => (None, own_dir),
        (true, true) => (own_dir, dir.map(|dir| dir.join(format!("{}.encrypted", spec.id)))),
    };

    let state = keys.map(|keys| StateFile::new(keys, &spec.url));
    if encrypt && state.is_none() {
        let text = "encrypt=1 is for the backends of a volume; a backup is encrypted with \
                    --encrypt-to or a passphrase";
        return Err(BackendError::new(ErrorKind::Invalid, text));
    }

    let listing_cache = dir.map(|dir| dir.join(format!("{}.listing", spec.id)));
    let plain_request = PlainRequest {
        create,
        cache_dir: plain_dir.as_deref(),
        listing_cache: listing_cache.as_deref(),
        plain_folder,
    };
    let plain = open_parsed(spec, parsed, plain_request)?;

    match state {
        Some(state) if encrypt => return plain.encrypted(state, compress, encoded_dir.as_deref()),
        Some(state) => plain.refuse_encrypted(&state)?,
        None => {}
    }
    if compress { plain.compressed(encoded_dir.as_deref()) } else { Ok(plain.backend) }
}

/// Opens a backend without its compression or encryption, to reach its key files.
pub fn open_plain(spec: &BackendSpec, create: bool) -> Result<Plain, BackendError> {
    open_parsed(spec, parse_spec(spec)?, PlainRequest { create, ..PlainRequest::default() })
}

fn parse_spec(spec: &BackendSpec) -> Result<Parsed, BackendError> {
    parse(&spec.url).map_err(BackendError::invalid)
}

/// Opens the plain layer. Fails if it needs a removable disk that is not plugged in.
fn open_parsed(
    spec: &BackendSpec,
    parsed: Parsed,
    request: PlainRequest<'_>,
) -> Result<Plain, BackendError> {
    let PlainRequest { create, cache_dir, listing_cache, plain_folder } = request;
    if let Some(path) = parsed.config.local_path() {
        require_plugged_in(&spec.url, path, create)?;
    }
    let options = parsed.options;
    let deadline = spec.open_deadline(OPEN_DEADLINE, create);
    let context = OpenContext { options, create, cache_dir, listing_cache, deadline, plain_folder };
    let backend = parsed.config.open(context)?;
    Ok(Plain { backend, is_on_ipfs: parsed.kind.is_on_ipfs })
}
