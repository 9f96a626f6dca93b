//! The form that edits the settings in a backend's URL: tier, failure domain, limits and prices.

use std::collections::BTreeMap;

use maud::{Markup, html};
use url::Url;

use super::components::button;
use super::fields::Fields;

/// Key, label and example value of each setting that all backend kinds share.
const VALUES: &[(&str, &str, &str)] = &[
    ("tier", "Tier of policies", "archive"),
    ("domain", "Fails with (places of one name count once)", "cellar"),
    ("host", "Machine", "nas"),
    ("site", "Building or region", "zurich"),
    ("provider", "Company", "hetzner"),
    ("priority", "Its turn, the lowest first", "100"),
    ("capacity", "At most so many bytes", "2TB"),
    ("alarm", "Alarm at so many bytes", "1500GB"),
    ("stop", "No new copies from so many bytes on", "1900GB"),
    ("bandwidth", "Bytes a second that are sent there at most", "10MiB"),
    ("requests", "Calls a second at most", "50"),
    ("price_gb_month", "Price of a GB kept for a month", "0.023"),
    ("price_gb_out", "Price of a GB read", "0.09"),
    ("price_request", "Price of a call", "0.000005"),
];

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
                @for (key, label, example) in VALUES {
                    div {
                        label for=(key) { (label) }
                        input id=(key) name=(key) value=(url_setting(url, key)) placeholder=(example) autocomplete="off";
                    }
                }
                p.actions { (button("set", "Apply")) }
            }
            p.quiet { "They hold at once. An empty one is as if it was never set." }
        }
    }
}

/// Returns the submitted settings that differ from those in `url`.
pub(super) fn parse_form(url: &str, fields: &Fields) -> BTreeMap<String, String> {
    let values = VALUES.iter().map(|(key, ..)| ((*key).to_owned(), fields.one(key).to_owned()));
    values.filter(|(key, value)| *value != url_setting(url, key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::BackendSpec;

    #[test]
    fn only_what_was_changed_is_said_and_each_example_is_a_value() {
        let spec = BackendSpec::parse("file:///mnt/b?tier=disk&stop=5GB", &[]).unwrap();
        let keep = |key: &str| (key.to_owned(), url_setting(&spec.url, key));
        let fields = Fields::of(vec![keep("tier"), ("bandwidth".into(), " 1MiB ".into())]);
        let changes = parse_form(&spec.url, &fields);
        let wanted = [("bandwidth".to_owned(), "1MiB".to_owned()), ("stop".into(), String::new())];
        assert_eq!(changes, BTreeMap::from(wanted));
        let changed = spec.with(&changes).unwrap();
        assert_eq!(changed.url, "file:///mnt/b?tier=disk&bandwidth=1MiB");
        let all = VALUES.iter().map(|(key, _, example)| ((*key).into(), (*example).into()));
        spec.with(&all.collect()).unwrap();
    }
}
