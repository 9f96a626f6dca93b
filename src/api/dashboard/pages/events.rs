//! The event log, with its filters.
//!
//! Events are shown newest first and paginated by time. An event's *subject* is what it concerns,
//! such as a path or the CID of a pin (a file's content and its copies). The log has no text
//! search, so a search combines a query by subject prefix with a scan of the most recent events.

use std::collections::BTreeMap;
use std::time::SystemTime;

use axum::response::IntoResponse;
use cairnfs_base::types::input::number::parse_count;
use cairnfs_base::types::input::time::parse_time;
use cairnfs_base::types::{Cid, Timestamp, grouped};
use cairnfs_metadata::{EventKind, EventQuery, Severity};
use cairnfs_replication::without_alarm_kind;
use cairnfs_volume::protocol::operations::pins::{ListPins, What};
use cairnfs_volume::protocol::operations::status::events::{Event, ListEvents};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use maud::{Markup, html};

use super::pins::{backend_choices, parse_choice};
use crate::api::dashboard::components::{
    ago, capital, cell, cid, counted, detail, event_style, head, moment,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

/// Maximum number of events per page.
const PAGE_SIZE: usize = 100;
/// The usual number of events per page, which keeps a page short enough for a phone.
const PREFERRED_PAGE_SIZE: usize = 25;
/// Number of recent events whose full text is searched. Older ones are found by their subject.
const TEXT_SEARCH_WINDOW: usize = 2000;

const TIME_HELP: &str = "An age such as 2h, or a time, which is UTC unless it has an offset.";
const SUBJECT: Input =
    Input::new("subject", "Search", "A file's path or name, a CID, or other text.");
const SEVERITY: Input = Input::new("severity", "Minimum severity", "Hides less serious events.");
const KIND: Input = Input::new("kind", "Type", "HTTP requests form the audit log.");
const BACKEND: Input = Input::new("backend", "Backend", "Only events on this backend.");
const SINCE: Input = Input::new("since", "Since", TIME_HELP);
/// The filters in the collapsible section, which is open if one of them is in use.
const COLLAPSED_FILTERS: [&str; 3] = ["kind", "backend", "since"];

const SEVERITIES: &[(&str, &str)] =
    &[("", "Info"), ("notice", "Notice"), ("warning", "Warning"), ("alarm", "Alarm")];

/// Returns all event kinds but the audit records of HTTP requests, which would crowd out the rest.
pub(super) fn kinds_without_requests() -> Vec<String> {
    let kinds = EventKind::ALL.iter().filter(|kind| **kind != EventKind::HttpChange);
    kinds.map(|kind| kind.as_str().to_owned()).collect()
}

/// Returns the display name of an event kind.
fn kind_title(kind: &str) -> String {
    match kind {
        "http_change" => "HTTP request".to_owned(),
        "round_failed" => "Upload failed".to_owned(),
        "backend_down" => "Backend unreachable".to_owned(),
        "backend_back" => "Backend recovered".to_owned(),
        "content_at_risk" => "File at risk".to_owned(),
        _ => capital(&kind.replace('_', " ")),
    }
}

/// Events, oldest first, and whether older ones may match.
#[derive(Default)]
struct Matches {
    events: Vec<Event>,
    has_more: bool,
}

impl Matches {
    /// Keeps the newest [`PREFERRED_PAGE_SIZE`] events, and any others with the same time as the
    /// oldest of them. Pages are selected by time, so they cannot split events with the same time.
    fn truncate_to_page(mut self) -> Self {
        let Some(oldest_shown) = self.events.iter().nth_back(PREFERRED_PAGE_SIZE - 1) else {
            return self;
        };
        let older_count =
            self.events.iter().take_while(|event| event.time != oldest_shown.time).count();
        Self {
            events: self.events.split_off(older_count),
            has_more: self.has_more || older_count > 0,
        }
    }
}

async fn fetch_events(view: &View, query: EventQuery) -> Result<Matches, Problem> {
    let page = view.call(ListEvents::page(query)).await?.into_page()?;
    Ok(Matches { events: page.events, has_more: page.more })
}

/// Returns the CID of the file at `path`, under which the events of its copies are recorded.
async fn find_file_cid(view: &View, path: &str) -> Result<Option<String>, Problem> {
    let request = ListPins {
        state: None,
        backend: None,
        prefix: Some(What::Path(path.trim_matches('/').into())),
        min_size: None,
        max_size: None,
        since_s: None,
        until_s: None,
        sort: None,
        limit: 1,
        after: None,
    };

    let pin = match view.call(request).await {
        Ok(page) => page.pins.into_iter().next(),
        // The file may have been deleted, or the text may not be a path.
        Err(problem) if matches!(problem.code, ProblemCode::NotFound | ProblemCode::Usage) => None,
        Err(problem) => return Err(problem),
    };
    let is_same_path = |other: &str| other.trim_matches('/') == path.trim_matches('/');
    Ok(pin.filter(|pin| pin.path.as_deref().is_some_and(is_same_path)).map(|pin| pin.details.cid))
}

/// Finds the events that mention `term`, or that concern the file whose path it is.
async fn search(view: &View, term: &str, query: EventQuery) -> Result<Matches, Problem> {
    let file_cid = find_file_cid(view, term).await?;
    let lowercase_term = term.to_lowercase();
    let mentions = |text: &str| {
        text.to_lowercase().contains(&lowercase_term)
            || file_cid.as_ref().is_some_and(|file_cid| text.contains(file_cid))
    };

    let recent =
        fetch_events(view, EventQuery { limit: TEXT_SEARCH_WINDOW, ..query.clone() }).await?.events;
    let matching =
        recent.into_iter().filter(|event| mentions(&event.subject) || mentions(&event.detail));
    let mut events_by_number: BTreeMap<u64, Event> =
        matching.map(|event| (event.number, event)).collect();

    // Older events match only by the start of their subject. The map removes the duplicates.
    let mut has_more = false;
    for subject in [Some(term.to_owned()), file_cid].into_iter().flatten() {
        let by_subject =
            fetch_events(view, EventQuery { subject: Some(subject), ..query.clone() }).await?;
        has_more |= by_subject.has_more;
        events_by_number.extend(by_subject.events.into_iter().map(|event| (event.number, event)));
    }

    let older_count = events_by_number.len().saturating_sub(PAGE_SIZE);
    Ok(Matches {
        events: events_by_number.into_values().skip(older_count).collect(),
        has_more: has_more || older_count > 0,
    })
}

/// Serves `GET /events`.
pub(crate) async fn events(view: View, mut fields: Fields) -> FormResult {
    let backends = view.call(ListBackends {}).await?;
    let backends = backend_choices(&backends);
    let titles: BTreeMap<String, &str> =
        EventKind::ALL.iter().map(|kind| (kind_title(kind.as_str()), kind.as_str())).collect();
    let mut kinds = vec![("", "All but HTTP requests"), ("all", "All")];
    kinds.extend(titles.iter().map(|(title, kind)| (*kind, title.as_str())));

    let term = fields.non_empty("subject");
    let query = parse_query(&mut fields, &kinds);
    let matches = match &term {
        _ if !fields.is_valid() => Ok(Matches::default()),
        Some(term) => search(&view, term, query).await,
        None => fetch_events(&view, query).await,
    };
    let matches = match matches {
        Err(problem) if problem.code == ProblemCode::NotFound => {
            fields.reject("backend", problem.detail);
            Matches::default()
        }
        matches => matches?.truncate_to_page(),
    };

    let body = html! {
        h1 { "Events" }
        (search_form(&fields, &kinds, &backends))
        @if fields.is_valid() { (results(&fields, &matches)) }
    };
    let page = view.page("Events", &body);
    Ok(if fields.is_valid() { page.into_response() } else { rejected(page) })
}

/// Converts all filters but the search term to a query, and marks the invalid ones.
fn parse_query(fields: &mut Fields, kinds: &[(&str, &str)]) -> EventQuery {
    let is_search = fields.non_empty("subject").is_some();
    let now = Timestamp::from_system(SystemTime::now());
    let query = EventQuery {
        since: fields.parse("since", |text| parse_time(text, now)),
        until: fields.parse("until", |text| parse_time(text, now)),
        kinds: match parse_choice(fields, "kind", kinds) {
            // A search also covers the audit log, which records renamed and deleted files.
            None if !is_search => kinds_without_requests(),
            Some(kind) if kind != "all" => vec![kind],
            // An empty list selects every kind.
            _ => Vec::new(),
        },
        severity: fields
            .parse("severity", |text| Severity::from_name(text).ok_or("unknown severity")),
        backend: fields.non_empty("backend"),
        limit: PAGE_SIZE,
        ..EventQuery::default()
    };

    if let Some(since) = query.since
        && let Some(until) = query.until
        && since > until
    {
        fields.reject("until", "the time range ends before it begins");
    }
    query
}

fn search_form(fields: &Fields, kinds: &[(&str, &str)], backends: &[(&str, &str)]) -> Markup {
    html! {
        form method="get" action="/events" role="search" {
            div.grid { (SUBJECT.text(fields)) (SEVERITY.select(fields, SEVERITIES)) }
            details open[!fields.query(&COLLAPSED_FILTERS).is_empty() || !fields.is_valid()] {
                summary { "Type, backend and time" }
                div.grid {
                    (KIND.select(fields, kinds))
                    (BACKEND.select(fields, backends))
                    (SINCE.text(fields))
                    @if fields.error("until").is_some() {
                        (Input::new("until", "Until", TIME_HELP).text(fields))
                    }
                }
            }
            p.actions { button.first type="submit" { "Search" } }
        }
    }
}

/// Renders the matching events, with links to the other pages and to the export.
fn results(fields: &Fields, matches: &Matches) -> Markup {
    let is_search = fields.non_empty("subject").is_some();
    let filters = fields.query(&["subject", "severity", "kind", "backend", "since"]);
    let first_page = format!("/events?{filters}");
    let mut export_filters = fields.query(&["severity", "backend", "since", "until"]);
    match fields.value("kind") {
        "all" => {}
        "" => export_filters.extend(["&kind=", &kinds_without_requests().join(",")]),
        kind => export_filters.extend(["&kind=", kind]),
    }
    let next_page_start = if matches.has_more { matches.events.first() } else { None };

    html! {
        div #events data-live[!is_search] data-dated[is_search] {
            @if matches.events.is_empty() {
                p.empty { "No events match." }
            } @else {
                (event_table(&matches.events))
            }
        }
        @if is_search {
            p.help {
                "Beyond the latest " (grouped(TEXT_SEARCH_WINDOW as u64))
                " events, only a full path or a CID matches."
            }
        }
        p.pager {
            @if fields.non_empty("until").is_some() { a href=(first_page) { "Newest" } }
            @if let Some(oldest) = next_page_start {
                a rel="next" href={ (first_page) "&until=" (oldest.time) } { "Older" }
            }
            @if !is_search {
                a href={ "/api/events?limit=10000&" (export_filters) } download="events.json" {
                    "Export as JSON"
                }
            }
        }
    }
}

/// The parts of an event as they are shown.
struct Description {
    subject: Markup,
    details: Markup,
    /// Whether the event's count is a number of pins, which the subject then states.
    is_batch: bool,
}

/// Divides an event into the subject and the details to display.
///
/// An event about pins has a CID as its subject, which means little to a reader. Its detail may
/// start with a path (`/a/b: ...`) or, for a batch, with a count (`3 files: ...`), which is then
/// displayed as the subject. It is parsed from the text because an event has no field for either.
fn describe(event: &Event) -> Description {
    // An alarm's detail starts with its kind, which is redundant beside the description after it.
    let is_alarm = event.kind.starts_with("alarm_");
    let text = if is_alarm { without_alarm_kind(&event.detail) } else { event.detail.as_str() };
    let (prefix, rest) = text.split_once(": ").unwrap_or((text, ""));
    let is_pin = Cid::try_from(event.subject.as_str()).is_ok();
    let batch_size = match prefix.split_once(' ') {
        Some((count, "contents" | "pins" | "files")) if is_pin => parse_count(count).ok(),
        _ => None,
    };

    let link = html! { a.pin href={ "/pins/" (event.subject) } { (cid(&event.subject)) } };
    let (subject, details) = match batch_size {
        Some(count) => (
            html! { (counted(count, "pin", "pins")) },
            html! { details { summary { "Files" } (rest) } },
        ),
        None if is_pin && prefix.starts_with('/') => {
            (html! { span.subject { (prefix) } " " (link) }, detail(rest))
        }
        None if is_pin => (link, detail(text)),
        None => (html! { span.subject { (event.subject) } }, detail(text)),
    };

    let backend = event.backend.as_ref().filter(|backend| **backend != event.subject);
    Description {
        subject: html! { (subject) @if let Some(backend) = backend { " on " (backend) } },
        details,
        is_batch: batch_size.is_some(),
    }
}

/// Renders events as a table, newest first.
fn event_table(events: &[Event]) -> Markup {
    html! {
        table.log.compact {
            (head(&["Time", "Severity", "Event", "Subject", "Details"]))
            tbody {
                @for event in events.iter().rev() {
                    @let severity = event_style(event.severity);
                    @let description = describe(event);
                    tr id={ "event-" (event.number) } {
                        th scope="row" { (moment(&event.time)) }
                        (cell("Severity", severity))
                        (cell("Event", html! {
                            (kind_title(&event.kind))
                            @if event.count > 1 && !description.is_batch {
                                " (" (counted(event.count, "time", "times")) ")"
                            }
                        }))
                        (cell("Subject", &description.subject))
                        (cell("Details", &description.details))
                    }
                }
            }
        }
    }
}

/// Renders events as a list, newest first.
pub(super) fn event_list(events: &[Event]) -> Markup {
    html! {
        @if events.is_empty() { p.quiet { "No notable events." } }
        ol.events {
            @for event in events.iter().rev() {
                @let severity = event_style(event.severity);
                @let description = describe(event);
                li id={ "event-" (event.number) } {
                    (severity) " " (kind_title(&event.kind))
                    @if !event.subject.is_empty() { " · " (description.subject) }
                    " " span.quiet { (ago(&event.time)) }
                    @if !description.details.0.is_empty() { div { (description.details) } }
                }
            }
        }
    }
}
