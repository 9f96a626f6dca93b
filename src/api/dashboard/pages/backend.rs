//! The detail page of a backend and its actions.

use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{
    backend_style, badge, button, bytes, counted, fact, price, read_time, used, words,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::dashboard::{backend_form, outcome};
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::PathParam;
use crate::protocol::operations::backend::heal::SimulateLoss;
use crate::protocol::operations::backend::membership::{
    RecoverBackend, RemoveBackend, SetBackend, SetReadOnly, TestBackend,
};
use crate::protocol::operations::backend::migration::DrainBackend;
use crate::protocol::operations::queue::{PauseQueue, ResumeQueue};
use crate::protocol::operations::status::report::{Backend, ListBackends};
use crate::protocol::operations::status::volume::as_backends;
use crate::protocol::request::IntoMessage;
use crate::types::grouped;

async fn find(view: &View, id: &str) -> Result<Backend, Problem> {
    let all = as_backends(&view.call(ListBackends {}).await?);
    all.into_iter().find(|backend| backend.id == id).ok_or_else(|| {
        Problem::new(ProblemCode::NotFound, format!("there is no backend `{id}`"))
            .hint("it may have been removed; /backends lists the current backends")
    })
}

/// Serves `GET /backends/ID`.
pub(crate) async fn backend(view: View, PathParam(id): PathParam) -> Page {
    let backend = find(&view, &id).await?;
    let (class, word) = backend_style(&backend);
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { (id) }
        div #state data-live {
            p { (badge(class, word)) " " code.whole { (backend.url) } }
            @if !backend.last_error.is_empty() { p.notice.bad.lines { (words(&backend.last_error)) } }
            @if backend.draining {
                p.notice.warn {
                    (counted(backend.copies, "pin is", "pins are")) " still on this backend. Copies move automatically; "
                    "you can remove the backend once it is empty."
                }
            }
            (facts(&backend))
        }
        @if id == "local" {
            p.quiet { "This is the volume's local store, on this machine's disk." }
        } @else if view.may(Role::Operator) {
            (actions(&view, &backend))
            @if view.may(Role::Admin) { (backend_form::form(&id, &backend.url)) }
        }
        p { a href={ "/pins?backend=" (id) } { "Pins on this backend" } " · "
            a href={ "/events?backend=" (id) } { "Events for this backend" } }
    };
    Ok(view.page("Backends", &body))
}

fn facts(backend: &Backend) -> Markup {
    let speed = |name: &str, ms: Option<u64>| {
        ms.map(|ms| fact(name, format!("{} ms", grouped(ms)))).unwrap_or_default()
    };
    let failed = backend.errors.iter().flatten().map(|(_, count)| count).sum::<u64>();
    html! {
        dl.facts {
            (fact("Pins", grouped(backend.copies)))
            (fact("Used", used(backend)))
            (fact("Failure domain", backend.domain.as_deref().unwrap_or("–")))
            @if let Some(tier) = &backend.tier { (fact("Tier", tier)) }
            (fact("Read latency", read_time(backend)))
            (speed("Download time per MiB", backend.read_mib_ms))
            (speed("Upload time per MiB", backend.send_mib_ms))
            (fact("Monthly cost", price(backend.cost_per_month.as_deref())))
            @if let Some(month) = &backend.month {
                (fact("Usage this month", format!("{}, {} read", counted(month.requests, "request", "requests"), bytes(month.read_bytes))))
            }
            @if backend.errors.is_some() { (fact("Failed requests since mount", grouped(failed))) }
        }
    }
}

fn actions(view: &View, backend: &Backend) -> Markup {
    let either = |is_set: bool, on: (&str, &str), off: (&str, &str)| {
        let (action, words) = if is_set { off } else { on };
        button(action, words)
    };
    html! {
        form.actions method="post" action={ "/backends/" (backend.id) } {
            (button("test", "Test"))
            (button("recover", "Recover now"))
            (either(backend.paused, ("pause", "Pause"), ("resume", "Resume")))
            @if view.may(Role::Admin) {
                (either(backend.read_only, ("read_only", "Make read-only"), ("writable", "Make writable")))
                (either(backend.draining, ("drain", "Drain: move all copies away"), ("stay", "Stop draining")))
                a.button href={ "/backends/" (backend.id) "/remove" } { "Remove…" }
            }
        }
    }
}

/// Serves `GET /backends/ID/remove`: a confirmation that shows the impact of the removal.
pub(crate) async fn removal(view: View, PathParam(id): PathParam) -> Page {
    view.caller.need(Role::Admin)?;
    let backend = find(&view, &id).await?;
    let loss = view.call(SimulateLoss { ids: vec![id.clone()] }).await?;
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } " / " a href={ "/backends/" (id) } { (id) } }
        h1 { "Remove " (id) "?" }
        p { (counted(backend.copies, "pin has", "pins have")) " a copy on this backend. Its data is not deleted, but no longer counts toward any policy." }
        (outcome::loss(&loss))
        form.stack method="post" action={ "/backends/" (id) } {
            label { input type="checkbox" name="force" value="1"; " Force removal, losing data stored only on this backend" }
            p.quiet { "Without this option, removal fails if the backend holds the last verified copy of any pin. Drain it first to avoid data loss." }
            p.actions { (button("remove", "Remove backend")) a.button href={ "/backends/" (id) } { "Cancel" } }
        }
    };
    Ok(view.page("Backends", &body))
}

/// Handles `POST /backends/ID`: runs the selected action on the backend.
pub(crate) async fn change(view: View, PathParam(id): PathParam, fields: Fields) -> FormResult {
    let backend = find(&view, &id).await?;
    // A removed backend has no page, so redirect to the list.
    let back = if fields.one("do") == "remove" { String::new() } else { format!("/{id}") };
    let (role, description, request) = match fields.one("do") {
        "test" => {
            let request = TestBackend { url: backend.url, make: false }.into_message();
            (Role::Operator, "test", request)
        }
        "recover" => (Role::Operator, "recover", RecoverBackend { id, wait: false }.into_message()),
        "pause" => (Role::Operator, "pause", PauseQueue { backend: Some(id) }.into_message()),
        "resume" => (Role::Operator, "resume", ResumeQueue { backend: Some(id) }.into_message()),
        "read_only" => {
            (Role::Admin, "make read-only", SetReadOnly { id, off: false }.into_message())
        }
        "writable" => (Role::Admin, "make writable", SetReadOnly { id, off: true }.into_message()),
        "drain" => {
            (Role::Admin, "drain", DrainBackend { id, stop: false, wait: false }.into_message())
        }
        "stay" => (
            Role::Admin,
            "stop draining",
            DrainBackend { id, stop: true, wait: false }.into_message(),
        ),
        "set" => {
            let values = backend_form::parse_form(&backend.url, &fields);
            (Role::Admin, "configure a backend", SetBackend { id, values }.into_message())
        }
        "remove" => {
            let force = fields.one("force") == "1";
            (Role::Admin, "remove a backend", RemoveBackend { id, force }.into_message())
        }
        _ => return Err(fields.unknown()),
    };
    let request = request?;
    view.change(role, (description, request), &format!("/backends{back}")).await
}
