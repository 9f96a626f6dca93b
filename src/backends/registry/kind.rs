//! [`BackendKind`]: the descriptor of one kind of backend.
//!
//! The rest of Cairn learns what it needs about a kind from its descriptor: which URL schemes
//! select it, which settings it accepts, and how the dashboard presents it. A descriptor is built
//! in a constant expression, so each kind can declare its own in a `static`.

use std::time::Duration;

use cairnfs_base::types::input::word::closest;
use cairnfs_base::types::printable;
use url::Url;

use super::config::BackendConfig;
use super::setting::{GENERAL, POLICY, Setting};

/// Parses the part of a URL before the query. The error says what to write instead.
pub type UrlParser = fn(&Url) -> Result<Box<dyn BackendConfig>, String>;

/// Describes a kind of backend: its URLs, its settings and how to open it.
///
/// Build one in a `static` and pass it to [`register`](crate::register).
#[derive(Debug)]
#[non_exhaustive]
pub struct BackendKind {
    // These fields are described at `new` and at the `with_*` methods that set them.
    #[doc(hidden)]
    pub name: &'static str,
    #[doc(hidden)]
    pub schemes: &'static [(&'static str, &'static str)],
    pub(crate) url_form: &'static str,
    #[doc(hidden)]
    pub parse: UrlParser,
    #[doc(hidden)]
    pub title: &'static str,
    #[doc(hidden)]
    pub summary: &'static str,
    #[doc(hidden)]
    pub address_label: &'static str,
    #[doc(hidden)]
    pub address_example: &'static str,
    #[doc(hidden)]
    pub settings: &'static [Setting],
    #[doc(hidden)]
    pub auth_help: &'static str,
    /// Whether the host of a URL is the server that receives the credentials, and not a bucket or
    /// a folder.
    pub(crate) has_host: bool,
    /// Whether a public IPFS gateway can serve the stored blocks.
    #[doc(hidden)]
    pub is_on_ipfs: bool,
    /// Whether the probe writes nothing and renews credentials, so that it also runs while the
    /// volume is idle.
    #[doc(hidden)]
    pub has_read_only_probe: bool,
    /// The default for `gather=`: how long small uploads wait so that they can share a request. It
    /// applies only if [`BackendConfig::delays_small_uploads`] is true.
    #[doc(hidden)]
    pub gather: Duration,
    /// The time that a write may wait for a confirmation, in addition to its transfer.
    #[doc(hidden)]
    pub confirmation_time: Duration,
    /// The notice about fees that `cairn backend add` shows.
    #[doc(hidden)]
    pub fees: Option<&'static str>,
    /// The time allowed for opening a backend. It applies only if it exceeds the usual one.
    open_deadline: Duration,
    /// Like `open_deadline`, for creating a backend.
    create_deadline: Duration,
}

impl BackendKind {
    /// Creates a descriptor without settings of its own.
    ///
    /// - `name` must equal [`Backend::kind`](crate::Backend::kind) of the opened backend.
    /// - `schemes` pairs each URL scheme, in lower case, with a label. If there are several, the
    ///   dashboard offers a choice between the labels and preselects the first.
    /// - `url_form` is shown in help and error messages, for example `s3://BUCKET/PREFIX`.
    #[must_use]
    pub const fn new(
        name: &'static str,
        schemes: &'static [(&'static str, &'static str)],
        url_form: &'static str,
        parse: UrlParser,
    ) -> Self {
        Self {
            name,
            schemes,
            url_form,
            parse,
            title: name,
            summary: url_form,
            address_label: "Address",
            address_example: "",
            settings: &[],
            auth_help: "the credentials",
            has_host: true,
            is_on_ipfs: false,
            has_read_only_probe: false,
            gather: Duration::from_secs(1),
            confirmation_time: Duration::ZERO,
            fees: None,
            open_deadline: Duration::ZERO,
            create_deadline: Duration::ZERO,
        }
    }

    /// Sets the title and the one-sentence summary of the dashboard's form. Kinds with the same
    /// title share one form, which has the settings of the first.
    #[must_use]
    pub const fn with_title(self, title: &'static str, summary: &'static str) -> Self {
        Self { title, summary, ..self }
    }

    /// Sets the label and an example for the part of the URL between `://` and the query.
    #[must_use]
    pub const fn with_address(self, label: &'static str, example: &'static str) -> Self {
        Self { address_label: label, address_example: example, ..self }
    }

    /// Declares the kind's query parameters, in addition to those common to all kinds. A URL with
    /// any other parameter is rejected.
    #[must_use]
    pub const fn with_settings(self, settings: &'static [Setting]) -> Self {
        Self { settings, ..self }
    }

    /// Describes what `auth=` must supply, for the error about a secret in a URL.
    #[must_use]
    pub const fn with_auth_help(self, auth_help: &'static str) -> Self {
        Self { auth_help, ..self }
    }

    pub(crate) const fn without_host(self) -> Self {
        Self { has_host: false, ..self }
    }

    pub(crate) const fn on_ipfs(self) -> Self {
        Self { is_on_ipfs: true, ..self }
    }

    pub(crate) const fn with_read_only_probe(self) -> Self {
        Self { has_read_only_probe: true, ..self }
    }

    pub(crate) const fn with_gather(self, gather: Duration) -> Self {
        Self { gather, ..self }
    }

    pub(crate) const fn with_confirmation_time(self, confirmation_time: Duration) -> Self {
        Self { confirmation_time, ..self }
    }

    pub(crate) const fn with_fees(self, fees: &'static str) -> Self {
        Self { fees: Some(fees), ..self }
    }

    pub(crate) const fn with_open_deadlines(self, open: Duration, create: Duration) -> Self {
        Self { open_deadline: open, create_deadline: create, ..self }
    }

    #[doc(hidden)]
    pub fn open_deadline(&self, create: bool) -> Duration {
        if create { self.create_deadline } else { self.open_deadline }
    }

    pub(crate) fn has_scheme(&self, scheme: &str) -> bool {
        self.schemes.iter().any(|(own, _)| *own == scheme)
    }

    /// Returns the scheme that forms and messages use by default.
    #[doc(hidden)]
    pub fn default_scheme(&self) -> &'static str {
        self.schemes.first().map_or("", |(scheme, _)| scheme)
    }

    /// Returns the kind-specific setting with this key.
    #[doc(hidden)]
    pub fn setting(&self, key: &str) -> Option<&'static Setting> {
        self.settings.iter().find(|setting| setting.key == key)
    }

    /// Returns the error message for an unknown setting, which lists the valid ones.
    pub(crate) fn unknown_setting_error(&self, key: &str) -> String {
        let keys = GENERAL.iter().chain(self.settings).chain(POLICY).map(|setting| setting.key);
        let suggestion = match closest(key, keys.clone()) {
            Some(similar_key) => format!(" (did you mean `{similar_key}`?)"),
            None => String::new(),
        };
        format!("`{}` is not a setting{suggestion}: use {}", printable(key), alternatives(keys))
    }
}

/// Joins items as `a, b or c`.
pub(super) fn alternatives<'a>(items: impl Iterator<Item = &'a str>) -> String {
    match items.collect::<Vec<_>>().as_slice() {
        [rest @ .., last] if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
        items => items.concat(),
    }
}
