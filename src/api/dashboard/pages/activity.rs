//! The activity pages: the replication queue, jobs and the event log.

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;

use crate::api::auth::Role;
use crate::api::dashboard::components::{
    about, ago, badge, button, cell, cid, counted, detail, event_style, format_duration, have,
    head, moment, number, progress, words,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::outcome::capital;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::time_of;
use crate::api::jobs::{Job, JobState};
use crate::metadata::{EventQuery, Severity};
use crate::protocol::operations::backend::heal::Heal;
use crate::protocol::operations::maintenance::WriteCheckpoint;
use crate::protocol::operations::pins::{ListedPin, Pin};
use crate::protocol::operations::queue::{ListQueue, PauseQueue, ResumeQueue, RetryQueued};
use crate::protocol::operations::queue::{QueueItem, QueueListing};
use crate::protocol::operations::status::events::{Event, ListEvents};
use crate::protocol::operations::status::report::ListBackends;
use crate::protocol::operations::status::volume::Location;
use crate::protocol::request::IntoMessage;
use crate::types::path_in_url;

/// Number of queue entries shown, highest risk first.
const QUEUED: u16 = 50;
/// Number of jobs shown, newest first.
const JOBS: usize = 50;
/// Number of events per page.
const EVENTS: usize = 100;

fn tabs(here: &str) -> Markup {
    html! {
        nav.tabs aria-label="Activity" {
            @for (path, name) in [("/activity", "Now"), ("/events", "Events")] {
                a href=(path) aria-current=[(here == path).then_some("page")] { (name) }
            }
        }
    }
}

/// Serves `GET /activity`: the queue and recent jobs.
pub(crate) async fn activity(view: View) -> Page {
    let queue = view.call(ListQueue { limit: QUEUED, after: None }).await?;
    let jobs = view.provider.jobs.list();
    let body = html! {
        h1 { "Activity" }
        (tabs("/activity"))
        section aria-labelledby="waits" {
            h2 #waits { "Waiting for copies" }
            @if view.may(Role::Operator) { (tools(queue.paused.all)) }
            div #queue data-live { (queue_section(&queue)) }
        }
        section aria-labelledby="asked" {
            h2 #asked { "Jobs since mount" }
            div #jobs data-live { (job_table(&jobs)) }
        }
    };
    Ok(view.page("Activity", &body))
}

fn tools(is_paused: bool) -> Markup {
    html! {
        form.actions method="post" action="/activity" {
            @if is_paused { (button("resume", "Resume")) } @else { (button("pause", "Pause all")) }
            (button("retry", "Retry all now"))
            (button("heal", "Heal now"))
            (button("checkpoint", "Write a checkpoint"))
        }
    }
}

fn queue_section(queue: &QueueListing) -> Markup {
    html! {
        @if queue.paused.all { p.notice.warn { "The replication queue is paused." } }
        @for backend in &queue.paused.backends {
            p.notice.warn { "Replication to " a href={ "/backends/" (backend) } { (backend) } " is paused." }
        }
        @if queue.items.is_empty() {
            p.empty { "The queue is empty: every pin has the copies that its policy requires." }
        } @else {
            p { (counted(queue.pending, "pin is queued", "pins are queued"))
                @if queue.next.is_some() { "; those with the fewest copies first" } "." }
            table {
                (head(&["Pin", "#Copies", "Transfers", "#Time left", "Reason"]))
                tbody { @for item in &queue.items { (queue_row(item)) } }
            }
        }
    }
}

fn queue_row(item: &QueueItem) -> Markup {
    let id = item.details.cid.as_str();
    let pin = Pin::from(ListedPin { path: None, details: item.details.clone() });
    let row = item.details.queue.as_ref();
    let why = row.map(|row| if row.reason.is_empty() { &row.waits } else { &row.reason });
    html! {
        tr {
            th scope="row" { a href={ "/pins/" (id) } { (cid(id)) } }
            (number("Copies", have(&pin)))
            (cell("Transfers", html! {
                @for work in &item.work {
                    (badge("plain", &format!("{} {}{}", work.job, work.backend, if work.in_hand { "" } else { ", pending" }))) " "
                }
            }))
            (number("Time left", item.eta_s.map_or_else(|| "unknown".to_owned(), format_duration)))
            (cell("Reason", why.map_or("", String::as_str)))
        }
    }
}

fn job_table(jobs: &[Job]) -> Markup {
    html! {
        @if jobs.is_empty() { p.empty { "No jobs have been started over HTTP yet." } } @else {
            table {
                (head(&["Job", "State", "Caller", "#Started"]))
                tbody {
                    @for job in jobs.iter().take(JOBS) {
                        tr {
                            th scope="row" { (capital(&job.what)) }
                            (cell("State", html! {
                                @match job.state {
                                    JobState::Done => (badge("good", "done")),
                                    JobState::Failed => { (badge("bad", "failed")) p.lines { (words(job.problem.as_deref().unwrap_or_default())) } },
                                    JobState::Running => {
                                        (badge("warn", "running")) " "
                                        @if let Some(now) = &job.progress { (progress(&now.what, now.done, now.total)) " " (now.what) }
                                    },
                                }
                            }))
                            (cell("Caller", &job.who))
                            (number("Started", ago(&job.began)))
                        }
                    }
                }
            }
        }
    }
}

/// Handles `POST /activity`: queue controls, heal and checkpoint.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let (label, message) = match fields.one("do") {
        "pause" => ("pause", PauseQueue { backend: None }.into_message()),
        "resume" => ("resume", ResumeQueue { backend: None }.into_message()),
        "retry" => ("retry all", RetryQueued { of: Vec::new() }.into_message()),
        "heal" => ("heal", Heal { backend: None, path: None, wait: true }.into_message()),
        "checkpoint" => {
            ("write a checkpoint", WriteCheckpoint { base: false, now: true }.into_message())
        }
        _ => return Err(fields.unknown()),
    };
    let message = message?;
    view.change(Role::Operator, (label, message), "/activity").await
}

/// Query parameters that filter the event log.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct EventFilter {
    severity: String,
    backend: String,
    kind: String,
    subject: String,
    since: String,
    until: String,
}

impl EventFilter {
    fn query(&self) -> Result<EventQuery, Problem> {
        let some = |text: &str| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let time = |text: &str| {
            let wrong = || {
                let text = format!("invalid time `{}`", text.escape_debug());
                Problem::new(ProblemCode::Usage, text).hint("use 2h (ago) or 2026-11-22T08:00:00Z")
            };
            some(text).map(|text| time_of(&text).ok_or_else(wrong)).transpose()
        };
        Ok(EventQuery {
            after: None,
            since: time(&self.since)?,
            until: time(&self.until)?,
            kinds: some(&self.kind).into_iter().collect(),
            severity: Severity::from_name(&self.severity),
            backend: some(&self.backend),
            subject: some(&self.subject),
            limit: EVENTS,
        })
    }

    /// Encodes the filter as `name=value&` pairs, omitting `until` so that the caller can add it.
    fn address(&self) -> String {
        let parts = [
            ("severity", &self.severity),
            ("backend", &self.backend),
            ("kind", &self.kind),
            ("subject", &self.subject),
            ("since", &self.since),
        ];
        let mut address = String::new();
        for (name, value) in parts.iter().filter(|(_, value)| !value.trim().is_empty()) {
            address.extend([name, "=", &path_in_url(value.trim().as_bytes()), "&"]);
        }
        address
    }
}

/// Serves `GET /events`: the filtered event log.
pub(crate) async fn events(view: View, Query(filter): Query<EventFilter>) -> Page {
    let page = view.call(ListEvents::page(filter.query()?)).await?.into_page()?;
    let backends = view.call(ListBackends {}).await?;
    let address = filter.address();
    let oldest = page.events.first().filter(|_| page.more);
    let body = html! {
        h1 { "Activity" }
        (tabs("/events"))
        (search(&filter, &backends))
        div #events data-live {
            @if page.events.is_empty() { p.empty { "No events match." } } @else { (table(&page.events)) }
        }
        p.pager {
            @if !filter.until.is_empty() { a href={ "/events?" (address) } { "Newest" } }
            @if let Some(oldest) = oldest { a rel="next" href={ "/events?" (address) "until=" (oldest.time) } { "Older" } }
            a href={ "/api/events?" (address) "limit=10000" } download="events.json" { "Export as JSON" }
        }
    };
    Ok(view.page("Activity", &body))
}

fn search(filter: &EventFilter, backends: &[Location]) -> Markup {
    html! {
        form.search method="get" action="/events" role="search" {
            label { "Minimum severity " select name="severity" {
                @for severity in Severity::ALL {
                    option value=(severity.as_str()) selected[filter.severity == severity.as_str()] { (severity.as_str()) }
                }
            } }
            label { "Backend " select name="backend" {
                option value="" { "any backend" }
                @for backend in backends {
                    option value=(backend.id) selected[filter.backend == backend.id] { (backend.id) }
                }
            } }
            label { "Subject " input type="search" name="subject" value=(filter.subject) placeholder="a path or CID"; }
            label { "Since " input name="since" value=(filter.since) placeholder="2h"; }
            button type="submit" { "Find" }
        }
    }
}

/// Renders events as a table, newest first.
fn table(events: &[Event]) -> Markup {
    html! {
        table {
            (head(&["Time", "Severity", "Event", "Subject", "Details"]))
            tbody {
                @for event in events.iter().rev() {
                    @let (class, word) = event_style(event.severity);
                    tr {
                        th scope="row" { (moment(&event.time)) }
                        (cell("Severity", badge(class, word)))
                        (cell("Event", html! {
                            (capital(&event.kind.replace('_', " ")))
                            @if event.count > 1 { " (" (counted(event.count, "time", "times")) ")" }
                        }))
                        (cell("Subject", about(event)))
                        (cell("Details", detail(&event.detail)))
                    }
                }
            }
        }
    }
}
