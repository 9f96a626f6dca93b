//! The context of a dashboard request, and the HTML that all pages share.
//!
//! A page handler takes a [`View`], through which it sends requests as the signed-in caller and
//! runs changes as jobs. It renders only the body of its page. [`Layout`] puts the header, the
//! navigation and the footer around that body.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::header::LOCATION;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_base::types::{Timestamp, printable};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::request::Request;
use maud::{DOCTYPE, Markup, html};

use super::components::unix_moment;
use super::copies::Outages;
use super::response::{ErrorPage, FormResult};
use super::{assets, outcome};
use crate::api::action::IntoAction;
use crate::api::auth::backup_keys::KeyHolder;
use crate::api::auth::middleware::session_cookie;
use crate::api::auth::user_tokens::check_route;
use crate::api::auth::{Caller, Role};
use crate::api::error::{Problem, ProblemCode};
use crate::api::jobs::Job;
use crate::api::provider::Provider;

/// A link to a page in the navigation.
struct PageLink {
    path: &'static str,
    /// The text of the link. The current page is the one that is rendered with this title.
    title: &'static str,
}

/// A tab in the first row of the navigation. The second row shows the pages of the current tab.
struct Tab {
    name: &'static str,
    /// The pages of the tab, of which there is at least one.
    pages: &'static [PageLink],
}

impl Tab {
    /// Returns the path that the tab leads to, which is that of its first page.
    fn path(&self) -> &'static str {
        self.pages[0].path
    }

    fn has_page(&self, title: &str) -> bool {
        self.pages.iter().any(|page| page.title == title)
    }
}

const TABS: &[Tab] = &[
    Tab { name: "Overview", pages: &[PageLink { path: "/", title: "Overview" }] },
    Tab {
        name: "Files",
        pages: &[
            PageLink { path: "/files", title: "Files" },
            PageLink { path: "/deleted", title: "Deleted files" },
            PageLink { path: "/trash", title: "Trash" },
        ],
    },
    Tab {
        name: "Backups",
        pages: &[
            PageLink { path: "/backups", title: "Backups" },
            PageLink { path: "/snapshots", title: "Snapshots" },
        ],
    },
    Tab {
        name: "Storage",
        pages: &[
            PageLink { path: "/backends", title: "Backends" },
            PageLink { path: "/policies", title: "Policies" },
            PageLink { path: "/pins", title: "Pins" },
            PageLink { path: "/cluster", title: CLUSTER_TITLE },
        ],
    },
    Tab {
        name: "Activity",
        pages: &[
            PageLink { path: "/activity", title: "Queue and jobs" },
            PageLink { path: "/events", title: "Events" },
            PageLink { path: "/trends", title: "Trends" },
        ],
    },
];

/// The title of the page about the cluster. Most volumes have none, so the navigation lists that
/// page only while it is open. Other pages link to it if there is a cluster.
const CLUSTER_TITLE: &str = "Cluster";

/// Maximum number of job results shown on one page.
const MAX_NOTICES: usize = 64;

/// The choices for the refresh interval, each as its value in seconds and its label.
const REFRESH_CHOICES: [(&str, &str); 4] =
    [("5", "every 5 s"), ("30", "every 30 s"), ("300", "every 5 min"), ("0", "never")];

/// The value of the choice that is preselected.
const DEFAULT_REFRESH_SECONDS: &str = "5";

/// The context of one page request, which axum extracts for each handler of the dashboard.
pub(super) struct View {
    pub provider: Arc<Provider>,
    pub caller: Caller,
    /// Selects the backup keys that this session or token has unlocked.
    pub holder: KeyHolder,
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
        let Some(caller) = caller else {
            let problem = Problem::new(ProblemCode::Unauthenticated, "authentication required");
            return Err(problem.into());
        };

        let query = parts.uri.query().unwrap_or_default();
        let job_ids = query.split('&').filter_map(|part| part.strip_prefix("job="));
        // Ignore a job that is no longer retained, or that the caller may not see.
        let jobs = job_ids
            .take(MAX_NOTICES)
            .filter_map(|id| provider.jobs.get_for(&caller, id).ok())
            .collect();

        let session = session_cookie(&parts.headers, &provider.site.cookie);
        let holder = KeyHolder::of(&parts.headers, session);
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
    pub async fn run(&self, request: impl IntoAction) -> Result<Job, Problem> {
        self.provider.run_job(&self.caller, request).await
    }

    /// Runs a change and redirects to `back`, which shows the result.
    pub async fn change(&self, request: impl IntoAction, back: &str) -> FormResult {
        Ok(Self::redirect(back, &[self.run(request).await?]))
    }

    /// Returns the keys of the backups that the caller has unlocked.
    pub fn backup_keys(&self) -> Credentials {
        self.provider.backup_keys.credentials(self.holder, Instant::now())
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

    /// Renders a whole page: the results of the jobs that the URL names, followed by `body`.
    pub fn page(&self, title: &str, body: &Markup) -> Markup {
        let body = html! {
            @for job in &self.jobs { (outcome::notice(job)) }
            (body)
        };
        let folder = self.provider.folder.as_deref();
        Layout { title, visitor: Visitor::Known(&self.caller), folder }.render(&body)
    }
}

/// The client for whom a page is rendered, which decides what the header and the footer show.
#[derive(Clone, Copy)]
pub(super) enum Visitor<'c> {
    /// A client without a session sees neither the navigation nor the footer.
    SignedOut,
    /// An error page does not know its caller, so it shows every tab and no name.
    Unidentified,
    /// A known caller sees its name, and the tabs that it may open.
    Known(&'c Caller),
}

/// The parts of the HTML document that surround the body of every page.
///
/// Most handlers use it through [`View::page`]. Sign-in pages, error pages and the API reference
/// have no [`View`], and use it directly.
pub(super) struct Layout<'a> {
    title: &'a str,
    visitor: Visitor<'a>,
    /// The folder by which the header names the volume.
    folder: Option<&'a Path>,
}

impl<'a> Layout<'a> {
    /// Creates a layout that does not name the volume.
    pub fn new(title: &'a str, visitor: Visitor<'a>) -> Self {
        Self { title, visitor, folder: None }
    }

    /// Renders the whole document, with `body` as its main content.
    pub fn render(self, body: &Markup) -> Markup {
        let Self { title, visitor, folder } = self;
        let is_signed_in = !matches!(visitor, Visitor::SignedOut);
        let caller = match visitor {
            Visitor::Known(caller) => Some(caller),
            Visitor::SignedOut | Visitor::Unidentified => None,
        };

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
                    script defer src=(assets::IDIOMORPH.as_str()) {}
                    @for script in assets::SCRIPTS.iter() { script type="module" src=(script) {} }
                }
                body {
                    a.skip href="#main" { "Skip to main content" }
                    @if is_signed_in {
                        p #stale role="alert" hidden { span {} " " a href="" { "Reload" } }
                    }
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
}

/// Renders the tabs that `caller` may open, and the pages of the current tab if it has several.
/// `title` identifies the current page.
fn navigation(title: &str, caller: Option<&Caller>) -> Markup {
    let is_allowed =
        |path: &str| caller.is_none_or(|caller| check_route(caller, &Method::GET, path).is_ok());
    let is_listed = |page: &PageLink| page.title != CLUSTER_TITLE || title == CLUSTER_TITLE;

    let current_tabs = TABS.iter().filter(|tab| tab.has_page(title));
    let tab_pages: Vec<&PageLink> = current_tabs
        .flat_map(|tab| tab.pages)
        .filter(|page| is_allowed(page.path) && is_listed(page))
        .collect();

    html! {
        nav aria-label="Sections" {
            @for tab in TABS.iter().filter(|tab| is_allowed(tab.path())) {
                @let current = tab.has_page(title).then_some("true");
                a href=(tab.path()) aria-current=[current] { (tab.name) }
            }
        }
        @if tab_pages.len() > 1 {
            nav.pages aria-label="Pages" {
                @for page in tab_pages {
                    @let current = (page.title == title).then_some("page");
                    a href=(page.path) aria-current=[current] { (page.title) }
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
                    @for (seconds, label) in REFRESH_CHOICES {
                        @let is_default = seconds == DEFAULT_REFRESH_SECONDS;
                        option value=(seconds) selected[is_default] { (label) }
                    }
                }
            }
            p { a href="/api" { "API" } " · Cairn " (crate::version::VERSION_AND_COMMIT) }
        }
    }
}
