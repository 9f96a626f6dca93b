//! The form that edits the settings in a backend's URL: tier, failure domain, limits and prices.

use std::collections::BTreeMap;

use cairnfs_backends::{BackendSpec, Setting};
use maud::{Markup, html};
use url::Url;

use super::components::primary_button;
use super::fields::Fields;
use super::input::Input;

/// The keys of the common settings that most users need.
const BASIC: [&str; 4] = ["domain", "capacity", "alarm", "bandwidth"];
/// The keys of the settings that are folded away under "Advanced settings".
const ADVANCED: [&str; 10] = [
    "tier",
    "host",
    "site",
    "provider",
    "priority",
    "stop",
    "requests",
    "price_gb_month",
    "price_gb_out",
    "price_request",
];

/// Returns the names of the form's fields.
fn field_names() -> impl Iterator<Item = &'static str> {
    BASIC.into_iter().chain(ADVANCED)
}

/// Returns the value of `key` in the query of a backend's URL, or an empty string if it is absent.
fn url_setting(url: &str, key: &str) -> String {
    let Ok(url) = Url::parse(url) else { return String::new() };
    match url.query_pairs().find(|(name, _)| name == key) {
        Some((_, value)) => value.into_owned(),
        None => String::new(),
    }
}

/// Returns the form's values for the settings in `url`.
pub(super) fn values(url: &str) -> Fields {
    Fields::of(field_names().map(|key| (key, url_setting(url, key))))
}

/// Renders the form for the backend `id`, with the values and errors in `fields`.
pub(super) fn form(id: &str, fields: &Fields) -> Markup {
    let controls = |keys: &[&str]| {
        html! {
            div.grid {
                @for setting in keys.iter().filter_map(|key| Setting::common(key)) {
                    (Input::of(setting).text(fields))
                }
            }
        }
    };
    html! {
        h2 { "Settings" }
        p.quiet { "Changes apply immediately. An empty field restores the default." }
        form method="post" action={ "/backends/" (id) } {
            (fields.loaded_input())
            (controls(&BASIC))
            details open[fields.has_error_in(ADVANCED)] {
                summary { "Advanced settings" }
                (controls(&ADVANCED))
            }
            p.actions { (primary_button("set", "Save settings")) }
        }
    }
}

/// Returns the settings that the user has changed from those in `url`, and marks the invalid ones.
pub(super) fn parse_form(url: &str, fields: &mut Fields) -> BTreeMap<String, String> {
    fields.rebase(&values(url), field_names());
    let submitted = field_names().map(|key| (key.to_owned(), fields.value(key).to_owned()));
    let changes: BTreeMap<_, _> =
        submitted.filter(|(key, value)| *value != url_setting(url, key)).collect();

    // Settings can depend on each other, so try them one by one only to locate an error.
    if let Ok(spec) = BackendSpec::parse(url, &[])
        && spec.with(&changes).is_err()
    {
        for (key, value) in &changes {
            if let Err(error) = spec.with(&BTreeMap::from([(key.clone(), value.clone())])) {
                fields.reject(key, error.to_string());
            }
        }
    }

    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_submits_only_changes_and_examples_parse() {
        let spec = BackendSpec::parse("file:///mnt/b?tier=disk&stop=5GB", &[]).unwrap();
        let mut fields = Fields::of([("tier", "disk".into()), ("bandwidth", " 1MiB ".into())]);
        let changes = parse_form(&spec.url, &mut fields);
        let wanted = [("bandwidth".to_owned(), "1MiB".to_owned()), ("stop".into(), String::new())];
        assert_eq!(changes, BTreeMap::from(wanted));
        let changed = spec.with(&changes).unwrap();
        assert_eq!(changed.url, "file:///mnt/b?tier=disk&bandwidth=1MiB");
        let all =
            field_names().map(|key| (key.into(), Setting::common(key).unwrap().example.into()));
        spec.with(&all.collect()).unwrap();
    }
}
