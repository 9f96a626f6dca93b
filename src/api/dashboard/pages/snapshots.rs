//! The page that lists, creates, restores and deletes snapshots.
//!
//! A snapshot is a read-only copy of a folder at one moment. Some of the listed ones are restore
//! points, on which a hold can be placed.
//!
//! Restoring and deleting each have a confirmation page, which the query selects. Every form posts
//! to [`change`], which runs the action as a job and shows a failure at the field that caused it.

use cairnfs_base::types::{grouped, path_in_url};
use cairnfs_metadata::SNAPSHOTS_FOLDER;
use cairnfs_volume::protocol::operations::past::SuggestDestination;
use cairnfs_volume::protocol::operations::snapshot::{
    CreateSnapshot, HoldSnapshot, ListSnapshots, RemoveSnapshot, RestoreSnapshot, Snapshot,
};
use maud::{Markup, html};

use super::files::listing_url;
use crate::api::auth::Role;
use crate::api::dashboard::action::Action;
use crate::api::dashboard::components::{
    badge, button, bytes, cell, confirm_or_cancel, counted, head, moment, number, primary_button,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

const NAME: Input = Input::new("name", "Name", "Leave empty to use the current time.");
const FOLDER: Input = Input::new("folder", "Folder", "Leave empty for the whole volume.");
const SOURCE: Input = Input::new(
    "source",
    "File or folder",
    "A path inside the snapshot. Leave empty to restore everything.",
);
const DESTINATION: Input =
    Input::new("to", "Restore to", "A path that does not exist yet. Nothing is overwritten.")
        .required();

/// Returns the path in the field `name`, without leading and trailing slashes.
fn path_field(fields: &Fields, name: &str) -> Vec<u8> {
    fields.value(name).trim_matches('/').into()
}

async fn find_snapshot(view: &View, name: &str) -> Result<Snapshot, Problem> {
    let snapshots = view.call(ListSnapshots {}).await?.snapshots;
    snapshots.into_iter().find(|snapshot| snapshot.name == name).ok_or_else(|| {
        Problem::new(ProblemCode::NotFound, format!("there is no snapshot `{name}`"))
    })
}

/// Serves `GET /snapshots`, or with `restore=NAME` or `delete=NAME` the form for that action.
pub(crate) async fn snapshots(view: View, query: Fields) -> Page {
    if let Some(name) = query.raw("restore") {
        let path = find_snapshot(&view, name).await?.path.into_bytes();
        let fields = Fields::of([("to", view.call(SuggestDestination { path }).await?.unused)]);
        return restore_page(&view, name, &fields).await;
    }
    if let Some(name) = query.raw("delete") {
        return delete_page(&view, name).await;
    }
    list_page(&view, &Fields::default()).await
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
                    tr {
                        th scope="row" {
                            a href=(browse_url(snapshot)) { (snapshot.name) }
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

/// Returns the address of the page that lists a snapshot's files.
fn browse_url(snapshot: &Snapshot) -> String {
    let name = snapshot.name.as_bytes();
    if snapshot.restore_point {
        format!("/past?at={}", path_in_url(name))
    } else {
        listing_url(&[SNAPSHOTS_FOLDER, b"/", name].concat())
    }
}

fn actions(snapshot: &Snapshot) -> Markup {
    let name = &snapshot.name;
    let encoded_name = path_in_url(name.as_bytes());
    let hold = if snapshot.held { button("release", "Release") } else { button("hold", "Hold") };
    html! {
        a href={ "/snapshots?restore=" (encoded_name) }
            aria-label={ "Restore " (name) } { "Restore" }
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

/// Renders the top of a confirmation page, whose heading asks whether to `verb` the snapshot.
fn confirmation_header(verb: &str, snapshot: &Snapshot) -> Markup {
    html! {
        nav.way aria-label="Snapshots" { a href="/snapshots" { "All snapshots" } }
        h1 { (verb) " " (snapshot.name) "?" }
        p {
            "This snapshot holds " (counted(snapshot.files, "file", "files"))
            " (" (bytes(snapshot.bytes)) ") from " (snapshot.path)
            ", as of " (moment(&snapshot.created)) "."
        }
    }
}

async fn restore_page(view: &View, name: &str, fields: &Fields) -> Page {
    view.caller.need(Action::RestoreSnapshot.role())?;
    let snapshot = find_snapshot(view, name).await?;
    let body = html! {
        (confirmation_header("Restore", &snapshot))
        form.stack method="post" action="/snapshots" {
            input type="hidden" name="snapshot" value=(name);
            (SOURCE.text(fields))
            (DESTINATION.text(fields))
            p.actions {
                (primary_button("restore", "Restore"))
                a.button href="/snapshots" { "Cancel" }
            }
        }
    };
    Ok(view.page("Snapshots", &body))
}

async fn delete_page(view: &View, name: &str) -> Page {
    view.caller.need(Action::RemoveSnapshot.role())?;
    let snapshot = find_snapshot(view, name).await?;
    let body = html! {
        (confirmation_header("Delete", &snapshot))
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
        "restore" => restore(&view, &name, fields).await,
        action @ ("hold" | "release") => {
            let request = HoldSnapshot { name, held: action == "hold" };
            view.change(Action::HoldSnapshot, request, "/snapshots").await
        }
        "delete" => {
            view.change(Action::RemoveSnapshot, RemoveSnapshot { name }, "/snapshots").await
        }
        _ => Err(fields.unknown()),
    }
}

async fn create(view: &View, mut fields: Fields) -> FormResult {
    let request =
        CreateSnapshot { name: fields.non_empty("name"), path: path_field(&fields, "folder") };
    let job = view.run(Action::CreateSnapshot, request).await?;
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

async fn restore(view: &View, name: &str, mut fields: Fields) -> FormResult {
    let request = RestoreSnapshot {
        name: name.to_owned(),
        path: path_field(&fields, "source"),
        to: path_field(&fields, "to"),
    };
    let job = view.run(Action::RestoreSnapshot, request).await?;
    let Some(problem) = job.problem else {
        return Ok(View::redirect("/snapshots", &[job]));
    };

    // Only an error about the source names the snapshot.
    let field = if problem.contains(&format!("`{name}`")) { "source" } else { "to" };
    fields.reject(field, format!("cannot restore it: {problem}"));
    Ok(rejected(restore_page(view, name, &fields).await?))
}
