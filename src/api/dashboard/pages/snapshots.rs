//! The page that lists, creates and deletes snapshots.
//!
//! A snapshot is a read-only copy of a folder at one moment. Some of the listed ones are restore
//! points, on which a hold can be placed.
//!
//! A snapshot is browsed and restored like any other earlier state, on the pages in `past`.

use axum::response::IntoResponse;
use cairnfs_base::types::{grouped, path_in_url};
use cairnfs_volume::protocol::operations::restore_points::snapshot_moment;
use cairnfs_volume::protocol::operations::snapshot::{
    CreateSnapshot, HoldSnapshot, ListSnapshots, RemoveSnapshot, Snapshot,
};
use maud::{Markup, html};

use super::files::{components, is_in_snapshots};
use super::past::entries::page_url;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    badge, button, bytes, cell, confirm_or_cancel, counted, head, moment, number, primary_button,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::VolumePath;

const NAME: Input = Input::new("name", "Name", "Leave empty to use the current time.");
const FOLDER: Input = Input::new("folder", "Folder", "Leave empty for the whole volume.");

async fn find_snapshot(view: &View, name: &str) -> Result<Snapshot, Problem> {
    let snapshots = view.call(ListSnapshots {}).await?.snapshots;
    snapshots.into_iter().find(|snapshot| snapshot.name == name).ok_or_else(|| {
        Problem::new(ProblemCode::NotFound, format!("there is no snapshot `{name}`"))
    })
}

/// Returns the URL that restores an entry of the snapshots' folder, if the caller may. `url_path` is
/// its percent-encoded path.
pub(super) fn restore_url(view: &View, url_path: &str) -> Option<String> {
    let is_in_a_snapshot =
        is_in_snapshots(url_path.as_bytes()) && components(url_path.as_bytes()).len() > 1;
    let is_allowed = view.caller.need_all_files().is_ok();
    (is_in_a_snapshot && is_allowed).then(|| format!("/snapshots?path={url_path}"))
}

/// Serves `GET /snapshots`, or with `delete=NAME` the confirmation. With the `path` of an entry in
/// the snapshots' folder, it leads to the page that restores that entry.
pub(crate) async fn snapshots(
    view: View,
    VolumePath(path): VolumePath,
    query: Fields,
) -> FormResult {
    if let [_, name, inside @ ..] = components(&path.unwrap_or_default()).as_slice() {
        let name = String::from_utf8_lossy(name);
        let snapshots = view.call(ListSnapshots {}).await?.snapshots;
        // An automatic restore point is not listed, and is of the whole volume.
        let snapshot = snapshots.iter().find(|snapshot| snapshot.name == name);
        let folder = snapshot.map_or("", |snapshot| &snapshot.path);
        let original = [components(folder.as_bytes()).as_slice(), inside].concat().join(&b'/');
        let url = page_url("/restore", &original, Some(snapshot_moment(&name)));
        return Ok(View::redirect(&url, &[]));
    }

    let page = match query.raw("delete") {
        Some(name) => delete_page(&view, name).await?,
        None => list_page(&view, &Fields::default()).await?,
    };
    Ok(page.into_response())
}

/// Returns the URL of `page` for the top folder of a snapshot.
fn url_of(page: &str, snapshot: &Snapshot) -> String {
    let folder = snapshot.path.trim_start_matches('/');
    page_url(page, folder.as_bytes(), Some(snapshot_moment(&snapshot.name)))
}

async fn list_page(view: &View, fields: &Fields) -> Page {
    let snapshots = view.call(ListSnapshots {}).await?.snapshots;
    let body = html! {
        h1 { "Snapshots" }
        p.quiet {
            "A snapshot is a read-only copy of a folder at one moment. "
            "It shares unchanged data with the current files."
        }
        div #snapshots data-live {
            @if snapshots.is_empty() {
                p.empty { "No snapshots yet." }
            } @else {
                (snapshot_table(view, &snapshots))
            }
        }
        @if view.may(Role::Admin) {
            h2 { "New snapshot" }
            form method="post" action="/snapshots" {
                div.grid { (NAME.text(fields)) (FOLDER.text(fields)) }
                p.actions { (primary_button("create", "Create snapshot")) }
            }
        }
    };
    Ok(view.page("Snapshots", &body))
}

/// Renders the snapshots, newest first.
fn snapshot_table(view: &View, snapshots: &[Snapshot]) -> Markup {
    let can_change = view.may(Role::Admin);
    let columns = ["Name", "Created", "Folder", "#Files", "#Size", "#Actions"];
    let column_count = if can_change { columns.len() } else { columns.len() - 1 };
    html! {
        table.files {
            (head(&columns[..column_count]))
            tbody {
                @for snapshot in snapshots.iter().rev() {
                    tr id={ "snapshot-" (path_in_url(snapshot.name.as_bytes())) } {
                        th scope="row" {
                            a href=(url_of("/past", snapshot)) { (snapshot.name) }
                            @if snapshot.held { " " (badge("plain", "held")) }
                            @if snapshot.incomplete { " " (badge("warn", "incomplete")) }
                        }
                        (cell("Created", moment(&snapshot.created)))
                        (cell("Folder", &snapshot.path))
                        (number("Files", grouped(snapshot.files)))
                        (number("Size", bytes(snapshot.bytes)))
                        @if can_change { (number("", actions(snapshot))) }
                    }
                }
            }
        }
    }
}

fn actions(snapshot: &Snapshot) -> Markup {
    let name = &snapshot.name;
    let encoded_name = path_in_url(name.as_bytes());
    let hold = if snapshot.held { button("release", "Release") } else { button("hold", "Hold") };
    html! {
        a href=(url_of("/restore", snapshot))
            aria-label={ "Restore " (name) } { "Restore…" }
        a.bad href={ "/snapshots?delete=" (encoded_name) }
            aria-label={ "Delete " (name) } { "Delete" }
        @if snapshot.restore_point {
            form method="post" action="/snapshots" {
                input type="hidden" name="snapshot" value=(name);
                (hold)
            }
        }
    }
}

async fn delete_page(view: &View, name: &str) -> Page {
    view.caller.need(Role::Admin)?;
    let snapshot = find_snapshot(view, name).await?;
    let body = html! {
        nav.way aria-label="Snapshots" { a href="/snapshots" { "All snapshots" } }
        h1 { "Delete " (snapshot.name) "?" }
        p {
            "This snapshot holds " (counted(snapshot.files, "file", "files"))
            " (" (bytes(snapshot.bytes)) ") from " (snapshot.path)
            ", as of " (moment(&snapshot.created)) "."
        }
        p.notice.bad {
            "Files and versions that exist only in this snapshot are lost. "
            "The current files are not affected."
        }
        form method="post" action="/snapshots" {
            input type="hidden" name="snapshot" value=(name);
            (confirm_or_cancel("delete", "Delete snapshot", "/snapshots"))
        }
    };
    Ok(view.page("Snapshots", &body))
}

/// Handles `POST /snapshots`.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let name = fields.raw("snapshot").unwrap_or_default().to_owned();
    match fields.value("do") {
        "create" => create(&view, fields).await,
        action @ ("hold" | "release") => {
            let request = HoldSnapshot { name, held: action == "hold" };
            view.change(request, "/snapshots").await
        }
        "delete" => view.change(RemoveSnapshot { name }, "/snapshots").await,
        _ => Err(fields.unknown()),
    }
}

async fn create(view: &View, mut fields: Fields) -> FormResult {
    let request = CreateSnapshot {
        name: fields.non_empty("name"),
        path: fields.value("folder").trim_matches('/').into(),
    };
    let job = view.run(request).await?;
    let Some(problem) = job.problem else {
        return Ok(View::redirect("/snapshots", &[job]));
    };

    // A job keeps only the text of its error. An error about the folder starts with its path.
    let field = match fields.non_empty("folder") {
        Some(folder) if problem.starts_with(folder.trim_matches('/')) => "folder",
        _ => "name",
    };
    fields.reject(field, format!("cannot create the snapshot: {problem}"));
    Ok(rejected(list_page(view, &fields).await?))
}
