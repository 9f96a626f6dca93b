//! The page that lists all backends.
//!
//! A backend is a disk or a service that stores copies of the volume's files. The table also has a
//! row for the volume's local store. The user can select rows to simulate their loss or to drain
//! them, which moves their copies elsewhere.

use axum::response::IntoResponse;
use cairnfs_base::types::grouped;
use cairnfs_volume::protocol::operations::backend::heal::SimulateLoss;
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use cairnfs_volume::protocol::operations::status::volume::Location;
use maud::{Markup, html};

use super::{drain, moves};
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, cell, counted, danger_button, failure_domain, head, number, price, privacy_badges,
    read_time, used_space,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::pages::overview::{backend_state, cluster_link, warnings};
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;

/// Serves `GET /backends`.
pub(crate) async fn backends(view: View) -> Page {
    page(&view, &html! {}).await
}

/// Shows the page again, with the reason that the selection was refused.
async fn refuse(view: &View, reason: &str) -> FormResult {
    Ok(rejected(page(view, &html! { p.notice.bad role="alert" { (reason) } }).await?))
}

async fn page(view: &View, notice: &Markup) -> Page {
    let status = view.call(GetStatus {}).await?;
    // A token that is bound to a user can only read this page.
    let may = |role| view.may(role) && view.caller.user.is_none();
    let body = html! {
        h1 { "Backends" }
        (notice)
        div #warnings data-live { (warnings(view, &status)) }
        div.tools {
            @if may(Role::Admin) {
                a.button.first href="/add-backend" { "Add a backend" }
                a.button href="/move" { "Move copies…" }
            }
            (cluster_link(view, &status).await?)
            p #domains .quiet data-live {
                "Copies can be spread over "
                (counted(status.places, "failure domain", "failure domains"))
                "; the policy needs " (grouped(status.wanted_places)) "."
            }
        }
        div #moves data-live { (moves::progress_section(view, &status)) }
        form method="post" action="/backends" {
            div #places data-live { (backend_table(&status.backends, may(Role::Operator))) }
            @if may(Role::Operator) {
                p.actions {
                    (button("loss", "Simulate loss of selected"))
                    @if may(Role::Admin) {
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
                    tr id={ "backend-" (backend.id) } {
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

/// Handles `POST /backends`: simulates a loss, or drains backends.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let ids = fields.values_of("id");
    match fields.value("do") {
        "loss" | "drain" | "confirm_drain" if ids.is_empty() => {
            refuse(&view, "Select at least one backend first.").await
        }
        "loss" => view.change(SimulateLoss { ids }, "/backends").await,
        "drain" if ids.iter().any(|id| id == "local") => {
            refuse(&view, "The local store cannot be drained. Select only backends.").await
        }
        "drain" => Ok(drain::confirm(&view, &ids).await?.into_response()),
        "confirm_drain" => drain::start(&view, ids).await,
        _ => Err(fields.unknown()),
    }
}
