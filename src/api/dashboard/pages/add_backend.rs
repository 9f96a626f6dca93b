//! The pages that test and add a backend, with one form per backend kind.

use axum::extract::Query;
use axum::response::IntoResponse;
use maud::{Markup, html};
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use crate::api::auth::Role;
use crate::api::dashboard::components::button;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::outcome;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::jobs::JobState;
use crate::backends::{BackendKind, Setting, all_kinds};
use crate::protocol::operations::backend::membership::{AddBackend, TestBackend};
use crate::protocol::request::IntoMessage;
use crate::types::path_in_url;

/// The keys of the settings common to all kinds that the form offers.
const COMMON_KEYS: [&str; 6] = ["id", "domain", "tier", "capacity", "bandwidth", "price_gb_month"];
/// The form's own field names, which a registered kind's settings must not shadow.
const RESERVED_FIELDS: [&str; 4] = ["kind", "scheme", "place", "do"];

/// The form for one backend kind, or for several kinds with the same title.
struct KindForm {
    /// The kind that supplies the texts and the settings.
    kind: &'static BackendKind,
    /// URL schemes and their labels. A selector is shown only if there are several.
    schemes: Vec<(&'static str, &'static str)>,
}

impl KindForm {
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
            Problem::new(ProblemCode::NotFound, text).hint("/backends/add lists the kinds")
        })
    }

    /// Returns the kind's expert settings, or else its basic ones.
    fn settings(&self, expert: bool) -> impl Iterator<Item = &'static Setting> {
        self.kind.settings.iter().filter(move |setting| {
            setting.is_expert == expert && !RESERVED_FIELDS.contains(&setting.key)
        })
    }

    /// Builds the backend URL from the submitted fields.
    fn url(&self, fields: &Fields) -> String {
        let chosen = fields.one("scheme");
        let scheme = self.schemes.iter().find(|(scheme, _)| *scheme == chosen);
        let scheme = scheme.map_or(self.name(), |(scheme, _)| scheme);
        let place = fields.one("place");
        let place =
            if place.starts_with('/') { path_in_url(place.as_bytes()) } else { place.into() };
        let mut query = Serializer::new(String::new());
        for setting in self.settings(false).chain(common_settings()).chain(self.settings(true)) {
            if let Some(value) = fields.some(setting.key) {
                query.append_pair(setting.key, &value);
            }
        }
        let query = query.finish();
        let and = if query.is_empty() { "" } else { "?" };
        format!("{scheme}://{place}{and}{query}")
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

/// Serves `GET /backends/add[?kind=]`: the list of kinds, or the form for one.
pub(crate) async fn choose(view: View, Query(params): Query<KindParams>) -> Page {
    view.caller.need(Role::Admin)?;
    if let Some(name) = params.kind {
        return Ok(page(&view, &KindForm::find(&name)?, &Fields::empty(), &html! {}));
    }
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { "Add a backend" }
        p { "Choose the kind of storage." }
        ul.kinds {
            @for form in KindForm::all() {
                li { a href={ "/backends/add?kind=" (form.name()) } { strong { (form.kind.title) } span { (form.kind.summary) } } }
            }
        }
    };
    Ok(view.page("Backends", &body))
}

fn input(setting: &Setting, fields: &Fields, required: bool) -> Markup {
    let Setting { key, label, example, help, .. } = *setting;
    html! {
        label for=(key) {
            (label)
            @if !help.is_empty() { br; span.quiet { (help) } }
        }
        input id=(key) name=(key) value=(fields.one(key)) placeholder=(example) required[required] autocomplete="off";
    }
}

/// Renders the form with the submitted values and the result of the last action.
fn page(view: &View, form: &KindForm, fields: &Fields, outcome: &Markup) -> Markup {
    let kind = form.kind;
    let address = Setting::new("place", kind.address_label, kind.address_example);
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } " / " a href="/backends/add" { "Add" } }
        h1 { (kind.title) }
        p { (kind.summary) }
        (outcome)
        form.stack method="post" action="/backends/add" {
            input type="hidden" name="kind" value=(form.name());
            @if form.schemes.len() > 1 {
                label for="scheme" { "Type" }
                select #scheme name="scheme" {
                    @for (scheme, label) in &form.schemes {
                        option value=(scheme) selected[fields.one("scheme") == *scheme] { (label) }
                    }
                }
            }
            (input(&address, fields, true))
            @for setting in form.settings(false) { (input(setting, fields, false)) }
            details {
                summary { "More settings" }
                @for setting in common_settings().chain(form.settings(true)) { (input(setting, fields, false)) }
            }
            p.actions { (button("test", "Test")) (button("add", "Add")) }
            p.quiet { "The test writes 1 MiB, reads it back and deletes it. A missing directory is created." }
        }
    };
    view.page("Backends", &body)
}

/// Handles `POST /backends/add`: tests or adds the backend.
pub(crate) async fn add(view: View, fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let form = KindForm::find(fields.one("kind"))?;
    let url = form.url(&fields);
    let what = match fields.one("do") {
        "test" => ("test", TestBackend { url, make: true }.into_message()?),
        "add" => ("add a backend", AddBackend { url }.into_message()?),
        _ => return Err(fields.unknown()),
    };
    let is_added = what.0 != "test";
    let job = view.provider.run_job(&view.caller, what).await?;
    if is_added && job.state != JobState::Failed {
        return Ok(View::to("/backends", &job));
    }
    // Show the form again with the submitted values.
    Ok(page(&view, &form, &fields, &outcome::notice(&job)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::BackendSpec;

    #[test]
    fn form_examples_are_valid_backends() {
        for form in KindForm::all() {
            let mut fields = vec![("place".to_owned(), form.kind.address_example.to_owned())];
            // The `ca` setting is valid only with TLS.
            let by_tls = form.schemes.iter().find(|(scheme, _)| scheme.ends_with("https"));
            fields.extend(by_tls.map(|(scheme, _)| ("scheme".to_owned(), (*scheme).to_owned())));
            for setting in form.settings(false).chain(common_settings()) {
                let example = setting.example.split(" or ").next().unwrap();
                fields.push((setting.key.to_owned(), example.to_owned()));
            }
            let url = form.url(&Fields::of(fields));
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
        let fields = vec![("place".into(), "/x".into()), ("scheme".into(), "car".into())];
        assert_eq!(KindForm::find("file").unwrap().url(&Fields::of(fields)), "car:///x");
    }

    #[test]
    fn directory_path_is_percent_encoded() {
        let fields = Fields::of(vec![("place".into(), "/mnt/My Disk?#1".into())]);
        let url = KindForm::find("file").unwrap().url(&fields);
        assert_eq!(url, "file:///mnt/My%20Disk%3F%231");
    }
}
