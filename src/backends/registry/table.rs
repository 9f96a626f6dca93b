//! The process-wide table of backend kinds: registration and lookup.
//!
//! A *kind*, such as S3 or SFTP, is one implementation of a backend together with its URL schemes
//! and settings. The built-in kinds are fixed at compile time, and a program can [`register`] more.

use parking_lot::RwLock;

use super::kind::{BackendKind, alternatives};
use super::setting::Setting;
use crate::kinds::{BUILT_IN, FEATURES};

/// The kinds added with [`register`], in order of registration.
static REGISTERED: RwLock<Vec<&'static BackendKind>> = RwLock::new(Vec::new());

/// The reason why [`register`] rejected a kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegisterError {
    /// The scheme belongs to another kind, or to a built-in kind whose feature is disabled.
    #[error("the URL scheme `{0}` already belongs to a backend kind")]
    SchemeTaken(&'static str),
    /// Another kind has the same name.
    #[error("a backend kind named `{0}` already exists")]
    NameTaken(&'static str),
    /// The kind has no scheme.
    #[error("a backend kind needs at least one URL scheme")]
    NoScheme,
    /// No URL can have this scheme.
    #[error("`{0}` is not a URL scheme: start with a-z, and continue with a-z, 0-9, +, - or .")]
    InvalidScheme(&'static str),
    /// The kind declares a setting twice, or one that is common to all kinds.
    #[error("the setting `{0}` is declared twice or is common to all backend kinds")]
    SettingTaken(&'static str),
}

/// Adds a backend kind to this process.
///
/// Its URLs then work wherever a built-in URL does: in a volume's configuration, in
/// `cairn backend add`, in the dashboard and in recovery. Only the URL is stored, so every process
/// that opens such a volume must register the kind first. `examples/custom_backend.rs` is a
/// complete program.
///
/// ```
/// # mod cairnfs { pub use cairnfs_backends as backends; }
/// use std::sync::Arc;
///
/// use cairnfs::backends::{
///     self, Backend, BackendConfig, BackendError, BackendKind, DirBackend, OpenContext,
/// };
///
/// struct Scratch {
///     name: String,
/// }
///
/// impl BackendConfig for Scratch {
///     fn default_id(&self) -> String {
///         self.name.clone()
///     }
///     fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
///         other.downcast_ref::<Self>().is_some_and(|other| self.name == other.name)
///     }
///     fn remote_host(&self) -> Option<String> {
///         None
///     }
///     fn open(self: Box<Self>, cx: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
///         let folder = std::env::temp_dir().join(&self.name);
///         Ok(Arc::new(DirBackend::open(&folder, cx.options, cx.create)?))
///     }
/// }
///
/// static KIND: BackendKind =
///     BackendKind::new("scratch", &[("scratch", "Scratch")], "scratch://NAME", |url| {
///         let name = url.host_str().ok_or("write scratch://NAME")?.to_owned();
///         Ok(Box::new(Scratch { name }))
///     });
///
/// backends::register(&KIND).unwrap();
/// let spec = backends::BackendSpec::parse("scratch://demo?tier=fast", &[]).unwrap();
/// assert_eq!(spec.id.as_str(), "demo");
/// ```
///
/// # Errors
/// Fails if the descriptor is invalid, or if its name or one of its schemes is taken. Registering
/// the same kind twice is also an error.
pub fn register(kind: &'static BackendKind) -> Result<(), RegisterError> {
    validate(kind)?;
    let mut registered = REGISTERED.write();
    let known_kinds = || BUILT_IN.iter().chain(registered.iter());
    for (scheme, _) in kind.schemes {
        if feature_for_scheme(scheme).is_some()
            || known_kinds().any(|other| other.has_scheme(scheme))
        {
            return Err(RegisterError::SchemeTaken(scheme));
        }
    }

    if known_kinds().any(|other| other.name == kind.name) {
        return Err(RegisterError::NameTaken(kind.name));
    }
    registered.push(kind);
    Ok(())
}

/// Checks a descriptor on its own, without regard to the other kinds.
pub(super) fn validate(kind: &BackendKind) -> Result<(), RegisterError> {
    if kind.schemes.is_empty() {
        return Err(RegisterError::NoScheme);
    }

    // The URL parser converts schemes to lower case, so any other would never match.
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "+-.".contains(c);
    for (scheme, _) in kind.schemes {
        if !scheme.starts_with(|c: char| c.is_ascii_lowercase()) || !scheme.chars().all(is_allowed)
        {
            return Err(RegisterError::InvalidScheme(scheme));
        }
    }

    for (index, Setting { key, .. }) in kind.settings.iter().enumerate() {
        let is_repeated = kind.settings[..index].iter().any(|earlier| earlier.key == *key);
        if is_repeated || Setting::common(key).is_some() {
            return Err(RegisterError::SettingTaken(key));
        }
    }
    Ok(())
}

/// Returns the built-in kinds, followed by the registered ones.
pub fn all_kinds() -> Vec<&'static BackendKind> {
    [BUILT_IN, REGISTERED.read().as_slice()].concat()
}

fn find(matches: impl Fn(&BackendKind) -> bool) -> Option<&'static BackendKind> {
    let search = |kinds: &[&'static BackendKind]| kinds.iter().copied().find(|kind| matches(kind));
    search(BUILT_IN).or_else(|| search(&REGISTERED.read()))
}

pub(crate) fn kind_for_scheme(scheme: &str) -> Option<&'static BackendKind> {
    find(|kind| kind.has_scheme(scheme))
}

/// Returns the kind whose backends report `name` as their `Backend::kind`.
pub fn kind_named(name: &str) -> Option<&'static BackendKind> {
    find(|kind| kind.name == name)
}

/// Returns the cargo feature that enables `scheme`, whether or not this build has it.
pub(super) fn feature_for_scheme(scheme: &str) -> Option<&'static str> {
    FEATURES.iter().find(|(_, schemes)| schemes.contains(&scheme)).map(|(feature, _)| *feature)
}

/// Lists the URL form of every kind, for help and error messages.
pub fn url_forms() -> String {
    alternatives(all_kinds().iter().map(|kind| kind.url_form))
}

/// Lists the default schemes of the kinds that have the setting `key`, for error messages.
pub(crate) fn schemes_with_setting(key: &str) -> String {
    let kinds = all_kinds().into_iter().filter(|kind| kind.setting(key).is_some());
    let schemes: Vec<String> = kinds.map(|kind| format!("{}://", kind.default_scheme())).collect();
    alternatives(schemes.iter().map(String::as_str))
}

/// Returns the error message for a scheme that no kind in this process handles.
pub(crate) fn unknown_scheme_error(scheme: &str) -> String {
    if let Some(feature) = feature_for_scheme(scheme) {
        format!(
            "this build does not support `{scheme}://`: rebuild cairnfs with the cargo feature \
             `{feature}`"
        )
    } else if scheme == "storacha" {
        "Storacha stopped accepting uploads in May 2026, so it cannot be a backend: bring its \
         archives in with `cairn import`, and store on Filecoin with filecoin:// (the manual: \
         guide/filecoin)"
            .to_owned()
    } else if scheme == "lotus" {
        "Lotus makes no storage deals, so it cannot be a backend: use filecoin://, or prepare \
         offline deals with `cairn export --pieces` (the manual: guide/filecoin)"
            .to_owned()
    } else if scheme == "memory" {
        "`memory:` is for tests and does not persist data: write file:///path or a path".to_owned()
    } else {
        format!(
            "`{scheme}` is not a kind of backend: write a path (./ before a relative one with a \
             colon), {}",
            url_forms()
        )
    }
}
