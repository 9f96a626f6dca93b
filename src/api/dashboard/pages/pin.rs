//! The detail page of a pin, and the actions on one or more pins.
//!
//! A pin is a file's content together with the copies that it must have; identical files share one.
//! The forms of this page and of the list of pins both post to [`change`]. Unpinning reduces a
//! file to one copy, so it first shows the result of a dry run and asks for confirmation.

use axum::response::IntoResponse;
use cairnfs_base::types::grouped;
use cairnfs_metadata::EventQuery;
use cairnfs_volume::protocol::operations::pins::{
    GetPinStatus, ListedPin, PinsUnpinned, ReplicatePins, Unpin, VerifyPins, What,
};
use cairnfs_volume::protocol::operations::queue::{CancelQueued, RetryQueued};
use cairnfs_volume::protocol::operations::status::events::ListEvents;
use maud::{Markup, html};

use super::events::event_list;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, bytes, confirm_or_cancel, counted, danger_button, fact, file_link, head, number,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::PathParam;

/// Number of events shown for one pin.
const HISTORY_EVENTS: usize = 50;
/// Number of files named in the preview of an unpin.
const PREVIEW_FILES: usize = 100;

/// Serves `GET /pins/CID`.
pub(crate) async fn pin(view: View, PathParam(id): PathParam) -> Page {
    let status = view.call(GetPinStatus { of: vec![What::Cid(id.clone())] }).await?;
    let Some(ListedPin { details: pin, .. }) = status.into_stored() else {
        let text = format!("no file in this volume has the CID {id}");
        return Err(Problem::new(ProblemCode::NotFound, text).into());
    };

    let paths = &pin.paths;
    let unlisted_files = pin.files.saturating_sub(paths.len() as u64);
    let query =
        EventQuery { subject: Some(id.clone()), limit: HISTORY_EVENTS, ..EventQuery::default() };
    let events = view.call(ListEvents::page(query)).await?.into_page()?;
    let outages = view.outages().await?;
    let file_name = paths.first().and_then(|path| path.rsplit('/').next());
    let used_by = counted(pin.files, "file or saved version", "files and saved versions");

    let body = html! {
        nav.way aria-label="Pins" { a href="/pins" { "All pins" } }
        h1 { "Pin of " (file_name.unwrap_or("an unnamed file")) }
        p {
            "CID " code.whole { (id) } " "
            button type="button" data-copy=(id) hidden { "Copy CID" }
        }
        dl #figures .facts data-live {
            (fact("Size", bytes(pin.size)))
            (fact("Copies", outages.count(&pin)))
            (fact("Used by", used_by))
        }
        @if !paths.is_empty() {
            ul.whole {
                @for path in paths { li { (file_link(path)) } }
                @if unlisted_files > 0 { li { "and " (grouped(unlisted_files)) " more, current or saved" } }
            }
        }
        @if view.may(Role::Operator) {
            form.actions method="post" action="/pins" {
                input type="hidden" name="cid" value=(id);
                input type="hidden" name="back" value={ "/pins/" (id) };
                (button("replicate", "Replicate"))
                (button("verify", "Verify copies"))
                @if view.may(Role::Admin) { (danger_button("unpin", "Unpin…")) }
            }
        }
        div #copies data-live { (outages.table(&pin)) }
        section #history data-live {
            h2 { "History" }
            @if events.events.is_empty() {
                p.quiet {
                    "No events for this pin. Batched replication and verification are listed under "
                    a href="/events" { "events" } "."
                }
            } @else { (event_list(&events.events)) }
        }
    };
    Ok(view.page("Pins", &body))
}

/// Handles `POST /pins`: applies an action to the selected pins.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let cids = fields.values_of("cid");
    let of: Vec<What> = cids.iter().cloned().map(What::Cid).collect();
    // Accept only a pin page as the place to return to, so that a form cannot redirect elsewhere.
    let requested_back = fields.value("back");
    let back = if requested_back.starts_with("/pins") { requested_back } else { "/pins" };
    // To some requests, an empty selection means everything.
    if cids.is_empty() {
        return Ok(View::redirect(back, &[]));
    }

    match (fields.non_empty("to"), fields.value("do")) {
        // A chosen destination backend implies replication, whatever `do` says.
        (to @ Some(_), _) | (to, "replicate") => {
            view.change(ReplicatePins { of, to, wait: true }, back).await
        }
        (None, "verify") => view.change(VerifyPins::all_replicas(of), back).await,
        (None, "retry") => view.change(RetryQueued { of }, back).await,
        (None, "cancel") => view.change(CancelQueued { of }, back).await,
        (None, "unpin") => {
            view.caller.need(Role::Admin)?;
            let preview = view.call(Unpin { of, files: true, dry_run: true }).await?;
            Ok(view.page("Pins", &confirm_unpin(&preview, &cids, back)).into_response())
        }
        (None, "confirm_unpin") => {
            view.change(Unpin { of, files: true, dry_run: false }, back).await
        }
        _ => Err(fields.unknown()),
    }
}

/// Renders links to the first [`PREVIEW_FILES`] of `paths`, and counts the rest.
fn file_list(paths: &[&str]) -> Markup {
    let unlisted_files = paths.len().saturating_sub(PREVIEW_FILES) as u64;
    html! {
        ul.whole {
            @for path in paths.iter().take(PREVIEW_FILES) { li { (file_link(path)) } }
            @if unlisted_files > 0 { li { "and " (grouped(unlisted_files)) " more" } }
        }
    }
}

/// Renders what unpinning would release, and asks for confirmation.
fn confirm_unpin(preview: &PinsUnpinned, cids: &[String], back: &str) -> Markup {
    let files = counted(preview.unpinned.len() as u64, "file", "files");
    let paths: Vec<&str> = preview.unpinned.iter().map(|file| file.path.as_str()).collect();
    html! {
        nav.way aria-label="Pins" { a href="/pins" { "All pins" } }
        h1 { "Unpin " (files) "?" }
        p.notice.bad {
            "An unpinned file keeps only one copy. "
            "If that copy is lost or damaged, the file cannot be recovered."
        }
        @if preview.files_kept > 0 {
            p {
                (counted(preview.files_kept, "file keeps", "files keep"))
                " several copies, which a snapshot or an identical file requires."
            }
        }
        @if preview.released.is_empty() {
            p { "No copies would be released now." }
        } @else {
            h2 { "Copies that will be released" }
            table.narrow {
                (head(&["Backend", "#Copies", "#Size"]))
                tbody {
                    @for backend in &preview.released {
                        tr {
                            th scope="row" { (backend.id) }
                            (number("Copies", grouped(backend.copies)))
                            (number("Size", bytes(backend.bytes)))
                        }
                    }
                }
            }
        }
        h2 { "Files" }
        (file_list(&paths))
        form method="post" action="/pins" {
            input type="hidden" name="back" value=(back);
            @for cid in cids { input type="hidden" name="cid" value=(cid); }
            (confirm_or_cancel("confirm_unpin", &format!("Unpin {files}"), back))
        }
    }
}
