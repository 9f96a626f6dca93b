//! The page that lists all backends.

use maud::{Markup, html};

use super::overview::moves;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    backend_style, badge, button, cell, counted, head, number, price, read_time, used, words,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::protocol::operations::backend::heal::SimulateLoss;
use crate::protocol::operations::backend::migration::Rebalance;
use crate::protocol::operations::status::report::{Backend, GetStatus};
use crate::protocol::operations::status::volume::as_backends;
use crate::protocol::request::IntoMessage;
use crate::types::grouped;

/// Serves `GET /backends`.
pub(crate) async fn backends(view: View) -> Page {
    let status = view.call(GetStatus {}).await?;
    let body = html! {
        h1 { "Backends" }
        div #warnings data-live {
            @for warning in status.safety.iter().flat_map(|safety| &safety.warnings) { p.notice { (crate::api::dashboard::outcome::sentence(warning)) } }
        }
        div.tools {
            @if view.may(Role::Admin) { a.button.first href="/backends/add" { "Add a backend" } }
            p.quiet {
                "Copies can be spread over " (counted(status.places, "failure domain", "failure domains"))
                "; the policy needs " (grouped(status.wanted_places)) "."
            }
        }
        div #moves data-live { (moves(&status.moves)) }
        form method="post" action="/backends" {
            div #places data-live { (table(&as_backends(&status.backends), view.may(Role::Operator))) }
            @if view.may(Role::Operator) {
                p.actions {
                    (button("loss", "Simulate loss of selected"))
                    @if view.may(Role::Admin) { (button("rebalance", "Rebalance")) }
                }
            }
        }
        @if status.backends.len() == 1 {
            p.empty { "All data is only on this disk. Add a backend for a second copy." }
        }
    };
    Ok(view.page("Backends", &body))
}

fn table(all: &[Backend], can_choose: bool) -> Markup {
    html! {
        table {
            (head(&["Name", "State", "#Pins", "#Used", "Failure domain", "#Read latency", "#Monthly cost"]))
            tbody {
                @for backend in all {
                    @let (class, word) = backend_style(backend);
                    tr {
                        th scope="row" {
                            @if can_choose {
                                input type="checkbox" name="id" value=(backend.id) aria-label={ "Select " (backend.id) };
                                " "
                            }
                            a href={ "/backends/" (backend.id) } { (backend.id) }
                            @if backend.kind != backend.id { " " span.quiet { (backend.kind) } }
                        }
                        (cell("State", html! {
                            (badge(class, word))
                            @if !backend.last_error.is_empty() { p.lines { (words(&backend.last_error)) } }
                        }))
                        (number("Pins", grouped(backend.copies)))
                        (number("Used", used(backend)))
                        (cell("Failure domain", backend.domain.as_deref().unwrap_or("–")))
                        (number("Read latency", read_time(backend)))
                        (number("Monthly cost", price(backend.cost_per_month.as_deref())))
                    }
                }
            }
        }
    }
}

/// Handles `POST /backends`: simulates a loss or starts a rebalance.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let (role, label, message) = match fields.one("do") {
        "loss" => {
            let ids = fields.all("id");
            if ids.is_empty() {
                let problem = Problem::new(ProblemCode::Usage, "no backends selected");
                return Err(problem.hint("go back and select at least one").into());
            }
            (Role::Operator, "simulate loss", SimulateLoss { ids }.into_message())
        }
        "rebalance" => {
            let request = Rebalance { wait: false, dry_run: false, stop: false };
            (Role::Admin, "rebalance", request.into_message())
        }
        _ => return Err(fields.unknown()),
    };
    let message = message?;
    view.change(role, (label, message), "/backends").await
}
