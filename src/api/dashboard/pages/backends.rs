//! The page that lists all backends.
//!
//! A backend is a disk or a service that stores copies of the volume's files. The table also has a
//! row for the volume's local store. The user can select rows to simulate their loss or to drain
//! them, which moves their copies elsewhere. A rebalance moves copies from fuller backends to
//! emptier ones.

use axum::response::IntoResponse;
use cairnfs_base::types::grouped;
use cairnfs_volume::protocol::operations::backend::heal::SimulateLoss;
use cairnfs_volume::protocol::operations::backend::migration::Rebalance;
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::operations::status::volume::Location;
use maud::{Markup, html};

use super::drain;
use super::overview::{backend_state, cluster_link, migration_progress};
use crate::api::auth::Role;
use crate::api::dashboard::action::Action;
use crate::api::dashboard::components::{
    button, cell, counted, danger_button, failure_domain, head, number, price, privacy_badges,
    read_time, sentence, used_space,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

/// Serves `GET /backends`.
pub(crate) async fn backends(view: View) -> Page {
    let status = view.call(GetStatus {}).await?;
    let body = html! {
        h1 { "Backends" }
        div #warnings data-live {
            @for warning in &status.safety.warnings {
                p.notice.warn { (sentence(warning)) }
            }
        }
        div.tools {
            @if view.may(Role::Admin) { a.button.first href="/add-backend" { "Add a backend" } }
            (cluster_link(&view, &status).await?)
            p.quiet {
                "Copies can be spread over "
                (counted(status.places, "failure domain", "failure domains"))
                "; the policy needs " (grouped(status.wanted_places)) "."
            }
        }
        div #moves data-live { (migration_progress(&status.moves)) }
        form method="post" action="/backends" {
            div #places data-live { (backend_table(&status.backends, view.may(Role::Operator))) }
            @if view.may(Role::Operator) {
                p.actions {
                    (button("loss", "Simulate loss of selected"))
                    @if view.may(Role::Admin) {
                        (button("rebalance", "Rebalance all"))
                        (danger_button("drain", "Drain selected…"))
                    }
                }
            }
        }
        @if status.backends.len() == 1 {
            p.empty { "All data is only on this disk. Add a backend for a second copy." }
        }
    };
    Ok(view.page("Backends", &body))
}

fn backend_table(locations: &[Location], has_checkboxes: bool) -> Markup {
    html! {
        table {
            (head(&["Name", "State", "#Copies", "#Used", "Failure domain", "#Read latency", "#Monthly cost"]))
            tbody {
                @for backend in locations {
                    @let monthly_cost = backend.backend().map(|details| &*details.cost_per_month);
                    tr {
                        th scope="row" {
                            @if has_checkboxes {
                                input type="checkbox" name="id" value=(backend.id)
                                    aria-label={ "Select " (backend.id) };
                                " "
                            }
                            a href={ "/backends/" (backend.id) } { (backend.id) }
                            @if backend.kind != backend.id { " " span.quiet { (backend.kind) } }
                            (privacy_badges(locations, &backend.id))
                        }
                        (cell("State", backend_state(backend)))
                        (number("Copies", grouped(backend.copies)))
                        (number("Used", used_space(backend)))
                        (cell("Failure domain", failure_domain(backend, locations)))
                        (number("Read latency", read_time(backend)))
                        (number("Monthly cost", price(monthly_cost)))
                    }
                }
            }
        }
    }
}

/// Handles `POST /backends`: simulates a loss, drains backends or starts a rebalance.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let ids = fields.values_of("id");
    match fields.value("do") {
        "rebalance" => {
            let request = Rebalance { wait: false, dry_run: false, stop: false };
            view.change(Action::Rebalance, request, "/backends").await
        }
        "loss" | "drain" | "confirm_drain" if ids.is_empty() => {
            let problem = Problem::new(ProblemCode::Usage, "no backends selected");
            Err(problem.hint("go back and select at least one").into())
        }
        "loss" => view.change(Action::SimulateLoss, SimulateLoss { ids }, "/backends").await,
        "drain" if ids.iter().any(|id| id == "local") => {
            let problem = Problem::new(ProblemCode::Usage, "the local store cannot be drained");
            Err(problem.hint("go back and select only backends").into())
        }
        "drain" => Ok(drain::confirm(&view, &ids).await?.into_response()),
        "confirm_drain" => drain::start(&view, ids).await,
        _ => Err(fields.unknown()),
    }
}
