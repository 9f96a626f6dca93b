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
use crate::protocol::released::command::Command;
use crate::types::path_in_url;

/// A setting: name in the URL, label, example.
type Setting = (&'static str, &'static str, &'static str);

/// The form definition for one kind of backend.
struct BackendKind {
    /// URL schemes and their labels. A selector is shown only if there are several.
    schemes: &'static [(&'static str, &'static str)],
    title: &'static str,
    about: &'static str,
    /// Label and example for the part of the URL after the scheme.
    place: (&'static str, &'static str),
    settings: &'static [Setting],
}

const SECRET: Setting =
    ("auth", "Where its secret is, never the secret itself", "file:/etc/cairn/secret or env:NAME");
const CA: Setting =
    ("ca", "Certificates that are trusted instead of the system's", "/etc/cairn/ca.pem");
const ENDPOINT: Setting =
    ("endpoint", "Endpoint; empty: the provider's own", "https://minio.lan:9000");

const KINDS: &[BackendKind] = &[
    BackendKind {
        schemes: &[
            ("file", "Plain blocks"),
            ("car", "CAR archives"),
            ("parquet", "Parquet tables"),
        ],
        title: "Directory",
        about: "A folder on another disk, or on a share that the system mounts.",
        place: ("Folder", "/mnt/disk-b/cairn"),
        settings: &[],
    },
    BackendKind {
        schemes: &[("s3", "")],
        title: "S3",
        about: "A bucket at Amazon, or at a store that speaks the same.",
        place: ("Bucket and folder", "bucket/cairn"),
        settings: &[
            ENDPOINT,
            ("region", "Region", "eu-central-1"),
            SECRET,
            ("profile", "Profile of ~/.aws", "backup"),
            CA,
        ],
    },
    BackendKind {
        schemes: &[("azblob", "")],
        title: "Azure",
        about: "A container of Azure's Blob Storage.",
        place: ("Container and folder", "container/cairn"),
        settings: &[("account", "Storage account", "myaccount"), ENDPOINT, SECRET],
    },
    BackendKind {
        schemes: &[("gcs", "")],
        title: "Google Cloud",
        about: "A bucket of Google's Cloud Storage.",
        place: ("Bucket and folder", "bucket/cairn"),
        settings: &[ENDPOINT, SECRET],
    },
    BackendKind {
        schemes: &[("sftp", "")],
        title: "SFTP",
        about: "A folder on a machine that you reach by ssh.",
        place: ("User, host and folder", "me@nas/srv/cairn"),
        settings: &[
            ("identity", "File of the key", "/etc/cairn/key"),
            ("known_hosts", "File of known hosts", "/etc/cairn/known"),
        ],
    },
    BackendKind {
        schemes: &[
            ("cairn+https", "By TLS"),
            ("cairn", "Unencrypted, for this machine or a tunnel"),
        ],
        title: "Cairn node",
        about: "Another machine that runs cairn serve.",
        place: ("Host and port", "nas.lan:7180"),
        settings: &[SECRET, CA],
    },
    BackendKind {
        schemes: &[("ipfs", "HTTP"), ("ipfs+https", "HTTPS")],
        title: "Kubo",
        about: "An IPFS node, by its RPC.",
        place: ("Host, port and folder", "127.0.0.1:5001/cairn"),
        settings: &[SECRET, CA],
    },
    BackendKind {
        schemes: &[("ipfs-cluster", "HTTP"), ("ipfs-cluster+https", "HTTPS")],
        title: "IPFS Cluster",
        about: "A cluster of IPFS nodes, by the REST API of one of its peers.",
        place: ("Host, port and folder", "127.0.0.1:9094/cairn"),
        settings: &[
            ("replication_min", "Peers that must have a block", "2"),
            ("replication_max", "Peers that get it at most", "3"),
            ("kubo", "Kubos to read from", "ipfs://127.0.0.1:5001"),
            SECRET,
        ],
    },
    BackendKind {
        schemes: &[("pinning+https", "HTTPS"), ("pinning+http", "HTTP")],
        title: "Pinning service",
        about: "A service of the IPFS Pinning Service API.",
        place: ("Host and path", "api.example.org/psa"),
        settings: &[
            ("gateway", "Gateway that gives what it has", "https://gw.example.org"),
            ("kubo", "Your Kubo", "ipfs://127.0.0.1:5001"),
            SECRET,
        ],
    },
    BackendKind {
        schemes: &[("pinata", "")],
        title: "Pinata",
        about: "An account at Pinata. Everything there is public.",
        place: ("Folder", "photos"),
        settings: &[("gateway", "Gateway of the account", "https://NAME.mypinata.cloud"), SECRET],
    },
];

/// Settings that all backend kinds share.
const COMMON: &[Setting] = &[
    ("id", "Name in this volume; empty: made from the place", "disk-b"),
    ("domain", "What it fails with; two places of one domain count as one copy", "cellar"),
    ("tier", "Tier of policies", "archive"),
    ("capacity", "At most so many bytes", "2TB"),
    ("bandwidth", "Bytes a second that are sent there at most", "10MiB"),
    ("price_gb_month", "Price of a GB kept for a month", "0.023"),
];

impl BackendKind {
    fn name(&self) -> &'static str {
        self.schemes.first().map_or("", |(scheme, _)| scheme)
    }

    fn find(name: &str) -> Result<&'static Self, Problem> {
        KINDS.iter().find(|kind| kind.name() == name).ok_or_else(|| {
            let text = format!("`{}` is no kind of backend", name.escape_debug());
            Problem::new(ProblemCode::NotFound, text).hint("/backends/add lists them")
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
        for (name, ..) in self.settings.iter().chain(COMMON) {
            if let Some(value) = fields.some(name) {
                query.append_pair(name, &value);
            }
        }
        let query = query.finish();
        let and = if query.is_empty() { "" } else { "?" };
        format!("{scheme}://{place}{and}{query}")
    }
}

/// Query parameter that selects the backend kind.
#[derive(Deserialize)]
pub(crate) struct KindParams {
    kind: Option<String>,
}

/// Serves `GET /backends/add[?kind=]`: the list of kinds, or the form for one.
pub(crate) async fn choose(view: View, Query(asked): Query<KindParams>) -> Page {
    view.caller.need(Role::Admin)?;
    if let Some(name) = asked.kind {
        return Ok(page(&view, BackendKind::find(&name)?, &Fields::empty(), &html! {}));
    }
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { "Add a backend" }
        p { "Where is the next copy to be?" }
        ul.kinds {
            @for kind in KINDS {
                li { a href={ "/backends/add?kind=" (kind.name()) } { strong { (kind.title) } span { (kind.about) } } }
            }
        }
    };
    Ok(view.page("Backends", &body))
}

fn input((name, label, example): &Setting, fields: &Fields, required: bool) -> Markup {
    html! {
        label for=(name) { (label) }
        input id=(name) name=(name) value=(fields.one(name)) placeholder=(example) required[required] autocomplete="off";
    }
}

/// Renders the form with the submitted values and the result of the last action.
fn page(view: &View, kind: &BackendKind, fields: &Fields, outcome: &Markup) -> Markup {
    let (label, example) = kind.place;
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } " / " a href="/backends/add" { "Add" } }
        h1 { (kind.title) }
        p { (kind.about) }
        (outcome)
        form.stack method="post" action="/backends/add" {
            input type="hidden" name="kind" value=(kind.name());
            @if kind.schemes.len() > 1 {
                label for="scheme" { "Form" }
                select #scheme name="scheme" {
                    @for (scheme, words) in kind.schemes {
                        option value=(scheme) selected[fields.one("scheme") == *scheme] { (words) }
                    }
                }
            }
            (input(&("place", label, example), fields, true))
            @for setting in kind.settings { (input(setting, fields, false)) }
            details {
                summary { "More settings" }
                @for setting in COMMON { (input(setting, fields, false)) }
            }
            p.actions { (button("test", "Test it")) (button("add", "Add it")) }
            p.quiet { "A test writes a mebibyte there, reads it back and deletes it. A folder that does not exist is made." }
        }
    };
    view.page("Backends", &body)
}

/// Handles `POST /backends/add`: tests or adds the backend.
pub(crate) async fn add(view: View, fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let kind = BackendKind::find(fields.one("kind"))?;
    let url = kind.url(&fields);
    let what = match fields.one("do") {
        "test" => ("test", Command::BackendTest { url, make: true }),
        "add" => ("add a backend", Command::BackendAdd { url }),
        _ => return Err(fields.unknown()),
    };
    let is_added = what.0 != "test";
    let job = view.provider.run_job(&view.caller, what).await?;
    if is_added && job.state != JobState::Failed {
        return Ok(View::to("/backends", &job));
    }
    // Show the form again with the submitted values.
    Ok(page(&view, kind, &fields, &outcome::notice(&job)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::BackendSpec;

    #[test]
    fn the_example_of_each_form_is_a_backend() {
        for kind in KINDS {
            let mut fields = vec![("place".to_owned(), kind.place.1.to_owned())];
            // The `ca` setting is valid only with TLS.
            let by_tls = kind.schemes.iter().find(|(scheme, _)| scheme.ends_with("https"));
            fields.extend(by_tls.map(|(scheme, _)| ("scheme".to_owned(), (*scheme).to_owned())));
            for (name, _, example) in kind.settings.iter().chain(COMMON) {
                let example = example.split(" or ").next().unwrap();
                fields.push(((*name).to_owned(), example.to_owned()));
            }
            let url = kind.url(&Fields::of(fields));
            BackendSpec::parse(&url, &[]).unwrap_or_else(|error| panic!("{url}: {error}"));
        }
    }

    #[test]
    fn blanks_and_signs_in_a_folder_are_part_of_it() {
        let fields = Fields::of(vec![("place".into(), "/mnt/My Disk?#1".into())]);
        let url = KINDS[0].url(&fields);
        assert_eq!(url, "file:///mnt/My%20Disk%3F%231");
    }
}
