//! The pages that test and add a backend, with one form per backend kind.
//!
//! A backend is configured by a URL, which is hard to write by hand. Each form is generated from a
//! registered [`BackendKind`], with a field for the address and one for each setting. On submission
//! the fields are assembled into the URL, and a parse error is traced back to its field.

use std::os::unix::ffi::OsStrExt;

use axum::extract::Query;
use axum::response::IntoResponse;
use cairnfs_backends::{BackendKind, BackendSpec, Setting, all_kinds};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::path::parse_path;
use cairnfs_base::types::path_in_url;
use cairnfs_volume::protocol::operations::backend::membership::{AddBackend, TestBackend};
use maud::{Markup, html};
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use crate::api::auth::Role;
use crate::api::dashboard::components::{button, primary_button};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::outcome;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::jobs::JobState;

/// The keys of the settings common to all kinds that the form offers.
const COMMON_KEYS: [&str; 6] = ["id", "domain", "tier", "capacity", "bandwidth", "price_gb_month"];
/// The name of the form field that holds the backend's address.
const ADDRESS_FIELD: &str = "place";
/// The form's own field names, which a registered kind's settings must not shadow.
const RESERVED_FIELDS: [&str; 4] = ["kind", "scheme", ADDRESS_FIELD, "do"];

/// The form for one backend kind, or for several kinds with the same title.
struct KindForm {
    /// The kind that supplies the texts and the settings.
    kind: &'static BackendKind,
    /// Pairs of a URL scheme and its label. A selector is shown only if there are several.
    schemes: Vec<(&'static str, &'static str)>,
}

impl KindForm {
    /// Returns one form for each title among the registered backend kinds.
    fn all() -> Vec<Self> {
        let mut forms: Vec<Self> = Vec::new();
        for kind in all_kinds() {
            match forms.iter_mut().find(|form| form.kind.title == kind.title) {
                Some(form) => form.schemes.extend(kind.schemes),
                None => forms.push(Self { kind, schemes: kind.schemes.to_vec() }),
            }
        }
        forms
    }

    /// Returns the value of the `kind` parameter that selects this form.
    fn name(&self) -> &'static str {
        self.kind.default_scheme()
    }

    fn find(name: &str) -> Result<Self, Problem> {
        // An unescaped `+` in a query, as in `kind=cairn+https`, is decoded as a space.
        let scheme = name.replace(' ', "+");
        Self::all().into_iter().find(|form| form.name() == scheme).ok_or_else(|| {
            let text = format!("`{}` is not a kind of backend", name.escape_debug());
            Problem::new(ProblemCode::NotFound, text).hint("/add-backend lists the kinds")
        })
    }

    /// Returns the settings of the kind that are always visible in the form.
    fn basic_settings(&self) -> impl Iterator<Item = &'static Setting> {
        let can_encrypt = self.kind.setting(Setting::ENCRYPT.key).is_some();
        let plaintext = (!can_encrypt).then_some(&Setting::PLAINTEXT);
        self.settings().filter(|setting| !setting.is_expert).chain(plaintext)
    }

    /// Returns all settings of the kind that can have a field.
    fn settings(&self) -> impl Iterator<Item = &'static Setting> {
        self.kind.settings.iter().filter(|setting| !RESERVED_FIELDS.contains(&setting.key))
    }

    /// Returns the settings in the collapsed "Advanced settings" section.
    fn advanced_settings(&self) -> impl Iterator<Item = &'static Setting> {
        common_settings().chain(self.settings().filter(|setting| setting.is_expert))
    }

    /// Builds the backend URL from the form. If the URL is invalid, this marks the field at fault
    /// and returns `None`.
    fn url(&self, fields: &mut Fields) -> Option<String> {
        let address = match self.address(fields) {
            Ok(address) => address,
            Err(error) => {
                fields.reject(ADDRESS_FIELD, error);
                return None;
            }
        };

        let url = self.with_settings(&address, fields, None);
        let Err(error) = BackendSpec::parse(&url, &[]) else { return Some(url) };
        let field = self.invalid_setting(&address, fields, &error.reason).unwrap_or(ADDRESS_FIELD);
        fields.reject(field, error.to_string());
        None
    }

    /// Returns the key of the setting that makes the URL fail to parse with `reason`.
    ///
    /// The parser does not name it, so each setting is toggled in turn (see
    /// [`Self::with_settings`]). One that removes the error is preferred to one that only changes
    /// it.
    fn invalid_setting(
        &self,
        address: &str,
        fields: &Fields,
        reason: &str,
    ) -> Option<&'static str> {
        let reason_if_toggled = |key: &str| {
            let url = self.with_settings(address, fields, Some(key));
            BackendSpec::parse(&url, &[]).err().map(|error| error.reason)
        };

        // Submitted settings are tried first.
        let mut keys: Vec<_> = self
            .basic_settings()
            .chain(self.advanced_settings())
            .map(|setting| setting.key)
            .collect();
        keys.sort_by_key(|key| fields.non_empty(key).is_none());
        if let Some(key) = keys.iter().find(|key| reason_if_toggled(key).is_none()) {
            return Some(key);
        }

        keys.into_iter().find(|key| {
            let is_candidate = fields.non_empty(key).is_some()
                || self.basic_settings().any(|setting| setting.key == *key);
            is_candidate && reason_if_toggled(key).as_deref() != Some(reason)
        })
    }

    /// Converts the address field to a URL. It may hold a whole URL, and settings after a `?`.
    fn address(&self, fields: &Fields) -> Result<String> {
        let typed = fields.value(ADDRESS_FIELD);
        let find_scheme = |text: &str| {
            let mut schemes = self.schemes.iter().map(|(scheme, _)| *scheme);
            schemes.find(|scheme| scheme.eq_ignore_ascii_case(text))
        };
        let scheme = find_scheme(fields.value("scheme")).unwrap_or(self.name());
        if typed.starts_with(['/', '~']) {
            // A `?` starts the settings only if an `=` follows. Otherwise it is part of the path.
            let settings_start = typed.find('?').filter(|start| typed[*start..].contains('='));
            let (path, settings) = typed.split_at(settings_start.unwrap_or(typed.len()));
            let path = path_in_url(parse_path(path)?.as_os_str().as_bytes());
            return Ok(format!("{scheme}://{path}{settings}"));
        }

        // A `://` after a `/` or `?` belongs to a path or a setting, and does not end a scheme.
        match typed.split_once("://").filter(|(start, _)| !start.contains(['/', '?'])) {
            None if self.kind.address_example.starts_with('/') => {
                Err(usage(format!("enter an absolute path, like `{}`", self.kind.address_example)))
            }
            None => Ok(format!("{scheme}://{typed}")),
            Some((typed_scheme, _)) if find_scheme(typed_scheme).is_some() => Ok(typed.to_owned()),
            Some((typed_scheme, _)) => Err(usage(format!(
                "enter the address without `{typed_scheme}://`, like `{}`",
                self.kind.address_example
            ))),
        }
    }

    /// Appends the submitted settings to `address`. The setting `toggled` is left out if it was
    /// submitted, and gets its example value if not.
    fn with_settings(&self, address: &str, fields: &Fields, toggled: Option<&str>) -> String {
        let mut query = Serializer::new(String::new());
        for setting in self.basic_settings().chain(self.advanced_settings()) {
            let is_toggled = toggled == Some(setting.key);
            let value = match fields.non_empty(setting.key) {
                Some(submitted) if !is_toggled => submitted,
                None if is_toggled => setting.example.to_owned(),
                _ => continue,
            };
            query.append_pair(setting.key, &value);
        }

        let query = query.finish();
        if query.is_empty() {
            return address.to_owned();
        }
        let separator = if address.contains('?') { '&' } else { '?' };
        format!("{address}{separator}{query}")
    }
}

fn common_settings() -> impl Iterator<Item = &'static Setting> {
    COMMON_KEYS.into_iter().filter_map(Setting::common)
}

/// Query parameter that selects the backend kind.
#[derive(Deserialize)]
pub(crate) struct KindParams {
    kind: Option<String>,
}

/// Serves `GET /add-backend[?kind=]`: the list of kinds, or the form for one.
pub(crate) async fn choose(view: View, Query(params): Query<KindParams>) -> Page {
    view.caller.need(Role::Admin)?;
    if let Some(name) = params.kind {
        return Ok(page(&view, &KindForm::find(&name)?, &Fields::default(), &html! {}));
    }

    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { "Add a backend" }
        p { "Choose the kind of storage." }
        ul.kinds {
            @for form in KindForm::all() {
                li {
                    a href={ "/add-backend?kind=" (form.name()) } {
                        strong { (form.kind.title) }
                        span { (form.kind.summary) }
                    }
                }
            }
        }
    };
    Ok(view.page("Backends", &body))
}

/// Returns the help for a drop-down list, if the setting is documented as `1` or `0`.
fn flag_help(setting: &Setting) -> Option<String> {
    if let Some(effect) = setting.help.strip_prefix("Set to 1 ") {
        return Some(format!("Choose Yes {effect}"));
    }
    let effect = setting.help.strip_prefix("Set to 0 ")?;
    Some(format!("Choose No {effect}"))
}

/// Renders the control for one setting: a drop-down list for a flag, and a text field otherwise.
fn setting_input(kind: &BackendKind, setting: &Setting, fields: &Fields) -> Markup {
    if let Some(help) = flag_help(setting) {
        let choices = [("", "Default"), ("1", "Yes"), ("0", "No")];
        return Input::of(setting).help(&help).select(fields, &choices);
    }
    if setting.key != Setting::AUTH.key {
        return Input::of(setting).text(fields);
    }

    let help = format!(
        "A file or variable on the volume's host, never the secret itself. It must hold {}. \
         Another backend must use it for this server, or access.http_sources must list it.",
        kind.auth_help
    );
    Input::of(setting).help(&help).text(fields)
}

/// Renders the form with the submitted values and the result of the last action.
fn page(view: &View, form: &KindForm, fields: &Fields, outcome: &Markup) -> Markup {
    let kind = form.kind;
    let address =
        Input::new(ADDRESS_FIELD, kind.address_label, "Where this backend stores the copies.");
    let scheme = Input::new("scheme", "Type", "The protocol or storage layout.");
    let shows_advanced = form.advanced_settings().any(|setting| {
        fields.non_empty(setting.key).is_some() || fields.error(setting.key).is_some()
    });

    let body = html! {
        nav.way aria-label="Backends" {
            a href="/backends" { "All backends" } " / " a href="/add-backend" { "Add" }
        }
        h1 { (kind.title) }
        p { (kind.summary) }
        (outcome)
        form.stack method="post" action="/add-backend" {
            input type="hidden" name="kind" value=(form.name());
            @if form.schemes.len() > 1 {
                (scheme.select(fields, &form.schemes))
            }
            (address.example(kind.address_example).required().text(fields))
            @for setting in form.basic_settings() { (setting_input(kind, setting, fields)) }
            details open[shows_advanced] {
                summary { "Advanced settings" }
                @for setting in form.advanced_settings() { (setting_input(kind, setting, fields)) }
            }
            p.actions { (button("test", "Test")) (primary_button("add", "Add backend")) }
            p.quiet { "The test writes 1 MiB, reads it back, and leaves nothing behind." }
        }
    };
    view.page("Backends", &body)
}

/// Handles `POST /add-backend`: tests or adds the backend.
pub(crate) async fn add(view: View, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let form = KindForm::find(fields.value("kind"))?;
    let Some(url) = form.url(&mut fields) else {
        return Ok(rejected(page(&view, &form, &fields, &html! {})));
    };
    let job = match fields.value("do") {
        "test" => view.run(TestBackend { url, make: true }).await?,
        "add" => view.run(AddBackend { url }).await?,
        _ => return Err(fields.unknown()),
    };
    // A job that is still waiting for the server may yet fail, so the form stays.
    if job.state == JobState::Done && fields.value("do") == "add" {
        return Ok(View::redirect("/backends", &[job]));
    }

    // A failure that names the directory is shown at the address field. A job keeps only the text
    // of its error, so the text is searched for the address.
    let address = fields.value(ADDRESS_FIELD);
    if let Some(problem) = &job.problem
        && address.starts_with('/')
        && problem.contains(address)
    {
        fields.reject(ADDRESS_FIELD, problem.as_str());
        return Ok(rejected(page(&view, &form, &fields, &html! {})));
    }

    let page = page(&view, &form, &fields, &outcome::notice(&job));
    Ok(if job.problem.is_some() { rejected(page) } else { page.into_response() })
}

#[cfg(test)]
mod tests {
    use cairnfs_backends::BackendSpec;

    use super::*;

    #[test]
    fn form_examples_are_valid_backends() {
        for form in KindForm::all() {
            let mut fields = vec![(ADDRESS_FIELD, form.kind.address_example.to_owned())];
            // The `ca` setting is valid only with TLS.
            let tls_scheme = form.schemes.iter().find(|(scheme, _)| scheme.ends_with("https"));
            fields.extend(tls_scheme.map(|(scheme, _)| ("scheme", (*scheme).to_owned())));
            for setting in form.basic_settings().chain(common_settings()) {
                let example = setting.example.split(" or ").next().unwrap();
                fields.push((setting.key, example.to_owned()));
            }

            let mut fields = Fields::of(fields);
            let url = form.url(&mut fields);
            let url =
                url.unwrap_or_else(|| panic!("{}: {:?}", form.name(), fields.first_invalid()));
            BackendSpec::parse(&url, &[]).unwrap_or_else(|error| panic!("{url}: {error}"));
        }
    }

    #[test]
    fn forms_keep_their_names_and_fields() {
        let names =
            "file s3 azblob gcs sftp webdavs cairn+https ipfs ipfs-cluster pinning+https pinata";
        for name in names.split(' ') {
            assert_eq!(KindForm::find(name).unwrap().name(), name);
        }
        assert_eq!(KindForm::find("cairn https").unwrap().name(), "cairn+https");
        assert_eq!(common_settings().count(), COMMON_KEYS.len());

        let fields = [(ADDRESS_FIELD, "/x".into()), ("scheme", "car".into())];
        assert_eq!(
            KindForm::find("file").unwrap().url(&mut Fields::of(fields)).unwrap(),
            "car:///x"
        );
    }

    #[test]
    fn directory_path_is_percent_encoded() {
        let mut fields = Fields::of([(ADDRESS_FIELD, "/mnt/My Disk?#1".into())]);
        let url = KindForm::find("file").unwrap().url(&mut fields).unwrap();
        assert_eq!(url, "file:///mnt/My%20Disk%3F%231");
    }
}
