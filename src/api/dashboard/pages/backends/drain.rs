//! Previews the drain of one or more backends, and starts it once confirmed.
//!
//! A drain moves every copy off a backend, so that the backend can be removed.

use cairnfs_base::types::grouped;
use cairnfs_volume::protocol::operations::backend::heal::SimulateLoss;
use cairnfs_volume::protocol::operations::backend::migration::{
    DrainBackend, DrainPreview, PreviewDrain,
};
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{
    bytes, confirm_or_cancel, counted, file_link, head, number, sentence,
};
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::extract::PathParam;

/// Serves `GET /backends/ID/drain`.
pub(crate) async fn preview_page(view: View, PathParam(id): PathParam) -> Page {
    confirm(&view, &[id]).await
}

/// Renders what draining `ids` would move, and asks for confirmation.
pub(super) async fn confirm(view: &View, ids: &[String]) -> Page {
    view.caller.need(Role::Admin)?;
    let mut previews = Vec::new();
    for id in ids {
        previews.push(view.call(PreviewDrain { id: id.clone() }).await?);
    }

    // Each preview assumes that the other backends stay in service. For several backends,
    // the simulated loss of all of them gives the combined figures.
    let combined = match ids {
        [_] => None,
        _ => Some(view.call(SimulateLoss { ids: ids.to_vec() }).await?.heal),
    };

    let names = ids.join(", ");
    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { "Drain " (names) "?" }
        p {
            "A draining backend receives no new copies. Each of its copies is released once another "
            "backend has a verified replacement. You can stop the drain, but moved copies do not return."
        }
        @if let Some(heal) = &combined {
            p.notice.warn[heal.unplaced_copies > 0] {
                "Draining them together uploads " (counted(heal.copies, "copy", "copies"))
                " (" (bytes(heal.bytes)) "). "
                @if heal.unplaced_copies > 0 {
                    "No other backend can take " (counted(heal.unplaced_copies, "copy", "copies")) ". "
                }
                "The figures below are for each backend alone."
            }
        }
        @for preview in &previews {
            @if combined.is_some() { h2 { (preview.id) } }
            (preview_section(preview))
        }
        form method="post" action="/backends" {
            @for id in ids { input type="hidden" name="id" value=(id); }
            (confirm_or_cancel("confirm_drain", &format!("Drain {names}"), "/backends"))
        }
    };
    Ok(view.page("Backends", &body))
}

/// Renders where the copies of one backend would go, and which of them cannot move yet.
fn preview_section(preview: &DrainPreview) -> Markup {
    html! {
        p {
            (preview.id) " holds " (counted(preview.copies, "copy", "copies"))
            " (" (bytes(preview.bytes)) ")."
        }
        @if !preview.destinations.is_empty() {
            table.narrow {
                (head(&["Destination", "#Copies", "#To upload"]))
                tbody {
                    @for backend in &preview.destinations {
                        tr {
                            th scope="row" { (backend.id) }
                            (number("Copies", grouped(backend.copies)))
                            (number("To upload", bytes(backend.bytes)))
                        }
                    }
                }
            }
        }
        @if preview.blocked_copies > 0 {
            div.notice.warn {
                p {
                    strong {
                        (counted(preview.blocked_copies, "copy", "copies"))
                        " (" (bytes(preview.blocked_bytes)) ") cannot move yet. "
                    }
                    (sentence(&preview.blocked_reason))
                    " The drain finishes once another backend is available, or you "
                    a href="/add-backend" { "add one" } "."
                }
                ul.whole { @for path in &preview.blocked_paths { li { (file_link(path)) } } }
            }
        }
    }
}

/// Starts draining each of `ids`.
pub(super) async fn start(view: &View, ids: Vec<String>) -> FormResult {
    let mut jobs = Vec::new();
    for id in ids {
        jobs.push(view.run(DrainBackend { id, stop: false, wait: false }).await?);
    }
    Ok(View::redirect("/backends", &jobs))
}
