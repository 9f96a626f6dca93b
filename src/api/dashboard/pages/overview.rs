//! The overview page, which summarizes whether the volume's data is safe.

use maud::{Markup, html};

use crate::api::dashboard::components::{
    about, ago, backend_style, badge, bytes, cell, counted, detail, event_style, fact,
    format_duration, head, number, progress, read_time, shares, used, volume_style, words,
};
use crate::api::dashboard::outcome;
use crate::api::dashboard::response::Page;
use crate::api::dashboard::view::View;
use crate::metadata::{EventQuery, Severity};
use crate::protocol::operations::status::events::{Event, ListEvents};
use crate::protocol::operations::status::report::{Alarm, Backend, GetStatus, Move, VolumeState};
use crate::protocol::operations::status::safety::Safety;
use crate::protocol::operations::status::volume::{VolumeStatus, as_backends};
use crate::types::grouped;

/// Number of events shown on the overview.
const RECENT_EVENTS: usize = 6;

/// Serves `GET /`.
pub(crate) async fn overview(view: View) -> Page {
    let status = view.call(GetStatus {}).await?;
    let recovery = status.safety.as_ref();
    let query = EventQuery {
        severity: Some(Severity::Notice),
        limit: RECENT_EVENTS,
        ..EventQuery::default()
    };
    // Events contain file names, so they are hidden from tokens bound to a user.
    let events = match view.caller.user {
        None => Some(view.call(ListEvents::page(query)).await?.into_page()?),
        Some(_) => None,
    };
    let is_empty = status.files == 0 && status.state == VolumeState::Ok;
    let (class, word) = if is_empty { ("plain", "Empty") } else { volume_style(status.state) };
    let body = html! {
        div #state data-live {
            p.state { (badge(class, word)) }
            h1 { (status.summary) }
            (alarms(&status.alarms))
            @if let Some(recovery) = recovery {
                @if recovery.unreplicated.files > 0 { p { "Open files: " (recovery.unreplicated) "." } }
                @for warning in &recovery.warnings { p.notice { (outcome::sentence(warning)) } }
            }
            @if is_empty {
                p { "Copy files into the mount, or " a href="/files" { "upload them here" } "." }
            }
            (facts(&status))
            @if status.pins.total > 0 { (safety(&status)) }
            (moves(&status.moves))
        }
        section #places data-live aria-labelledby="backends" {
            h2 #backends { "Backends" }
            (backends(&as_backends(&status.backends), recovery))
            @if status.backends.len() == 1 {
                p { "All data is only on this disk. " a href="/backends/add" { "Add a backend" } " for a second copy." }
            }
        }
        @if let Some(events) = &events {
            section #lately data-live aria-labelledby="events" {
                h2 #events { "Recent events" }
                (lately(&events.events))
            }
        }
    };
    Ok(view.page("Overview", &body))
}

/// Renders the active alarms with their advice.
pub(crate) fn alarms(all: &[Alarm]) -> Markup {
    html! {
        @for alarm in all {
            div.notice.bad {
                p { strong { (if alarm.subject == "volume" { "The volume" } else { &alarm.subject }) ": " (words(&alarm.detail)) } }
                p { (outcome::sentence(&alarm.advice)) " " span.quiet { "Started " (ago(&alarm.since)) "." } }
            }
        }
    }
}

/// Joins up to three names and counts the rest.
fn named(backends: &[String]) -> String {
    let (shown, others) = backends.split_at(backends.len().min(3));
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    shown.join(", ") + &more
}

fn facts(status: &VolumeStatus) -> Markup {
    let checkpoint = &status.checkpoint;
    let queue = &status.queue;
    html! {
        dl.facts {
            (fact("Files", grouped(status.files)))
            (fact("Total size", bytes(status.bytes)))
            (fact("Waiting for copies", html! {
                a href="/activity" { (counted(queue.pending, "pin", "pins")) }
                @if queue.paused { " " (badge("warn", "paused")) }
                @if !queue.automatic { " " a href="/policies#kept" { (badge("warn", "manual repair")) } }
            }))
            (fact("Last checkpoint", if checkpoint.sequence == 0 {
                html! { "none yet" }
            } else {
                html! {
                    (format_duration(checkpoint.age_s)) " ago"
                    small.quiet { "at " (named(&checkpoint.places)) }
                }
            }))
        }
    }
}

fn safety(status: &VolumeStatus) -> Markup {
    let pins = &status.pins;
    html! {
        h2 { "Pins by replication state" }
        (shares(&[
            ("bad", "below minimum", pins.below_min, "/pins?state=below_min"),
            ("warn", "below target", pins.below_target, "/pins?state=below_target"),
            ("good", "at target", pins.at_target, "/pins?state=at_target"),
            ("plain", "above maximum", pins.over_max, "/pins?state=over_max"),
        ]))
    }
}

/// Renders the progress of replica migrations.
pub(crate) fn moves(all: &[Move]) -> Markup {
    html! {
        @for one in all {
            p {
                (outcome::capital(&one.what)) ": "
                (progress(&one.what, one.moved, Some(one.moved + one.left)))
                " pins, " (bytes(one.left_bytes)) " remaining."
            }
        }
    }
}

fn backends(all: &[Backend], recovery: Option<&Safety>) -> Markup {
    html! {
        table {
            (head(&["Name", "State", "Standalone restore", "#Pins", "#Used", "#Read latency"]))
            tbody {
                @for backend in all {
                    @let (class, word) = backend_style(backend);
                    tr {
                        th scope="row" { a href={ "/backends/" (backend.id) } { (backend.id) } }
                        (cell("State", html! {
                            (badge(class, word))
                            @if !backend.last_error.is_empty() { p.lines { (words(&backend.last_error)) } }
                        }))
                        (cell("Standalone restore", html! {
                            @for coverage in recovery.iter().flat_map(|safety| &safety.backends).filter(|one| one.id == backend.id) { (coverage) }
                        }))
                        (number("Pins", grouped(backend.copies)))
                        (number("Used", used(backend)))
                        (number("Read latency", read_time(backend)))
                    }
                }
            }
        }
    }
}

/// Renders events as a list, newest first.
pub(crate) fn lately(events: &[Event]) -> Markup {
    html! {
        @if events.is_empty() { p.quiet { "No notable events." } }
        ol.events {
            @for event in events.iter().rev() {
                @let (class, word) = event_style(event.severity);
                li {
                    (badge(class, word)) " "
                    (outcome::capital(&event.kind.replace('_', " ")))
                    @if !event.subject.is_empty() { " · " (about(event)) }
                    " " span.quiet { (ago(&event.time)) }
                    @if !event.detail.is_empty() { div { (detail(&event.detail)) } }
                }
            }
        }
    }
}
