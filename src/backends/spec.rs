//! How a volume names a backend: its URL, and what is changed about it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use url::Url;

use super::open::{InvalidBackendUrl, Parsed, kind_of, parse};
use super::settings::PlaceSettings;
use crate::types::BackendId;

/// Settings that say how a place is reached and with whose rights, not what it is.
const ACCESS: [&str; 14] = [
    "anonymous",
    "auth",
    "profile",
    "region",
    "style",
    "ca",
    "conditional",
    "kubo",
    "kubo_auth",
    "gateway",
    "gateway_auth",
    "identity",
    "config",
    "known_hosts",
];
/// Those of them that say whose keys are used, or name what is run.
const KEYS: [&str; 7] =
    ["auth", "profile", "kubo_auth", "gateway_auth", "identity", "config", "known_hosts"];
/// `gather=` of a place where small blocks share objects, or what keeps them.
const GATHER: Duration = Duration::from_secs(1);

/// Whether a URL, which was validated when it was added, turns on the setting `key`.
pub(crate) fn has_flag(url: &str, key: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        url.query_pairs().any(|(name, value)| name == key && matches!(&*value, "1" | "true" | ""))
    })
}

/// A backend as the configuration names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendSpec {
    /// Its id in the volume.
    pub id: BackendId,
    /// `file:///path`, `car:///path`, `parquet:///path`, `s3://bucket/prefix`,
    /// `azblob://container/prefix`, `gcs://bucket/prefix`,
    /// `ipfs://host:5001/folder`, `ipfs-cluster://host:9094/folder`,
    /// `pinning+https://host/root`, `pinata://folder`, `sftp://user@host/folder` or
    /// `webdavs://host/folder`.
    /// Query parameters are settings: `domain=`, `capacity=`, `read_only=1`, those of
    /// [`PlaceSettings`], and of its kind.
    pub url: String,
}

impl BackendSpec {
    /// Reads what a user typed; derives an id from the URL unless `id=` names
    /// one; `taken` ids are avoided by a number at the end. Relative paths are
    /// made absolute.
    ///
    /// # Errors
    /// [`InvalidBackendUrl`] for an unknown scheme, a bad parameter or id.
    pub fn parse(text: &str, taken: &[BackendId]) -> Result<Self, InvalidBackendUrl> {
        let invalid = |reason: String| InvalidBackendUrl::new(text, reason);
        if text.is_empty() {
            return Err(invalid("it is empty: write /path or file:///path".into()));
        }
        let is_relative_path =
            !text.starts_with('/') && (text.starts_with('.') || !text.contains(':'));
        let absolute: Cow<'_, str> = if is_relative_path {
            let path = std::path::absolute(text).map_err(|error| invalid(error.to_string()))?;
            let path = path.into_os_string().into_string();
            path.map_err(|_| invalid("a path that is not UTF-8 is written as file:// URL".into()))?
                .into()
        } else {
            text.into()
        };
        let Parsed { mut url, kind, id, .. } = parse(&absolute)?;
        let base = id.as_ref().map_or_else(|| kind.slug(), |id| id.as_str().to_owned());
        let is_taken = |text: &str| text == "local" || taken.iter().any(|id| id.as_str() == text);
        if id.is_some() && is_taken(&base) {
            let why = if base == "local" { "means the volume's own store" } else { "is taken" };
            return Err(invalid(format!("the id `{base}` {why}: choose another one with id=")));
        }
        let mut name = base.clone();
        let mut number = 2;
        while is_taken(&name) {
            name = format!("{base}-{number}");
            number += 1;
        }
        let kept: Vec<(String, String)> = url
            .query_pairs()
            .filter(|(key, _)| key != "id")
            .map(|(key, value)| (key.into_owned(), value.into_owned()))
            .collect();
        url.set_query(None);
        if !kept.is_empty() {
            url.query_pairs_mut().extend_pairs(kept);
        }
        let id = name.parse::<BackendId>().map_err(|error| invalid(error.to_string()))?;
        Ok(Self { id, url: url.into() })
    }

    /// The id that a user typed with a URL, if it has one.
    ///
    /// # Errors
    /// As [`BackendSpec::parse`].
    pub fn given_id(text: &str) -> Result<Option<BackendId>, InvalidBackendUrl> {
        Self::parse(text, &[])?;
        // What is no URL is a path, which has no parameters.
        Ok(parse(text).ok().and_then(|parsed| parsed.id))
    }

    /// The same place, opened so that nothing is written there.
    #[must_use]
    pub fn read_only(&self) -> Self {
        self.keeping(|key| key != "read_only", &[("read_only".into(), "1".into())])
    }

    /// Whether the URL itself forbids writes.
    pub(crate) fn is_read_only(&self) -> bool {
        has_flag(&self.url, "as_is") || has_flag(&self.url, "read_only")
    }

    /// What the volume knows of its place.
    #[must_use]
    pub fn settings(&self) -> PlaceSettings {
        let mut settings = Url::parse(&self.url)
            .map_or_else(|_| PlaceSettings::default(), |url| PlaceSettings::of(&url))
            .at(self.remote_host());
        if parse(&self.url).is_ok_and(|parsed| parsed.kind.gathers()) {
            settings.gather.get_or_insert(GATHER);
        }
        settings
    }

    /// The machine that has it, when it is not this one.
    fn remote_host(&self) -> Option<String> {
        parse(&self.url).ok()?.kind.remote_host()
    }

    /// The directory, when the backend is one on this machine.
    #[must_use]
    pub fn path(&self) -> Option<PathBuf> {
        parse(&self.url).ok()?.kind.path()
    }

    /// Whether both are one place, whatever their settings: a path; host, bucket and
    /// prefix; host, port and folder.
    #[must_use]
    pub fn is_same_place(&self, other: &Self) -> bool {
        let (Ok(one), Ok(two)) = (parse(&self.url), parse(&other.url)) else { return false };
        one.kind.is_same_place(&two.kind)
    }

    /// Whether both URLs name one backend. `as_is=1` makes a separate backend of a location.
    pub(crate) fn is_same_backend(&self, other: &Self) -> bool {
        self.is_same_place(other) && has_flag(&self.url, "as_is") == has_flag(&other.url, "as_is")
    }

    /// The same place, without a word of where its keys are: what a manifest says of that
    /// is not believed, as it would send them to whoever wrote it.
    #[must_use]
    pub fn without_auth(&self) -> Self {
        self.keeping(|key| !KEYS.contains(&key), &[])
    }

    /// The same place with the settings of `other` that say how it is reached, and with
    /// whose rights: those of this machine.
    #[must_use]
    pub fn with_auth_of(&self, other: &Self) -> Self {
        let Ok(from) = Url::parse(&other.url) else { return self.clone() };
        let taken: Vec<(String, String)> = from
            .query_pairs()
            .filter(|(key, _)| ACCESS.contains(&key.as_ref()))
            .map(|(key, value)| (key.into_owned(), value.into_owned()))
            .collect();
        self.keeping(|key| !ACCESS.contains(&key), &taken)
    }

    /// This backend at another address: that of `other` with all that its URL says. What
    /// that leaves open (its tier, prices, limits) stays as it was.
    #[must_use]
    pub fn moved_to(&self, other: &Self) -> Self {
        let (Ok(from), Ok(to)) = (Url::parse(&self.url), Url::parse(&other.url)) else {
            return Self { id: self.id.clone(), url: other.url.clone() };
        };
        let one_kind = kind_of(&self.url) == kind_of(&other.url);
        // `endpoint` is a part of the address; the rest says what the place is to the volume.
        let stays = |key: &str, value: &str| {
            matches!(key, "domain" | "capacity" | "read_only" | "as_is" | "complete")
                || PlaceSettings::default().set(key, value).is_some()
                || one_kind && key != "endpoint" && !ACCESS.contains(&key)
        };
        let said = |key: &str| to.query_pairs().any(|(given, _)| given == key);
        let kept: Vec<(String, String)> = from
            .query_pairs()
            .filter(|(key, value)| stays(key, value) && !said(key))
            .map(|(key, value)| (key.into_owned(), value.into_owned()))
            .collect();
        let url = other.keeping(|_| true, &kept).url;
        let url = if parse(&url).is_ok() { url } else { other.url.clone() };
        Self { id: self.id.clone(), url }
    }

    /// The same place with other settings; an empty value takes one away.
    ///
    /// # Errors
    /// [`InvalidBackendUrl`] for what is no setting or no value of one, and for one that
    /// names another place.
    pub fn with(&self, settings: &BTreeMap<String, String>) -> Result<Self, InvalidBackendUrl> {
        let invalid = |reason: String| InvalidBackendUrl::new(&self.url, reason);
        if settings.contains_key("id") {
            return Err(invalid("a backend keeps its id: add another one, or replace it".into()));
        }
        if settings.contains_key("as_is") {
            let reason = "what others put there is a backend of its own: add it with as_is=1";
            return Err(invalid(reason.into()));
        }
        let given = settings.iter().map(|(key, value)| (key.clone(), value.clone()));
        let given: Vec<(String, String)> = given.filter(|(_, value)| !value.is_empty()).collect();
        let changed = self.keeping(|key| !settings.contains_key(key), &given);
        let mut kind = parse(&changed.url)?.kind;
        if let Some(wrong) = settings.keys().find(|key| !kind.has_setting(key)) {
            return Err(invalid(kind.unknown(wrong)));
        }
        if !changed.is_same_place(self) {
            let reason = "that is another place: `cairn backend replace` moves its copies there";
            return Err(invalid(reason.into()));
        }
        Ok(changed)
    }

    /// With those of its parameters, and these.
    fn keeping(&self, keep: impl Fn(&str) -> bool, more: &[(String, String)]) -> Self {
        let Ok(mut url) = Url::parse(&self.url) else { return self.clone() };
        let mut kept: Vec<(String, String)> = url
            .query_pairs()
            .filter(|(key, _)| keep(key))
            .map(|(key, value)| (key.into_owned(), value.into_owned()))
            .collect();
        kept.extend_from_slice(more);
        url.set_query(None);
        if !kept.is_empty() {
            url.query_pairs_mut().extend_pairs(kept);
        }
        Self { id: self.id.clone(), url: url.into() }
    }
}
