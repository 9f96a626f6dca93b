//! The detail page of a backend and its actions.
//!
//! Most actions run at once and return to this page. Draining and removing can cost copies, so each
//! has a confirmation page that shows its impact first. A drain moves every copy to other backends,
//! whereas a removal only stops using the backend.
//!
//! A [`Location`] is either a backend or the volume's local store, which has no actions.

use cairnfs_backends::Removable;
use cairnfs_base::types::{grouped, readable_url};
use cairnfs_replication::BackendState;
use cairnfs_volume::protocol::operations::backend::heal::SimulateLoss;
use cairnfs_volume::protocol::operations::backend::membership::{
    EjectBackend, RecoverBackend, RemoveBackend, SetBackend, SetReadOnly, TestBackend,
};
use cairnfs_volume::protocol::operations::backend::migration::DrainBackend;
use cairnfs_volume::protocol::operations::queue::{PauseQueue, ResumeQueue};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, ListBackends};
use cairnfs_volume::protocol::operations::status::volume::{BackendDetails, Location};
use maud::{Markup, html};

use super::moves::drain_notice;
use crate::api::action::IntoAction;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    backend_style, button, bytes, confirm_or_cancel, counted, explained_fact, fact, failure_domain,
    price, privacy_badges, read_time, sentence, used_space,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::dashboard::{backend_form, outcome, reports};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::PathParam;

async fn find_backend(view: &View, id: &str) -> Result<Location, Problem> {
    let locations = view.call(ListBackends {}).await?;
    locations.into_iter().find(|backend| backend.id == id).ok_or_else(|| {
        Problem::new(ProblemCode::NotFound, format!("there is no backend `{id}`"))
            .hint("it may have been removed; the Backends page lists the current ones")
    })
}

/// Serves `GET /backends/ID`.
pub(crate) async fn backend(view: View, PathParam(id): PathParam) -> Page {
    let backend = find_backend(&view, &id).await?;
    page(&view, &backend, &backend_form::values(&backend.url), &html! {}).await
}

/// Renders the page. `settings` fills the settings form, and `notice` reports a failed change.
async fn page(view: &View, backend: &Location, settings: &Fields, notice: &Markup) -> Page {
    let status = view.call(GetStatus {}).await?;
    let locations = &status.backends;
    let id = &backend.id;
    // The actions below have the button.
    let can_stop_here = false;

    let body = html! {
        (notice)
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { (id) }
        div #state data-live {
            p {
                (backend_style(backend)) (privacy_badges(locations, id)) " "
                code.whole { (readable_url(&backend.url)) }
            }
            @if !backend.last_error.is_empty() {
                p.notice.bad.lines { (sentence(&backend.last_error)) }
            }
            @if backend.is(|details| details.draining) { (drain_notice(backend, &status, can_stop_here)) }
            (facts(backend, locations))
        }
        p { a href={ "/pins?backend=" (id) } { "Pins on this backend" } " · "
            a href={ "/events?backend=" (id) } { "Events for this backend" } }
        @if id == "local" {
            p.quiet { "This is the volume's local store, on this machine's disk." }
        } @else if view.may(Role::Operator) {
            div #controls data-live {
                (actions(view, backend))
                @if view.may(Role::Admin) { (backend_form::form(id, settings)) }
            }
        }
    };
    Ok(view.page("Backends", &body))
}

/// Renders a duration in milliseconds, or nothing if it is unknown.
fn duration_fact(name: &str, ms: Option<u64>) -> Markup {
    let Some(ms) = ms else { return html! {} };
    fact(name, format!("{} ms", grouped(ms)))
}

/// Renders the key figures of `backend`, which is one of `locations`.
fn facts(backend: &Location, locations: &[Location]) -> Markup {
    let details = backend.backend();
    let tier = details.and_then(|details| details.tier.as_ref());
    let domain = failure_domain(backend, locations);
    let download_ms = details.and_then(|details| details.read_mib_ms);
    let upload_ms = details.and_then(|details| details.send_mib_ms);

    html! {
        dl.facts {
            (fact("Copies", grouped(backend.copies)))
            (fact("Used", used_space(backend)))
            (explained_fact("Failure domain", domain, "Storage that can fail together."))
            @if let Some(tier) = tier { (fact("Tier", tier)) }
            (fact("Read latency", read_time(backend)))
            (duration_fact("Download time per MiB", download_ms))
            (duration_fact("Upload time per MiB", upload_ms))
            (fact("Monthly cost", price(details.map(|details| &*details.cost_per_month))))
            @if let Some(BackendDetails { month, errors, .. }) = details {
                @let requests = counted(month.requests, "request", "requests");
                (fact("Usage this month", format!("{requests}, {} read", bytes(month.read_bytes))))
                (fact("Errors since mount", grouped(errors.values().sum())))
            }
        }
    }
}

/// Renders the buttons that the caller's role and the backend's state allow.
fn actions(view: &View, backend: &Location) -> Markup {
    html! {
        form.actions method="post" action={ "/backends/" (backend.id) } {
            (button("test", "Test"))
            (button("recover", "Reconnect and verify"))
            @if backend.is(|details| details.paused) {
                (button("resume", "Resume"))
            } @else {
                (button("pause", "Pause"))
            }
            @if view.may(Role::Admin) {
                @if Removable::of(&backend.url).is_some() {
                    @if backend.state == BackendState::Down {
                        (button("undo_eject", "Use again"))
                    } @else {
                        (button("eject", "Eject"))
                    }
                }
                @if backend.is(|details| details.read_only) {
                    (button("writable", "Make writable"))
                } @else {
                    (button("read_only", "Make read-only"))
                }
                a.button href={ "/move?from=" (backend.id) } { "Move copies…" }
                @if backend.is(|details| details.draining) {
                    (button("stop_drain", "Stop draining"))
                } @else {
                    a.button.danger href={ "/backends/" (backend.id) "/drain" } { "Drain…" }
                }
                a.button.danger href={ "/backends/" (backend.id) "/remove" } { "Remove…" }
            }
        }
    }
}

/// Serves `GET /backends/ID/remove`: a confirmation that shows the impact of the removal.
pub(crate) async fn removal(view: View, PathParam(id): PathParam) -> Page {
    view.caller.need(Role::Admin)?;
    let backend = find_backend(&view, &id).await?;
    let loss = view.call(SimulateLoss { ids: vec![id.clone()] }).await?;
    let body = html! {
        nav.way aria-label="Backends" {
            a href="/backends" { "All backends" } " / " a href={ "/backends/" (id) } { (id) }
        }
        h1 { "Remove " (id) "?" }
        p {
            (counted(backend.copies, "pin has", "pins have"))
            " a copy on this backend. "
            "Its data is not deleted, but no longer counts toward any policy."
        }
        div #loss data-dated { (reports::loss(&loss)) }
        form.stack method="post" action={ "/backends/" (id) } {
            label {
                input type="checkbox" name="force" value="1";
                " Force removal, losing data stored only on this backend"
            }
            p.help {
                "Without this option, removal fails if the backend holds the last verified copy "
                "of any pin. Drain it first to avoid data loss."
            }
            (confirm_or_cancel("remove", "Remove backend", &format!("/backends/{id}")))
        }
    };
    Ok(view.page("Backends", &body))
}

/// Handles `POST /backends/ID`: runs the selected action on the backend.
pub(crate) async fn change(view: View, PathParam(id): PathParam, fields: Fields) -> FormResult {
    let backend = find_backend(&view, &id).await?;
    let back = format!("/backends/{id}");
    let action = match fields.value("do") {
        "test" => TestBackend { url: backend.url, make: false }.into_action(),
        "recover" => RecoverBackend { id, wait: false }.into_action(),
        "pause" => PauseQueue { backend: Some(id) }.into_action(),
        "resume" => ResumeQueue { backend: Some(id) }.into_action(),
        "read_only" => SetReadOnly { id, off: false }.into_action(),
        "writable" => SetReadOnly { id, off: true }.into_action(),
        "eject" => EjectBackend { id, force: false, undo: false }.into_action(),
        "undo_eject" => EjectBackend { id, force: false, undo: true }.into_action(),
        "stop_drain" => DrainBackend { id, stop: true, wait: false }.into_action(),
        "set" => return save_settings(&view, &backend, fields).await,
        "remove" => {
            let request = RemoveBackend { id, force: fields.value("force") == "1" };
            return view.change(request, "/backends").await;
        }
        _ => return Err(fields.unknown()),
    };
    view.change(action?, &back).await
}

/// Saves the settings form, or shows it again with its errors.
async fn save_settings(view: &View, backend: &Location, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let values = backend_form::parse_form(&backend.url, &mut fields);
    let mut notice = html! {};
    if fields.is_valid() {
        let job = view.run(SetBackend { id: backend.id.clone(), values }).await?;
        if job.problem.is_none() {
            return Ok(View::redirect(&format!("/backends/{}", backend.id), &[job]));
        }
        notice = outcome::notice(&job);
    }

    Ok(rejected(page(view, backend, &fields, &notice).await?))
}
