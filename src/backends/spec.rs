//! [`BackendSpec`]: a backend's ID and URL as stored in the volume configuration, and edits to that
//! URL.
//!
//! The URL is the only record of a backend's address and settings. Each accessor therefore parses
//! it again, and an edit returns a new spec with a rewritten query string. URLs are also stored in
//! checkpoint manifests on the backends. Those are untrusted, so several edits remove or replace
//! the settings that carry credentials.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::types::BackendId;
use cairnfs_base::types::input::timetable::Timetable;
use cairnfs_base::types::input::word::keyword;
use serde::{Deserialize, Serialize};
use url::Url;
use uuid::Uuid;

use super::error::BackendError;
use super::http::rpc::Rpc;
use super::kinds::dir::removable::{DISK, Removable, disk_id, pinned_disk};
use super::kinds::kubo::descriptor::KuboConfig;
use super::kinds::kubo::repository;
use super::notice::{Notice, Topic};
use super::open::{InvalidBackendUrl, kind_of, parse};
use super::registry::setting::{Setting, SettingRole};
use super::registry::table::kind_for_scheme;
use super::settings::{PlaceSettings, Scrub};
use super::url_input::{self, parse_input};
use super::url_options::UrlOptions;

/// Keys that are treated as credential settings in any URL, even if this process does not know its
/// kind and so has no descriptor to consult.
const CREDENTIAL_KEYS: [&str; 9] = [
    "auth",
    "profile",
    "kubo_auth",
    "gateway_auth",
    "rpc_auth",
    "identity",
    "config",
    "known_hosts",
    "program",
];
/// Minimum time allowed for creating a backend. Its disk may have to spin up, and is flushed
/// several times.
const CREATE_DEADLINE: Duration = Duration::from_mins(1);

/// The URL key for the bytes that the scrub may download in a month.
const SCRUB_BUDGET: &str = "scrub_budget";
const DEFAULT_SCRUB_BUDGET: u64 = 10 << 30;

/// The backend kinds that have a scrub budget by default.
const CLOUD_KINDS: [&str; 8] =
    ["s3", "azblob", "gcs", "rclone", "gdrive", "filecoin", "pinata", "pinning"];

/// A backend's entry in the volume configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendSpec {
    /// The backend's ID, unique within the volume.
    pub id: BackendId,
    /// The URL, such as `file:///path` or `s3://bucket/prefix`. Its scheme selects a built-in or
    /// [registered](crate::register) kind.
    ///
    /// Query parameters hold the settings: `domain=`, `capacity=`, `read_only=1`, the
    /// [`PlaceSettings`], and those specific to the backend kind.
    pub url: String,
}

/// The parts of a URL that determine which servers receive its credentials.
#[derive(PartialEq, Eq)]
struct Servers {
    scheme: String,
    /// The host and port, if the kind's URLs name a host.
    authority: Option<String>,
    /// The settings that name a server.
    settings: BTreeMap<String, String>,
}

impl BackendSpec {
    /// Parses a URL or path entered by the user. A path may be relative, start with `~`, and end in
    /// `?settings`.
    ///
    /// Without `id=`, the ID is derived from the URL, with a numeric suffix if it is in `taken`.
    ///
    /// # Errors
    /// [`InvalidBackendUrl`] for an unknown scheme, or an invalid parameter or ID.
    pub fn parse(text: &str, taken: &[BackendId]) -> Result<Self, InvalidBackendUrl> {
        let invalid = |reason: String| InvalidBackendUrl::new(text, reason);
        let parsed = parse_input(text)?;
        let base_id = match &parsed.id {
            Some(id) => id.as_str().to_owned(),
            None => parsed.default_id(),
        };

        let is_taken = |text: &str| text == "local" || taken.iter().any(|id| id.as_str() == text);
        if parsed.id.is_some() && is_taken(&base_id) {
            let problem = if base_id == "local" {
                "is reserved for the volume's local store"
            } else {
                "is taken"
            };
            return Err(invalid(format!(
                "the id `{base_id}` {problem}: choose another one with id="
            )));
        }

        let mut name = base_id.clone();
        let mut number = 2;
        while is_taken(&name) {
            name = format!("{base_id}-{number}");
            number += 1;
        }

        let id = name.parse::<BackendId>().map_err(|error| invalid(error.to_string()))?;
        Ok(Self { id, url: parsed.url.into() }.without("id"))
    }

    /// Returns the explicit `id=` of a URL, if any.
    ///
    /// # Errors
    /// As [`BackendSpec::parse`].
    pub fn given_id(text: &str) -> Result<Option<BackendId>, InvalidBackendUrl> {
        Self::parse(text, &[])?;
        Ok(parse_input(text)?.id)
    }

    /// Resolves a relative path or `~`, so that the URL means the same to the daemon as to the
    /// caller. An explicit `id=` is kept.
    #[doc(hidden)]
    pub fn absolute_url(text: &str) -> Result<String, InvalidBackendUrl> {
        Self::parse(text, &[])?;
        Ok(parse_input(text)?.url.into())
    }

    /// Validates the `url` of a backend in `cairn.toml`, and returns the form to use.
    #[doc(hidden)]
    pub fn configured_url(text: &str) -> Result<String, InvalidBackendUrl> {
        if parse(text).is_ok() {
            return Ok(text.to_owned());
        }
        let url = Self::absolute_url(text)?;
        Self::refuse_relative(text)?;
        Ok(url)
    }

    /// Fails for a relative path, in input that has no working directory.
    #[doc(hidden)]
    pub fn refuse_relative(text: &str) -> Result<(), InvalidBackendUrl> {
        let start = text.trim_start();
        // The settings are left out of the error, because they may hold a credential.
        let address = start.split('?').next().unwrap_or(start);
        let is_path = address.starts_with('.') || !address.contains(':');
        if is_path && !address.starts_with(['/', '~']) {
            let reason = "write an absolute path, such as /mnt/b/cairn";
            return Err(InvalidBackendUrl::new(address, reason));
        }
        Ok(())
    }

    /// Fails if creating this backend would also create the mount directory of an absent disk.
    #[doc(hidden)]
    pub fn check_parent(&self) -> Result<(), InvalidBackendUrl> {
        let Some(path) = self.path() else { return Ok(()) };
        if self.is_read_only() {
            return Ok(());
        }

        url_input::refuse_missing_parent(&path, self.options().has_domain)
            .map_err(|reason| InvalidBackendUrl::new(&path.to_string_lossy(), reason))
    }

    /// Returns a copy with `read_only=1` set.
    #[must_use]
    pub fn read_only(&self) -> Self {
        self.with_filtered_query(|key| key != "read_only", &[("read_only".into(), "1".into())])
    }

    /// Returns a copy that is *pinned* to one disk with `disk=`: it opens only the directory whose
    /// marker file has the ID `marker`.
    #[doc(hidden)]
    #[must_use]
    pub fn pinned(&self, marker: Uuid) -> Self {
        self.with_filtered_query(|key| key != DISK.key, &[(DISK.key.into(), disk_id(marker))])
    }

    /// Like [`Self::pinned`], if the backend is removable and its marker is known.
    #[doc(hidden)]
    #[must_use]
    pub fn pinned_if_removable(self, marker: Option<Uuid>) -> Self {
        let needs_pin = self.is_removable() && pinned_disk(&self.url).is_none();
        match marker {
            Some(marker) if needs_pin => self.pinned(marker),
            _ => self,
        }
    }

    /// Returns a copy without `disk=`.
    #[doc(hidden)]
    #[must_use]
    pub fn unpinned(&self) -> Self {
        self.without(DISK.key)
    }

    /// Returns a copy without the URL parameter `setting`.
    #[doc(hidden)]
    #[must_use]
    pub fn without(&self, setting: &str) -> Self {
        self.with_filtered_query(|key| key != setting, &[])
    }

    /// Returns whether the backend is another Cairn process, reached through a `cairn://` URL.
    #[doc(hidden)]
    pub fn is_storage_node(&self) -> bool {
        self.url.split([':', '+']).next() == Some("cairn")
    }

    #[doc(hidden)]
    pub fn is_removable(&self) -> bool {
        Removable::of(&self.url).is_some() && self.path().is_some()
    }

    /// Returns `usb` for `/mnt/usb/cairn`, and `None` unless the directory is called `cairn`.
    #[doc(hidden)]
    pub fn disk_name(&self) -> Option<BackendId> {
        parse(&self.url).ok()?.disk_name()?.parse().ok()
    }

    /// Returns whether `disk` is the name of this backend's disk, or an absolute path above it.
    #[doc(hidden)]
    pub fn is_on_disk(&self, disk: &str) -> bool {
        self.disk_name().is_some_and(|name| name.as_str() == disk)
            || (disk.starts_with('/') && self.path().is_some_and(|path| path.starts_with(disk)))
    }

    #[doc(hidden)]
    pub fn is_encrypted(&self) -> bool {
        self.options().is_encrypted()
    }

    /// Returns whether the URL says `encrypt=1` or `encrypt=0`.
    #[doc(hidden)]
    pub fn mentions_encryption(&self) -> bool {
        self.options().encrypt.is_some()
    }

    /// Returns a copy with `encrypt=1`. Adding it drops `packs=`, since encryption needs packs.
    #[doc(hidden)]
    #[must_use]
    pub fn encrypted(&self) -> Self {
        if self.is_encrypted() {
            return self.clone();
        }
        let encrypt = Setting::ENCRYPT.key;
        let packs = Setting::PACKS.key;
        self.with_filtered_query(
            |key| key != encrypt && key != packs,
            &[(encrypt.into(), "1".into())],
        )
    }

    /// Returns a copy without `encrypt=` and `compress=`.
    #[doc(hidden)]
    #[must_use]
    pub fn unencoded(&self) -> Self {
        self.with_filtered_query(
            |key| key != Setting::ENCRYPT.key && key != Setting::COMPRESS.key,
            &[],
        )
    }

    /// Returns a copy with `encrypt=0`.
    #[doc(hidden)]
    #[must_use]
    pub fn plaintext(&self) -> Self {
        debug_assert!(!self.is_encrypted(), "a backend cannot be decrypted in place");
        let encrypt = Setting::ENCRYPT.key;
        self.with_filtered_query(|key| key != encrypt, &[(encrypt.into(), "0".into())])
    }

    /// Returns a copy with the `public=` of `other`, if that has one and names the same storage.
    #[doc(hidden)]
    #[must_use]
    pub fn with_publishing_choice_of(&self, other: &Self) -> Self {
        let is_choice = |key: &str| key == Setting::PUBLIC.key;
        let choice = other.settings_where(is_choice);
        if choice.is_empty()
            || choice == self.settings_where(is_choice)
            || !self.is_same_location(other)
        {
            return self.clone();
        }
        self.with_filtered_query(|key| !is_choice(key), &Vec::from_iter(choice))
    }

    /// Returns whether the URL says `public=0`.
    #[doc(hidden)]
    pub fn refuses_publishing(&self) -> bool {
        let is_stated = !self.settings_where(|key| key == Setting::PUBLIC.key).is_empty();
        is_stated && !self.options().public
    }

    /// Returns whether the URL has `read_only=1` or `as_is=1`.
    #[doc(hidden)]
    pub fn has_read_only_url(&self) -> bool {
        let options = self.options();
        options.as_is || options.read_only
    }

    /// Returns whether a write would publish plaintext, which the owner has not accepted.
    #[doc(hidden)]
    pub fn is_withheld(&self) -> bool {
        let options = self.options();
        let is_chosen = options.public || options.is_encrypted();
        !is_chosen
            && !self.has_read_only_url()
            && parse(&self.url).is_ok_and(|parsed| parsed.config.exposure().is_some())
    }

    /// Returns whether a volume must neither write nor delete anything at this URL.
    #[doc(hidden)]
    pub fn is_read_only(&self) -> bool {
        self.has_read_only_url() || self.is_withheld()
    }

    /// Returns the backend's settings, with defaults applied.
    #[must_use]
    pub fn settings(&self) -> PlaceSettings {
        let explicit = match Url::parse(&self.url) {
            Ok(url) => PlaceSettings::from_url(&url),
            Err(_) => PlaceSettings::default(),
        };
        let mut settings = explicit.with_default_host(self.remote_host());
        if let Ok(parsed) = parse(&self.url)
            && parsed.config.delays_small_uploads()
        {
            settings.gather.get_or_insert(parsed.kind.gather);
        }

        if self.scrub_budget().is_some() {
            settings.scrub = Scrub::Audit;
        }
        settings
    }

    #[doc(hidden)]
    pub fn options(&self) -> UrlOptions {
        UrlOptions::of(&self.url)
    }

    /// Returns the limits of `bandwidth=`, which was validated when it was set.
    #[doc(hidden)]
    pub fn timetable(&self) -> Timetable {
        self.options().bandwidth.unwrap_or_default()
    }

    /// Returns whether the URL asks for every byte to be read back, whatever that costs.
    #[doc(hidden)]
    pub fn reads_everything_back(&self) -> bool {
        self.options().scrub_is_full == Some(true)
    }

    /// Returns the bytes that the scrub may download in a month. Hosted kinds have such a budget by
    /// default, `scrub=audit` gives one to any kind, and only `scrub=full` lifts it.
    #[doc(hidden)]
    pub fn scrub_budget(&self) -> Option<u64> {
        let options = self.options();
        let has_default = match options.scrub_is_full {
            Some(true) => return None,
            Some(false) => true,
            None => self.is_cloud(),
        };
        options.scrub_budget.map(u64::from).or(has_default.then_some(DEFAULT_SCRUB_BUDGET))
    }

    fn is_cloud(&self) -> bool {
        parse(&self.url).is_ok_and(|parsed| CLOUD_KINDS.contains(&parsed.kind.name))
    }

    /// Returns how long opening this backend may take, where most kinds get `usual`.
    #[doc(hidden)]
    pub fn open_deadline(&self, usual: Duration, create: bool) -> Duration {
        let minimum = if create { CREATE_DEADLINE.max(usual) } else { usual };
        let Ok(parsed) = parse(&self.url) else { return minimum };
        parsed.kind.open_deadline(create).max(minimum)
    }

    /// Returns `notices` without those that a setting in the URL has acknowledged, such as
    /// `versioned=1`.
    #[doc(hidden)]
    pub fn unaccepted(&self, mut notices: Vec<Notice>) -> Vec<Notice> {
        notices.retain(|notice| match notice.topic {
            Topic::Versioned => !self.options().versioned && !self.is_locked(),
            Topic::Unflushed => !self.options().durable,
            _ => true,
        });
        notices
    }

    /// Returns whether the URL has `lock=`.
    #[doc(hidden)]
    pub fn is_locked(&self) -> bool {
        self.options().has_lock
    }

    /// Describes the fees of this kind of backend, if it has its own.
    #[doc(hidden)]
    pub fn fees(&self) -> Option<String> {
        parse(&self.url).ok()?.kind.fees.map(str::to_owned)
    }

    /// Returns the host name, or `None` if the backend is on this machine.
    fn remote_host(&self) -> Option<String> {
        parse(&self.url).ok()?.config.remote_host()
    }

    /// Returns the path if the backend is a local directory.
    #[must_use]
    pub fn path(&self) -> Option<PathBuf> {
        parse(&self.url).ok()?.config.local_path().map(Path::to_path_buf)
    }

    /// Returns a path on the filesystem of this machine that holds the backend's data: its
    /// directory, or the repository of a Kubo node that this process has opened.
    #[doc(hidden)]
    pub fn data_path(&self) -> Option<PathBuf> {
        let config = parse(&self.url).ok()?.config;
        match config.downcast_ref::<KuboConfig>() {
            Some(kubo) => repository::known(&kubo.address).map(|repository| repository.path),
            None => self.path(),
        }
    }

    /// Like [`Self::data_path`], but asks a Kubo node that need not be open. Blocks.
    #[doc(hidden)]
    pub fn find_data_path(&self) -> Result<Option<PathBuf>, BackendError> {
        let config = parse(&self.url).map_err(BackendError::invalid)?.config;
        if let Some(KuboConfig { address }) = config.downcast_ref()
            && address.is_loopback()
        {
            repository::find(address, &Rpc::new(address)?)?;
        }
        Ok(self.data_path())
    }

    /// Returns whether both specs address the same storage, ignoring settings. Depending on the
    /// kind, this compares the path and any `disk=`; the host, bucket and prefix; or the host, port
    /// and folder.
    #[must_use]
    pub fn is_same_location(&self, other: &Self) -> bool {
        let Ok(ours) = parse(&self.url) else { return false };
        let Ok(theirs) = parse(&other.url) else { return false };
        let disks = pinned_disk(&self.url).zip(pinned_disk(&other.url));
        let may_be_same_disk = disks.is_none_or(|(our_disk, their_disk)| our_disk == their_disk);
        ours.config.is_same_storage(theirs.config.as_ref()) && may_be_same_disk
    }

    /// Whether both URLs name one backend. `as_is=1` makes a separate backend of a location.
    #[doc(hidden)]
    pub fn is_same_backend(&self, other: &Self) -> bool {
        self.is_same_location(other) && self.options().as_is == other.options().as_is
    }

    /// Returns a copy without credential settings. Those found in a manifest are untrusted:
    /// following them could send local credentials to the manifest's author.
    #[must_use]
    pub fn without_auth(&self) -> Self {
        // Loading `cairn.toml` corrects the spelling of a URL, which could reveal such a setting.
        let url = Self::configured_url(&self.url).unwrap_or_else(|_| self.url.clone());
        let spec = Self { id: self.id.clone(), url };
        spec.with_filtered_query(|key| spec.role_of(key) != SettingRole::Credential, &[])
    }

    /// Returns each setting that names a command, a program's options or a secret of this machine,
    /// as `KEY=VALUE`.
    #[doc(hidden)]
    pub fn local_sources(&self) -> Vec<String> {
        let sources = self.settings_where(|key| self.role_of(key) == SettingRole::Credential);
        sources.into_iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    /// Returns whether both would send their credentials to the same servers.
    #[doc(hidden)]
    pub fn has_servers_of(&self, other: &Self) -> bool {
        let Some(own) = self.servers() else { return false };
        other.servers() == Some(own)
    }

    fn servers(&self) -> Option<Servers> {
        let url = Url::parse(&self.url).ok()?;
        let kind = kind_for_scheme(url.scheme())?;
        Some(Servers {
            scheme: url.scheme().to_owned(),
            authority: kind.has_host.then(|| url.authority().to_owned()),
            settings: self.settings_where(|key| self.names_server(key)),
        })
    }

    /// Returns the URL parameters whose key `is_wanted` accepts.
    fn settings_where(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<String, String> {
        let Ok(url) = Url::parse(&self.url) else { return BTreeMap::new() };
        parameters(&url).filter(|(key, _)| is_wanted(key)).collect()
    }

    /// Returns the kind's description of the setting `key`, in any spelling.
    fn setting_named(&self, key: &str) -> Option<&'static Setting> {
        kind_for_scheme(Url::parse(&self.url).ok()?.scheme())?.setting(&keyword(key))
    }

    /// Returns the role that this backend's kind gives to the setting `key`.
    fn role_of(&self, key: &str) -> SettingRole {
        if CREDENTIAL_KEYS.contains(&keyword(key).as_str()) {
            return SettingRole::Credential;
        }
        self.setting_named(key).map_or(SettingRole::Ordinary, |setting| setting.role)
    }

    fn names_server(&self, key: &str) -> bool {
        self.setting_named(key).is_some_and(|setting| setting.names_server)
    }

    /// Returns whether the setting `key` controls connection or authentication.
    fn is_access_setting(&self, key: &str) -> bool {
        self.role_of(key) != SettingRole::Ordinary
    }

    /// Returns a copy with the connection and authentication settings of `other`, the spec
    /// configured on this machine.
    #[must_use]
    pub fn with_auth_of(&self, other: &Self) -> Self {
        let Ok(other_url) = Url::parse(&other.url) else { return self.clone() };

        // This URL may come from a backend, and must not choose who receives the credentials. So a
        // setting that names a server is copied too, if the two URLs disagree on it.
        let names_other_server = |key: &str| {
            other.names_server(key)
                && self.settings_where(|name| name == key)
                    != other.settings_where(|name| name == key)
        };
        let is_copied = |key: &str| other.is_access_setting(key) || names_other_server(key);
        let copied: Vec<_> = parameters(&other_url).filter(|(key, _)| is_copied(key)).collect();
        self.with_filtered_query(|key| !self.is_access_setting(key) && !is_copied(key), &copied)
    }

    /// Returns this backend with the address and settings of `other`. Settings that `other` omits,
    /// such as tier, prices and limits, keep their current values.
    #[must_use]
    pub fn moved_to(&self, other: &Self) -> Self {
        let with_url = |url: String| Self { id: self.id.clone(), url };
        let Ok(old_url) = Url::parse(&self.url) else { return with_url(other.url.clone()) };
        let Ok(new_url) = Url::parse(&other.url) else { return with_url(other.url.clone()) };

        let is_same_kind = kind_of(&self.url) == kind_of(&other.url);
        // `endpoint` and the access settings belong to the old address. The others describe the
        // backend's role in the volume.
        let is_carried_over = |key: &str, value: &str| {
            matches!(key, "domain" | "capacity" | "read_only" | "as_is" | "complete" | SCRUB_BUDGET)
                || matches!(key, "encrypt" | "compress")
                || PlaceSettings::default().set(key, value).is_some()
                || is_same_kind && key != "endpoint" && !self.is_access_setting(key)
        };

        let is_given = |key: &str| new_url.query_pairs().any(|(given, _)| given == key);
        let inherited: Vec<_> = parameters(&old_url)
            .filter(|(key, value)| is_carried_over(key, value) && !is_given(key))
            .collect();
        let merged = other.with_filtered_query(|_| true, &inherited).url;

        // The inherited settings are dropped if the new URL is not valid with them.
        if parse(&merged).is_ok() { with_url(merged) } else { with_url(other.url.clone()) }
    }

    /// Returns a copy with `settings` applied. An empty value removes a setting.
    ///
    /// # Errors
    /// [`InvalidBackendUrl`] for an unknown setting, an invalid value, or a change that would
    /// address different storage.
    pub fn with(&self, settings: &BTreeMap<String, String>) -> Result<Self, InvalidBackendUrl> {
        let error = match self.with_exactly(settings) {
            Ok(changed) => return Ok(changed),
            Err(error) => error,
        };

        // The user may have spelled a key or a value differently, so retry with the stored forms.
        let normalised: BTreeMap<String, String> =
            settings.iter().map(|(key, value)| url_input::normalise_setting(key, value)).collect();
        // Two spellings of one key must not hide each other.
        if normalised.len() == settings.len() { self.with_exactly(&normalised) } else { Err(error) }
    }

    /// Like [`Self::with`], but does not normalise the spelling of keys and values.
    fn with_exactly(&self, settings: &BTreeMap<String, String>) -> Result<Self, InvalidBackendUrl> {
        let invalid = |reason: String| InvalidBackendUrl::new(&self.url, reason);
        if settings.contains_key("id") {
            return Err(invalid(
                "a backend's id cannot be changed: add another backend, or replace this one".into(),
            ));
        }
        if settings.contains_key("as_is") {
            let reason = "as_is cannot be changed on an existing backend: add a separate backend \
                          with as_is=1";
            return Err(invalid(reason.into()));
        }

        let new_values: Vec<_> = settings
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        let changed = self.with_filtered_query(|key| !settings.contains_key(key), &new_values);
        let kind = parse(&changed.url)?.kind;
        if self.is_encrypted() && !changed.is_encrypted() {
            let reason = "a backend cannot be decrypted in place: use `cairn backend replace` \
                          with a new location and encrypt=0";
            return Err(invalid(reason.into()));
        }

        let is_known = |key: &str| {
            key == Setting::ENCRYPT.key
                || Setting::common(key).or_else(|| kind.setting(key)).is_some()
        };
        if let Some(unknown) = settings.keys().find(|key| !is_known(key)) {
            return Err(invalid(kind.unknown_setting_error(unknown)));
        }
        if !changed.is_same_location(self) {
            let reason = "that is a different location: use `cairn backend replace` to move the \
                          copies there";
            return Err(invalid(reason.into()));
        }
        Ok(changed)
    }

    /// Returns a copy with only the parameters that `keep` accepts, followed by `added`.
    fn with_filtered_query(&self, keep: impl Fn(&str) -> bool, added: &[(String, String)]) -> Self {
        let Ok(mut url) = Url::parse(&self.url) else { return self.clone() };
        let mut query: Vec<_> = parameters(&url).filter(|(key, _)| keep(key)).collect();
        query.extend_from_slice(added);

        url.set_query(None);
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        Self { id: self.id.clone(), url: url.into() }
    }
}

/// Returns the decoded key and value of each query parameter, in order.
fn parameters(url: &Url) -> impl Iterator<Item = (String, String)> {
    url.query_pairs().into_owned()
}
