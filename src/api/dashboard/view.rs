//! The per-request context of page handlers, and the layout that all pages share.

use std::path::Path;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::header::LOCATION;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};

use super::action::Action;
use super::components::unix_moment;
use super::copies::Outages;
use super::response::{ErrorPage, FormResult};
use super::{assets, outcome};
use crate::api::auth::backup_keys::Holder;
use crate::api::auth::middleware::session_cookie;
use crate::api::auth::user_tokens::check_route;
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::jobs::Job;
use crate::api::provider::Provider;
use crate::protocol::operations::status::report::ListBackends;
use crate::protocol::request::{IntoMessage, Request};
use crate::types::{Timestamp, printable};

/// The tabs, each with the path and title of its pages. A tab leads to its first page.
const TABS: &[(&str, &[(&str, &str)])] = &[
    ("Overview", &[("/", "Overview")]),
    ("Files", &[("/files", "Files"), ("/deleted", "Deleted files"), ("/trash", "Trash")]),
    ("Backups", &[("/backups", "Backups"), ("/snapshots", "Snapshots")]),
    (
        "Storage",
        &[
            ("/backends", "Backends"),
            ("/policies", "Policies"),
            ("/pins", "Pins"),
            ("/cluster", CLUSTER),
        ],
    ),
    ("Activity", &[("/activity", "Queue and jobs"), ("/events", "Events"), ("/trends", "Trends")]),
];
/// A page that most volumes have no use for. Other pages link to it if there is a cluster.
const CLUSTER: &str = "Cluster";

/// Maximum number of job results shown on one page.
const MAX_NOTICES: usize = 64;

/// The context of one page request.
pub(super) struct View {
    pub provider: Arc<Provider>,
    pub caller: Caller,
    pub holder: Holder,
    /// The jobs named by `job` query parameters, whose results the page shows.
    jobs: Vec<Job>,
}

impl FromRequestParts<Arc<Provider>> for View {
    type Rejection = ErrorPage;

    async fn from_request_parts(
        parts: &mut Parts,
        provider: &Arc<Provider>,
    ) -> Result<Self, ErrorPage> {
        let caller = parts.extensions.get::<Caller>().cloned();
        let anonymous = || Problem::new(ProblemCode::Unauthenticated, "authentication required");
        let caller = caller.ok_or_else(anonymous)?;
        let query = parts.uri.query().unwrap_or_default();
        let ids = query.split('&').filter_map(|part| part.strip_prefix("job="));
        // Ignore a job that is no longer retained.
        let jobs = ids
            .take(MAX_NOTICES)
            .filter_map(|id| provider.jobs.get_for(&caller, id).ok())
            .collect();

        let holder =
            Holder::of(&parts.headers, session_cookie(&parts.headers, &provider.site.cookie));
        Ok(Self { provider: Arc::clone(provider), caller, holder, jobs })
    }
}

impl View {
    /// Runs a read-only request with the caller's permissions.
    pub async fn call<R: Request>(&self, request: R) -> Result<R::Response, Problem> {
        self.provider.call_as(&self.caller, request).await
    }

    /// Returns whether the caller has at least `role`. Pages use this to hide forms.
    pub fn may(&self, role: Role) -> bool {
        self.caller.role >= role
    }

    /// Returns the backends that are unreachable.
    pub async fn outages(&self) -> Result<Outages, Problem> {
        Ok(Outages::of(&self.call(ListBackends {}).await?))
    }

    /// Starts a change as a job, if the caller's role allows it. The job may still be running.
    pub async fn run(&self, action: Action, request: impl IntoMessage) -> Result<Job, Problem> {
        self.caller.need(action.role())?;
        self.provider.run_job(&self.caller, action.label(), request).await
    }

    /// Runs a change and redirects to `back`, which shows the result.
    pub async fn change(
        &self,
        action: Action,
        request: impl IntoMessage,
        back: &str,
    ) -> FormResult {
        Ok(Self::redirect(back, &[self.run(action, request).await?]))
    }

    /// Redirects to `page`, which shows the results of `jobs`.
    pub fn redirect(page: &str, jobs: &[Job]) -> Response {
        let mut location = page.to_owned();
        for job in jobs {
            let separator = if location.contains('?') { "&" } else { "?" };
            location.extend([separator, "job=", &job.id]);
        }
        (StatusCode::SEE_OTHER, [(LOCATION, location)]).into_response()
    }

    /// Wraps `body` in the layout, preceded by the results of the requested jobs.
    pub fn page(&self, title: &str, body: &Markup) -> Markup {
        let body = html! {
            @for job in &self.jobs { (outcome::notice(job)) }
            (body)
        };
        document(title, Some(&self.caller), true, self.provider.folder.as_deref(), &body)
    }
}

/// Wraps `body` in the shared layout. `caller` is `None` if the client is not signed in.
pub(super) fn layout(title: &str, caller: Option<&Caller>, body: &Markup) -> Markup {
    frame(title, caller, caller.is_some(), body)
}

/// Like [`layout`]. `is_signed_in` controls whether the navigation and footer are shown.
pub(super) fn frame(
    title: &str,
    caller: Option<&Caller>,
    is_signed_in: bool,
    body: &Markup,
) -> Markup {
    document(title, caller, is_signed_in, None, body)
}

fn document(
    title: &str,
    caller: Option<&Caller>,
    is_signed_in: bool,
    folder: Option<&Path>,
    body: &Markup,
) -> Markup {
    let path = folder.map(|folder| printable(&folder.to_string_lossy()));
    let name = folder.and_then(Path::file_name).map(|name| printable(&name.to_string_lossy()));
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) @if let Some(name) = &name { " · " (name) } " · Cairn" }
                link rel="stylesheet" href=(assets::STYLE.as_str());
                link rel="icon" type="image/svg+xml" href=(assets::ICON.as_str());
                @for script in assets::SCRIPTS.iter() { script type="module" src=(script) {} }
            }
            body {
                a.skip href="#main" { "Skip to main content" }
                header {
                    a.brand href="/" {
                        img src=(assets::ICON.as_str()) alt="" width="24" height="24";
                        "Cairn"
                    }
                    @if let Some(name) = &name { span.folder title=[path] { (name) } }
                    @if let Some(caller) = caller {
                        form.who method="post" action="/sign-out" {
                            span.quiet { (caller.name) " · " (caller.role.as_str()) }
                            button type="submit" { "Sign out" }
                        }
                    }
                    @if is_signed_in { (navigation(title, caller)) }
                }
                main id="main" tabindex="-1" { (body) }
                @if is_signed_in { (footer()) }
            }
        }
    }
}

fn navigation(title: &str, caller: Option<&Caller>) -> Markup {
    let is_allowed =
        |path: &str| caller.is_none_or(|caller| check_route(caller, &Method::GET, path).is_ok());
    let has_title = |pages: &[(&str, &str)]| pages.iter().any(|(_, name)| *name == title);
    let siblings = TABS.iter().filter(|(_, pages)| has_title(pages)).flat_map(|(_, pages)| *pages);
    let siblings: Vec<_> = siblings
        .filter(|(path, name)| is_allowed(path) && (*name != CLUSTER || title == CLUSTER))
        .collect();

    html! {
        nav aria-label="Sections" {
            @for (name, pages) in TABS.iter().filter(|tab| is_allowed(tab.1[0].0)) {
                a href=(pages[0].0) aria-current=[has_title(pages).then_some("true")] { (name) }
            }
        }
        @if siblings.len() > 1 {
            nav.pages aria-label="Pages" {
                @for (path, name) in siblings {
                    a href=(path) aria-current=[(*name == title).then_some("page")] { (name) }
                }
            }
        }
    }
}

/// Renders the footer with the page's timestamp and the refresh interval selector.
fn footer() -> Markup {
    let now = Timestamp::from_system(std::time::SystemTime::now());
    html! {
        footer {
            p { "As of " span #age { (unix_moment(now.seconds)) } }
            label #refresh hidden {
                "Refresh "
                select {
                    @for (seconds, words) in [("5", "every 5 s"), ("30", "every 30 s"), ("300", "every 5 min"), ("0", "never")] {
                        option value=(seconds) selected[seconds == "30"] { (words) }
                    }
                }
            }
            p { a href="/api" { "API" } " · Cairn " (crate::types::version::VERSION_AND_COMMIT) }
        }
    }
}
