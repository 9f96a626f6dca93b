//! The page of a backup target: lists its backups, browses one, and restores from it.

use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::action::Action;
use crate::api::dashboard::components::{
    badge, button, bytes, cell, detail, head, moment, number, pager, primary_button,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::archive::backup::browse::ListedBackup;
use crate::archive::backup::create::Options;
use crate::protocol::operations::backup::{
    BackupChange, BrowseBackup, ChangeBackup, DrillBackup, ExportBackup, ImportBackup, ListBackups,
    TargetName, VerifyBackups,
};
use crate::types::{grouped, path_in_url, printable_path};

/// Number of names per page.
const PAGE: usize = 200;

const DESTINATION: Input = Input::new(
    "to",
    "Restore to",
    "A path in the volume that does not exist yet. Nothing is overwritten.",
)
.required();

/// Returns the address of a target's page.
pub(super) fn url_of(target: &TargetName) -> String {
    let (key, value) = field_of(target);
    format!("/backups/target?{key}={}", path_in_url(value.as_bytes()))
}

fn field_of(target: &TargetName) -> (&'static str, &str) {
    match target {
        TargetName::Schedule(name) => ("schedule", name),
        TargetName::Path(path) => ("folder", path),
    }
}

fn target_in(fields: &Fields) -> TargetName {
    let folder = || TargetName::Path(fields.one("folder").to_owned());
    fields.some("schedule").map_or_else(folder, TargetName::Schedule)
}

fn hidden(target: &TargetName) -> Markup {
    let (key, value) = field_of(target);
    html! { input type="hidden" name=(key) value=(value); }
}

/// Returns a query parameter that [`Fields::path`] decodes to the bytes that `href` encodes.
fn parameter(name: &str, href: &str) -> String {
    format!("&{name}={}", path_in_url(href.as_bytes()))
}

/// Serves `GET /backups/target`. With `backup=ID` it lists the directory `in`, or shows the form
/// that restores the path `restore`.
pub(crate) async fn target(view: View, query: Fields) -> Page {
    let target = target_in(&query);
    match (query.some("backup"), query.raw("restore")) {
        (None, _) => list_page(&view, &target).await,
        (Some(id), None) => browse_page(&view, &target, &id, &query).await,
        (Some(id), Some(_)) => {
            let path = query.path("restore");
            let name = path.rsplit(|byte| *byte == b'/').next().filter(|name| !name.is_empty());
            let name = name.map_or_else(|| id.clone(), |name| String::from_utf8_lossy(name).into());
            restore_page(
                &view,
                &target,
                &id,
                &path,
                &Fields::of([("to", format!("/restored-{name}"))]),
            )
        }
    }
}

async fn list_page(view: &View, target: &TargetName) -> Page {
    let backups = view.call(ListBackups { target: target.clone(), backend: None }).await?.backups;
    let body = html! {
        nav.way aria-label="Backups" { a href="/backups" { "All schedules" } }
        h1 { "Backups of " (field_of(target).1) }
        @if view.may(Role::Operator) {
            form.actions method="post" action="/backups/target" {
                (hidden(target))
                @if view.may(Role::Admin) && matches!(target, TargetName::Path(_)) {
                    (button("create", "Back up the volume"))
                }
                (button("verify", "Verify all"))
            }
        }
        @if backups.is_empty() { p.empty { "No backups yet." } } @else {
            table.files {
                (head(&["Created", "Folder", "#Files", "#Size", "State", "#Actions"]))
                tbody { @for backup in backups.iter().rev() { (row(view, target, backup)) } }
            }
        }
    };
    Ok(view.page("Backups", &body))
}

fn row(view: &View, target: &TargetName, backup: &ListedBackup) -> Markup {
    let url = format!("{}&backup={}", url_of(target), path_in_url(backup.id.as_bytes()));
    html! {
        tr {
            th scope="row" {
                @if let Some(created) = &backup.created { a href=(url) title=(backup.id) { (moment(created)) } }
                @else { span.whole { (backup.id) } }
            }
            (cell("Folder", html! {
                (backup.path.as_deref().unwrap_or("–"))
                @if let Some(id) = &backup.backend { small.quiet { "Files on " (id) } }
            }))
            (number("Files", backup.files.map_or_else(|| "–".into(), grouped)))
            (number("Size", backup.bytes.map_or_else(|| "–".into(), bytes)))
            (cell("State", html! {
                @if let Some(reason) = &backup.damage { (badge("bad", "damaged")) " " (detail(reason)) }
                @else if backup.unreadable_files > Some(0) { (badge("warn", "incomplete")) }
                @else { (badge("good", "complete")) }
                @if backup.held { " " (badge("plain", "held")) }
            }))
            (number("", html! {
                @if view.may(Role::Operator) && backup.damage.is_none() {
                    form method="post" action="/backups/target" {
                        (hidden(target))
                        input type="hidden" name="backup" value=(backup.id);
                        (button("drill", "Test restore"))
                        @if view.may(Role::Admin) {
                            " " @if backup.held { (button("release", "Release")) } @else { (button("hold", "Hold")) }
                        }
                    }
                }
            }))
        }
    }
}

async fn browse_page(view: &View, target: &TargetName, id: &str, query: &Fields) -> Page {
    let (path, after) = (query.path("in"), query.path("after"));
    let (at, is_first) = (Some(id.to_owned()), after.is_empty());
    let request =
        BrowseBackup { target: target.clone(), at, path: path.clone(), after, limit: PAGE };
    let directory = view.call(request).await?;
    let top = format!("{}&backup={}", url_of(target), path_in_url(id.as_bytes()));
    let link = |name: &str, path: &[u8]| format!("{top}{}", parameter(name, &path_in_url(path)));
    let next = directory.next.as_ref().map(|next| link("in", &path) + &parameter("after", next));
    let parent = path.iter().rposition(|byte| *byte == b'/').map_or(&[][..], |end| &path[..end]);
    let can_restore = view.may(Role::Admin);
    let body = html! {
        nav.way aria-label="Backups" {
            a href=(url_of(target)) { "All backups" }
            @if !path.is_empty() { " / " a href=(link("in", parent)) { "Parent folder" } }
        }
        h1.whole { "/" (printable_path(&path)) }
        p.quiet { "In the backup " code.whole { (id) } }
        @if can_restore { p.actions { a.button href=(link("restore", &path)) { "Restore this folder…" } } }
        @if directory.entries.is_empty() { p.empty { "This folder is empty." } } @else {
            table.files {
                (head(&["Name", "#Size", "Modified", "#Actions"][..if can_restore { 4 } else { 3 }]))
                tbody {
                    @for entry in &directory.entries {
                        @let name = entry.path.rsplit('/').next().unwrap_or_default();
                        tr {
                            th scope="row" {
                                @if entry.kind == "directory" {
                                    a href={ (top) (parameter("in", &entry.href)) } { (name) "/" }
                                } @else { (name) }
                            }
                            (number("Size", if entry.kind == "file" { bytes(entry.size) } else { "–".into() }))
                            (cell("Modified", moment(&entry.modified)))
                            @if can_restore {
                                (number("", html! {
                                    a href={ (top) (parameter("restore", &entry.href)) } aria-label={ "Restore " (name) } { "Restore" }
                                }))
                            }
                        }
                    }
                }
            }
        }
        (pager((!is_first).then(|| link("in", &path)).as_deref(), next.as_deref()))
    };
    Ok(view.page("Backups", &body))
}

fn restore_page(view: &View, target: &TargetName, id: &str, path: &[u8], fields: &Fields) -> Page {
    view.caller.need(Action::RestoreBackup.role())?;
    let body = html! {
        nav.way aria-label="Backups" { a href=(url_of(target)) { "All backups" } }
        h1.whole { "Restore /" (printable_path(path)) "?" }
        p { "It is copied from the backup " code.whole { (id) } " into the volume." }
        form.stack method="post" action="/backups/target" {
            (hidden(target))
            input type="hidden" name="backup" value=(id);
            input type="hidden" name="path" value=(path_in_url(path));
            (DESTINATION.text(fields))
            p.actions { (primary_button("restore", "Restore")) a.button href=(url_of(target)) { "Cancel" } }
        }
    };
    Ok(view.page("Backups", &body))
}

/// Handles `POST /backups/target`.
pub(crate) async fn change(view: View, mut fields: Fields) -> FormResult {
    let (target, id) = (target_in(&fields), fields.one("backup").to_owned());
    let back = url_of(&target);
    match fields.one("do") {
        "create" => {
            let request = ExportBackup {
                target,
                path: Vec::new(),
                backend: None,
                options: Options::default(),
            };
            view.change(Action::CreateBackup, request, &back).await
        }
        "verify" => {
            view.change(Action::VerifyBackups, VerifyBackups { target, fraction: 1.0 }, &back).await
        }
        "drill" => {
            view.change(Action::DrillBackup, DrillBackup { target, at: Some(id) }, &back).await
        }
        word @ ("hold" | "release") => {
            let change = if word == "hold" { BackupChange::Held } else { BackupChange::Released };
            view.change(Action::HoldBackup, ChangeBackup { target, id, change }, &back).await
        }
        "restore" => {
            let path = fields.path("path");
            let request = ImportBackup {
                target: target.clone(),
                at: Some(id.clone()),
                path: path.clone(),
                to: Some(fields.one("to").into()),
                backend: None,
            };
            let job = view.run(Action::RestoreBackup, request).await?;
            let Some(problem) = job.problem else { return Ok(View::redirect(&back, &[job])) };
            fields.reject("to", format!("cannot restore it: {problem}"));
            Ok(rejected(restore_page(&view, &target, &id, &path, &fields)?))
        }
        _ => Err(fields.unknown()),
    }
}
