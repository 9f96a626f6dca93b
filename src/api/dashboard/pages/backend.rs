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
            .hint("it may have been removed: /backends lists those that there are")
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
                    (counted(backend.copies, "content is", "contents are")) " still there. They leave by themselves; "
                    "it can be removed when none is left."
                }
            }
            (facts(&backend))
        }
        @if id == "local" {
            p.quiet { "This is the volume's own store, on the disk of this machine." }
        } @else if view.may(Role::Operator) {
            (actions(&view, &backend))
            @if view.may(Role::Admin) { (backend_form::form(&id, &backend.url)) }
        }
        p { a href={ "/pins?backend=" (id) } { "Pins with a copy there" } " · "
            a href={ "/events?backend=" (id) } { "What happened there" } }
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
            (fact("Contents", grouped(backend.copies)))
            (fact("Used", used(backend)))
            (fact("Fails with", backend.domain.as_deref().unwrap_or("–")))
            @if let Some(tier) = &backend.tier { (fact("Tier", tier)) }
            (fact("A read takes", read_time(backend)))
            (speed("A MiB is read in", backend.read_mib_ms))
            (speed("A MiB is sent in", backend.send_mib_ms))
            (fact("Costs a month", price(backend.cost_per_month.as_deref())))
            @if let Some(month) = &backend.month {
                (fact("Asked this month", format!("{}, {} read", counted(month.requests, "call", "calls"), bytes(month.read_bytes))))
            }
            @if backend.errors.is_some() { (fact("Failed calls since the mount", grouped(failed))) }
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
            (button("test", "Test it"))
            (button("recover", "It is well again: look now"))
            (either(backend.paused, ("pause", "Pause"), ("resume", "Go on")))
            @if view.may(Role::Admin) {
                (either(backend.read_only, ("read_only", "Make it read-only"), ("writable", "Let it be written to")))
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
        p { (counted(backend.copies, "content has", "contents have")) " a copy there. What lies there stays as it is, but counts no more." }
        (outcome::loss(&loss))
        form.stack method="post" action={ "/backends/" (id) } {
            label { input type="checkbox" name="force" value="1"; " Give up what only it has" }
            p.quiet { "Without this, it is not removed while it has the last verified copy of anything. To lose nothing, drain it first." }
            p.actions { (button("remove", "Remove it")) a.button href={ "/backends/" (id) } { "Keep it" } }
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
        "recover" => {
            (Role::Operator, "look again", RecoverBackend { id, wait: false }.into_message())
        }
        "pause" => (Role::Operator, "pause", PauseQueue { backend: Some(id) }.into_message()),
        "resume" => (Role::Operator, "go on", ResumeQueue { backend: Some(id) }.into_message()),
        "read_only" => {
            (Role::Admin, "make it read-only", SetReadOnly { id, off: false }.into_message())
        }
        "writable" => {
            (Role::Admin, "let it be written to", SetReadOnly { id, off: true }.into_message())
        }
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
            (Role::Admin, "set a backend", SetBackend { id, values }.into_message())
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
