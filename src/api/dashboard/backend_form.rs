//! The form that edits the settings in a backend's URL: tier, failure domain, limits and prices.

use std::collections::BTreeMap;

use maud::{Markup, html};
use url::Url;

use super::components::button;
use super::fields::Fields;
use crate::backends::Setting;

/// The keys of the settings common to all kinds that the form offers.
const KEYS: [&str; 14] = [
    "tier",
    "domain",
    "host",
    "site",
    "provider",
    "priority",
    "capacity",
    "alarm",
    "stop",
    "bandwidth",
    "requests",
    "price_gb_month",
    "price_gb_out",
    "price_request",
];

fn settings() -> impl Iterator<Item = &'static Setting> {
    KEYS.into_iter().filter_map(Setting::common)
}

fn url_setting(url: &str, key: &str) -> String {
    let url = Url::parse(url).ok();
    let mut pairs = url.iter().flat_map(Url::query_pairs);
    pairs.find(|(known, _)| known == key).map_or_else(String::new, |(_, value)| value.into_owned())
}

/// Renders the form with the current settings from `url`.
pub(super) fn form(id: &str, url: &str) -> Markup {
    html! {
        details {
            summary { "Settings" }
            form.grid method="post" action={ "/backends/" (id) } {
                @for Setting { key, label, example, help, .. } in settings() {
                    div {
                        label for=(key) { (label) }
                        input id=(key) name=(key) value=(url_setting(url, key)) placeholder=(example) title=(help) autocomplete="off";
                    }
                }
                p.actions { (button("set", "Apply")) }
            }
            p.quiet { "Changes apply immediately. An empty field restores the default." }
        }
    }
}

/// Returns the submitted settings that differ from those in `url`.
pub(super) fn parse_form(url: &str, fields: &Fields) -> BTreeMap<String, String> {
    let values = settings()
        .map(|setting| setting.key)
        .map(|key| (key.to_owned(), fields.one(key).to_owned()));
    values.filter(|(key, value)| *value != url_setting(url, key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::BackendSpec;

    #[test]
    fn form_submits_only_changes_and_examples_parse() {
        let spec = BackendSpec::parse("file:///mnt/b?tier=disk&stop=5GB", &[]).unwrap();
        let keep = |key: &str| (key.to_owned(), url_setting(&spec.url, key));
        let fields = Fields::of(vec![keep("tier"), ("bandwidth".into(), " 1MiB ".into())]);
        let changes = parse_form(&spec.url, &fields);
        let wanted = [("bandwidth".to_owned(), "1MiB".to_owned()), ("stop".into(), String::new())];
        assert_eq!(changes, BTreeMap::from(wanted));
        let changed = spec.with(&changes).unwrap();
        assert_eq!(changed.url, "file:///mnt/b?tier=disk&bandwidth=1MiB");
        assert_eq!(settings().count(), KEYS.len());
        let all = settings().map(|setting| (setting.key.into(), setting.example.into()));
        spec.with(&all.collect()).unwrap();
    }
}
