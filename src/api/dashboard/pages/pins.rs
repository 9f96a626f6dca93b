//! The pin pages: a filterable list with bulk actions, and the details of one pin.

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;

use super::file;
use super::overview::lately;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, bytes, cell, cid, copies, counted, fact, have, head, number, pager,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::PathParam;
use crate::metadata::EventQuery;
use crate::protocol::operations::pins::{
    GetPinStatus, ListPins, Pin, ReplicatePins, Unpin, VerifyPins, What,
};
use crate::protocol::operations::queue::{CancelQueued, RetryQueued};
use crate::protocol::operations::status::events::ListEvents;
use crate::protocol::operations::status::report::{Backend, ListBackends};
use crate::protocol::operations::status::volume::as_backends;
use crate::protocol::request::IntoMessage;
use crate::types::{Timestamp, grouped, path_in_url};

/// Number of pins per page.
const PAGE_SIZE: u16 = 100;
/// Number of events shown for one pin.
const HISTORY: usize = 50;

/// Value and label of each state filter.
const STATES: &[(&str, &str)] = &[
    ("", "Any state"),
    ("below_min", "Below minimum"),
    ("below_target", "Below target"),
    ("at_target", "At target"),
    ("over_max", "Above maximum"),
    ("verified", "With a verified copy"),
    ("claimed", "With an unverified copy"),
    ("stale", "With a copy overdue for verification"),
    ("corrupt", "With a corrupt copy"),
    ("lost", "With a lost copy"),
    ("sending", "Uploading"),
    ("queued", "Queued"),
    ("blocked", "Blocked"),
    ("draining", "Draining"),
];

/// Value (minimum age in days) and label of each age filter.
const AGES: &[(&str, &str)] = &[
    ("", "any time"),
    ("1", "more than a day"),
    ("7", "more than a week"),
    ("30", "more than a month"),
    ("365", "more than a year"),
];

/// Query parameters that filter the pin list.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PinFilter {
    state: String,
    backend: String,
    find: String,
    sort: String,
    /// Minimum age in days.
    older: String,
    after: Option<String>,
}

impl PinFilter {
    fn address(&self) -> String {
        let value = |text: &str| path_in_url(text.as_bytes());
        let (state, backend, find) = (value(&self.state), value(&self.backend), value(&self.find));
        let (sort, older) = (value(&self.sort), value(&self.older));
        format!("/pins?state={state}&backend={backend}&find={find}&sort={sort}&older={older}")
    }

    fn request(&self) -> ListPins {
        let some = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let prefix = some(&self.find).map(|text| match text.strip_prefix('/') {
            Some(path) => What::Path(path.as_bytes().to_vec()),
            None => What::Cid(text),
        });
        let now = Timestamp::from_system(std::time::SystemTime::now()).seconds;
        ListPins {
            state: some(&self.state),
            backend: some(&self.backend),
            prefix,
            min_size: None,
            max_size: None,
            since_s: None,
            until_s: some(&self.older).map(|days| {
                let days: i64 = days.parse().unwrap_or(0);
                now.saturating_sub(days.saturating_mul(86_400))
            }),
            sort: some(&self.sort),
            limit: PAGE_SIZE,
            after: self.after.clone(),
        }
    }
}

/// Serves `GET /pins`.
pub(crate) async fn pins(view: View, Query(filter): Query<PinFilter>) -> Page {
    let page = view.call(filter.request()).await?;
    let pins: Vec<Pin> = page.pins.into_iter().map(Pin::from).collect();
    let backends = as_backends(&view.call(ListBackends {}).await?);
    let here = filter.address();
    let next = page.next.as_ref().map(|next| format!("{here}&after={next}"));
    let is_all = filter.state.is_empty() && filter.backend.is_empty() && filter.find.is_empty();
    let is_all = is_all && filter.older.is_empty();
    let body = html! {
        h1 { "Pins" }
        p.quiet { "A pin tracks the data of a file and its copies. Identical files share one pin." }
        (search(&filter, &backends))
        @if pins.is_empty() {
            p.empty {
                @if next.is_some() { "No matches among the " (grouped(page.examined)) " pins scanned. Continue on the next page." }
                @else if is_all { "No pins yet. Each file gets one when it is written." }
                @else { "No pins match. " a href="/pins" { "Show all" } }
            }
        } @else {
            form #bulk method="post" action="/pins" {
                input type="hidden" name="back" value=(here);
                @if view.may(Role::Operator) { (tools(&view, &backends)) }
                (table(&pins, view.may(Role::Operator)))
            }
        }
        (pager(filter.after.as_ref().map(|_| here.as_str()), next.as_deref()))
    };
    Ok(view.page("Pins", &body))
}

fn search(filter: &PinFilter, backends: &[Backend]) -> Markup {
    html! {
        form.search method="get" action="/pins" role="search" {
            label { "State " select name="state" {
                @for (value, words) in STATES {
                    option value=(value) selected[filter.state == *value] { (words) }
                }
            } }
            label { "Backend " select name="backend" {
                option value="" { "any backend" }
                @for backend in backends {
                    option value=(backend.id) selected[filter.backend == backend.id] { (backend.id) }
                }
            } }
            label { "Directory or CID prefix "
                input type="search" name="find" value=(filter.find) placeholder="/photos or bafy…"; }
            label { "Sort by " select name="sort" {
                @for (value, words) in [("", "default"), ("size", "size"), ("age", "age")] {
                    option value=(value) selected[filter.sort == value] { (words) }
                }
            } }
            label { "Age " select name="older" {
                @for (value, words) in AGES {
                    option value=(value) selected[filter.older == *value] { (words) }
                }
            } }
            button type="submit" { "Find" }
        }
    }
}

/// Renders the bulk actions. Each backend's button is also a drop target for dragged rows.
fn tools(view: &View, backends: &[Backend]) -> Markup {
    html! {
        div.bulk {
            label hidden data-all { input type="checkbox"; " Select all on this page" }
            span data-count aria-live="polite" { "Selected pins:" }
            (button("replicate", "Replicate"))
            (button("verify", "Verify copies"))
            (button("retry", "Retry now"))
            (button("cancel", "Postpone for a day"))
            @if view.may(Role::Admin) { (button("look", "Preview unpin")) }
            fieldset.places {
                legend { "Copy to" }
                @for backend in backends.iter().filter(|backend| backend.id != "local") {
                    button type="submit" name="to" value=(backend.id) data-drop { (backend.id) }
                }
                @if backends.len() < 2 { a href="/backends/add" { "Add a backend first" } }
                span.quiet hidden data-drag { "or drag rows onto one" }
            }
        }
    }
}

fn table(pins: &[Pin], can_choose: bool) -> Markup {
    html! {
        table {
            (head(&["Pin", "#Size", "#Files", "#Copies", "Locations", "Missing"]))
            tbody {
                @for pin in pins {
                    @let id = pin.cid.as_deref().unwrap_or_default();
                    tr data-cid=(id) {
                        th scope="row" {
                            @if can_choose {
                                input type="checkbox" name="cid" value=(id) aria-label={ "Select " (id) };
                                " "
                            }
                            a href={ "/pins/" (id) } {
                                @if let Some(path) = &pin.path { (path) } @else { (cid(id)) }
                            }
                        }
                        (number("Size", bytes(pin.size)))
                        (number("Files", grouped(pin.files)))
                        (number("Copies", have(pin)))
                        (cell("Locations", copies(&pin.copies)))
                        (cell("Missing", &pin.missing))
                    }
                }
            }
        }
    }
}

/// Serves `GET /pins/CID`.
pub(crate) async fn pin(view: View, PathParam(id): PathParam) -> Page {
    let status = view.call(GetPinStatus { of: vec![What::Cid(id.clone())] }).await?;
    let pin = status.into_pins().into_iter().next().map(Pin::from).ok_or_else(|| {
        Problem::new(ProblemCode::NotFound, format!("no file in this volume has the CID {id}"))
    })?;
    let query = EventQuery { subject: Some(id.clone()), limit: HISTORY, ..EventQuery::default() };
    let events = view.call(ListEvents::page(query)).await?.into_page()?;
    let body = html! {
        nav.way aria-label="Pins" { a href="/pins" { "All pins" } }
        h1.whole { (id) }
        dl.facts {
            (fact("Size", bytes(pin.size)))
            (fact("Copies", have(&pin)))
            (fact("Used by", counted(pin.files, "file", "files")))
        }
        @if view.may(Role::Operator) {
            form.actions method="post" action="/pins" {
                input type="hidden" name="cid" value=(id);
                input type="hidden" name="back" value={ "/pins/" (id) };
                (button("replicate", "Replicate"))
                (button("verify", "Verify copies"))
                @if view.may(Role::Admin) { (button("look", "Preview unpin")) }
                @if view.may(Role::Admin) { (button("unpin", "Unpin")) }
                button type="button" data-copy=(id) hidden { "Copy the CID" }
            }
        }
        div #copies data-live { (file::copies(&pin)) }
        section #history data-live {
            h2 { "History" }
            @if events.events.is_empty() {
                p.quiet {
                    "No events for this pin. Batched replication and verification are listed under "
                    a href="/events" { "events" } "."
                }
            } @else { (lately(&events.events)) }
        }
    };
    Ok(view.page("Pins", &body))
}

/// Handles `POST /pins`: applies an action to the selected pins.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let of: Vec<What> = fields.all("cid").into_iter().map(What::Cid).collect();
    if of.is_empty() {
        let problem = Problem::new(ProblemCode::Usage, "no pins selected");
        return Err(problem.hint("go back and select at least one").into());
    }
    let back = Some(fields.one("back")).filter(|back| back.starts_with("/pins"));
    let back = back.unwrap_or("/pins").to_owned();
    let (role, label, request) = match (fields.some("to"), fields.one("do")) {
        (Some(to), _) => {
            let request = ReplicatePins { of, to: Some(to), wait: true };
            (Role::Operator, "copy to a backend", request.into_message())
        }
        (None, "replicate") => {
            let request = ReplicatePins { of, to: None, wait: true };
            (Role::Operator, "replicate", request.into_message())
        }
        (None, "verify") => {
            (Role::Operator, "verify copies", VerifyPins::all_replicas(of).into_message())
        }
        (None, "retry") => (Role::Operator, "retry", RetryQueued { of }.into_message()),
        (None, "cancel") => {
            (Role::Operator, "postpone for a day", CancelQueued { of }.into_message())
        }
        (None, action @ ("look" | "unpin")) => {
            let dry_run = action == "look";
            let label = if dry_run { "unpin (dry run)" } else { "unpin" };
            (Role::Admin, label, Unpin { of, files: true, dry_run }.into_message())
        }
        _ => return Err(fields.unknown()),
    };
    view.change(role, (label, request?), &back).await
}
