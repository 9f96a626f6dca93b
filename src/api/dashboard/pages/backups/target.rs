//! The page of a backup target: lists its backups, browses one, and restores or downloads from it.
//!
//! A target is a location that stores backups, independently of the volume and its backends.
//! The query selects the target and one of three views: the list of backups, a directory in one
//! backup, or the restore form. An encrypted target shows the unlock form until its key is given.

use cairnfs_archive::backup::browse::ListedBackup;
use cairnfs_archive::backup::create::Options;
use cairnfs_archive::backup::manifest::Excludes;
use cairnfs_archive::backup::repository::Encryption;
use cairnfs_base::types::{grouped, path_in_url, printable_path};
use cairnfs_volume::protocol::operations::backup::{
    BackupChange, BackupDirectory, BrowseBackup, ChangeBackup, DownloadBackup, DrillBackup,
    ExportBackup, ImportBackup, ListBackups, TargetName, VerifyBackups,
};
use cairnfs_volume::protocol::operations::past::SuggestDestination;
use maud::{Markup, html};

use super::unlock::{Target, folder_links, hidden_target_input, target_query, target_url};
use crate::api::archive_body::{self, download_name};
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    badge, button, bytes, cell, detail, encryption_badge, head, moment, number, pager,
    primary_button,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::pages::files::components;
use crate::api::dashboard::pages::past::restore::{self, DESTINATION, redirect_after_restore};
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::ProblemCode;
use crate::api::extract::VolumePath;

/// Number of names per page.
const PAGE_SIZE: usize = 200;

/// Returns `&name=value` for a path that is percent-encoded already.
///
/// The path is encoded a second time because it is decoded twice: with the query, and then by
/// [`Fields::path`].
fn path_parameter(name: &str, encoded_path: &str) -> String {
    format!("&{name}={}", path_in_url(encoded_path.as_bytes()))
}

/// Serves `GET /backups/target`. With `backup=ID` it lists the directory `in`, or shows the form
/// that restores the path `restore`.
pub(crate) async fn target(view: View, query: Fields) -> Page {
    let target = Target::resolve(&view, &query).await?;
    if target.is_locked() {
        return Ok(target.unlock_page(&view, &query));
    }

    let Some(id) = query.non_empty("backup") else {
        return list_page(&view, &target).await;
    };
    if query.raw("restore").is_some() {
        return restore_page(&view, &target.name, &id, &query.path("restore"), None).await;
    }
    browse_page(&view, &target.name, &id, &query).await
}

/// Serves `GET /backups/download?backup=&path=`: a file, or with `format=tar` any path.
pub(crate) async fn download(
    view: View,
    VolumePath(path): VolumePath,
    query: Fields,
) -> FormResult {
    view.caller.need_all_files()?;
    let target = Target::resolve(&view, &query).await?;
    if target.is_locked() {
        return Ok(rejected(target.unlock_page(&view, &query)));
    }

    let path = path.unwrap_or_default();
    let at = query.non_empty("backup");
    let as_tar = query.value("format") == "tar";
    let name = download_name(&path) + if as_tar { ".tar" } else { "" };

    let request = move |fd| DownloadBackup { target: target.name, at, path, as_tar, fd };
    Ok(archive_body::download(&view.provider, &name, "application/octet-stream", request).await?)
}

/// Renders the backups in a target. For a folder that contains targets, it links to those instead.
async fn list_page(view: &View, resolved: &Target) -> Page {
    let Target { name: target, description } = resolved;
    let backups = match view.call(ListBackups { target: target.clone(), backend: None }).await {
        // The remembered key no longer fits, as when another disk is now mounted at that path.
        Err(problem) if description.needs_key && problem.code == ProblemCode::Usage => {
            return Ok(resolved.unlock_page(view, &Fields::default()));
        }
        result => result?.backups,
    };

    let query = target_query(target);
    let body = html! {
        h1 { "Backups in " (description.location) }
        @if let Some(encryption) = &description.encryption {
            p { (encryption_badge(*encryption != Encryption::None)) }
        }
        (resolved.disk_warning())
        @if view.may(Role::Operator) {
            form.actions method="post" action="/backups/target" {
                (hidden_target_input(target))
                @if view.may(Role::Admin) && query.starts_with("folder=") {
                    a.button href={ "/backups/new?" (query) } { "Back up now…" }
                }
                @if !backups.is_empty() { (button("verify", "Verify all")) }
                @if description.needs_key { (button("lock", "Lock")) }
            }
        }
        @if !description.nested.is_empty() {
            (folder_links(&description.nested))
        } @else if description.is_missing {
            p.notice.warn { "The backups that were made here are not there now. Connect their disk." }
        } @else if backups.is_empty() {
            p.empty { "No backups yet." }
        } @else {
            table #backups .files data-dated {
                (head(&["Created", "Folder", "#Files", "#Size", "State", "#Actions"]))
                tbody { @for backup in backups.iter().rev() { (row(view, target, backup)) } }
            }
        }
    };
    Ok(view.page("Backups", &body))
}

fn row(view: &View, target: &TargetName, backup: &ListedBackup) -> Markup {
    let url = format!("{}&backup={}", target_url(target), path_in_url(backup.id.as_bytes()));
    html! {
        tr {
            th scope="row" {
                @if let Some(created) = &backup.created {
                    a href=(url) title=(backup.id) { (moment(created)) }
                } @else {
                    span.whole { (backup.id) }
                }
            }
            (cell("Folder", html! {
                (backup.folder.as_deref().or(backup.path.as_deref()).unwrap_or("–"))
                @if let Some(list) = backup.excludes.as_ref().and_then(Excludes::describe) {
                    small.quiet { "Excludes " (list) }
                }
                @if let Some(id) = &backup.backend { small.quiet { "Files on " (id) } }
            }))
            (number("Files", backup.files.map_or_else(|| "–".into(), grouped)))
            (number("Size", backup.bytes.map_or_else(|| "–".into(), bytes)))
            (cell("State", state_badges(backup)))
            (number("", backup_actions(view, target, backup)))
        }
    }
}

fn state_badges(backup: &ListedBackup) -> Markup {
    html! {
        @if let Some(reason) = &backup.damage {
            (badge("bad", "damaged")) " " (detail(reason))
        } @else if backup.has_damaged_files {
            (badge("bad", "damaged"))
        } @else if backup.unreadable_files > Some(0) {
            (badge("warn", "incomplete"))
        } @else {
            (badge("good", "complete"))
        }
        @if backup.held { " " (badge("plain", "held")) }
    }
}

/// Renders the buttons that the caller may use on a backup. A damaged backup has none.
fn backup_actions(view: &View, target: &TargetName, backup: &ListedBackup) -> Markup {
    if !view.may(Role::Operator) || backup.damage.is_some() {
        return html! {};
    }

    let hold = if backup.held { button("release", "Release") } else { button("hold", "Hold") };
    html! {
        form method="post" action="/backups/target" {
            (hidden_target_input(target))
            input type="hidden" name="backup" value=(backup.id);
            (button("drill", "Test restore"))
            @if view.may(Role::Admin) { " " (hold) }
        }
    }
}

/// Renders one page of a directory in the backup `id`.
async fn browse_page(view: &View, target: &TargetName, id: &str, query: &Fields) -> Page {
    let path = query.path("in");
    let after = query.path("after");
    let at = Some(id.to_owned());
    let is_first_page = after.is_empty();
    let request =
        BrowseBackup { target: target.clone(), at, path: path.clone(), after, limit: PAGE_SIZE };
    let directory = view.call(request).await?;

    let browse_url = format!("{}&backup={}", target_url(target), path_in_url(id.as_bytes()));
    let link = |name: &str, path: &[u8]| {
        format!("{browse_url}{}", path_parameter(name, &path_in_url(path)))
    };
    let first_page = (!is_first_page).then(|| link("in", &path));
    let next_page =
        directory.next.as_ref().map(|next| link("in", &path) + &path_parameter("after", next));
    let last_slash = path.iter().rposition(|byte| *byte == b'/');
    let parent = &path[..last_slash.unwrap_or(0)];
    let download_url =
        format!("/backups/download?{}&backup={}", target_query(target), path_in_url(id.as_bytes()));

    let can_restore = view.may(Role::Admin);
    let body = html! {
        nav.way aria-label="Backups" {
            a href=(target_url(target)) { "All backups" }
            @if !path.is_empty() { " / " a href=(link("in", parent)) { "Parent folder" } }
        }
        h1.whole { "/" (printable_path(&path)) }
        p.quiet {
            "In the backup of " span.whole { (directory.source) }
            " from " (moment(&directory.created))
        }
        @if can_restore {
            p.actions {
                a.button href=(link("restore", &path)) { "Restore this folder…" }
                a.button href={ (download_url) "&format=tar&path=" (path_in_url(&path)) } {
                    "Download as tar"
                }
            }
        }
        @if directory.entries.is_empty() {
            p.empty { "This folder is empty." }
        } @else {
            (entry_table(view, &directory, &browse_url, &download_url))
        }
        (pager(first_page.as_deref(), next_page.as_deref()))
    };
    Ok(view.page("Backups", &body))
}

/// Renders the entries of a directory. Its links extend the two URLs, which select the backup.
fn entry_table(
    view: &View,
    directory: &BackupDirectory,
    browse_url: &str,
    download_url: &str,
) -> Markup {
    let can_restore = view.may(Role::Admin);
    let columns = ["Name", "#Size", "Modified", "#Actions"];
    let column_count = if can_restore { columns.len() } else { columns.len() - 1 };
    html! {
        table.files.compact {
            (head(&columns[..column_count]))
            tbody {
                @for entry in &directory.entries {
                    @let name = entry.path.rsplit('/').next().unwrap_or_default();
                    @let is_file = entry.kind == "file";
                    tr {
                        th scope="row" {
                            @if entry.kind == "directory" {
                                a href={ (browse_url) (path_parameter("in", &entry.href)) } { (name) "/" }
                            } @else {
                                (name)
                            }
                        }
                        (number("Size", if is_file { bytes(entry.size) } else { String::new() }))
                        (cell("Modified", moment(&entry.modified)))
                        @if can_restore {
                            (number("", html! {
                                a href={ (download_url) "&path=" (entry.href) @if !is_file { "&format=tar" } }
                                    aria-label={ "Download " (name) } { "Download" }
                                a href={ (browse_url) (path_parameter("restore", &entry.href)) }
                                    aria-label={ "Restore " (name) } { "Restore…" }
                            }))
                        }
                    }
                }
            }
        }
    }
}

/// Renders the form that restores `path` from the backup `id`. `submitted` holds a destination that
/// was rejected.
async fn restore_page(
    view: &View,
    target: &TargetName,
    id: &str,
    path: &[u8],
    submitted: Option<&Fields>,
) -> Page {
    view.caller.need(Role::Admin)?;
    let at = Some(id.to_owned());
    // No entries are needed, only the time of the backup and the folder that it was made from.
    let root_request =
        BrowseBackup { target: target.clone(), at, path: Vec::new(), after: Vec::new(), limit: 0 };
    let backup = view.call(root_request).await?;

    let original_path = [backup.source.as_bytes(), b"/", path].concat();
    let original_path = components(&original_path).join(&b'/');
    // A backup of this volume is in its history, from which it is restored like any other version.
    // The rest of this function is for any other backup, which can only be copied.
    if submitted.is_none()
        && let Ok(page) = restore::page(view, &original_path, Some(id.to_owned()), None).await
    {
        return Ok(page);
    }

    let display_path = printable_path(&original_path);
    let destination = view.call(SuggestDestination { path: original_path }).await?;
    let suggested = Fields::of([("to", destination.unused)]);
    let fields = submitted.unwrap_or(&suggested);

    let body = html! {
        nav.way aria-label="Backups" { a href=(target_url(target)) { "All backups" } }
        h1 { "Restore " @if display_path.is_empty() { "all files" } @else { "/" (display_path) } "?" }
        p {
            "The state of " strong { (moment(&backup.created)) }
            " is copied from the backup into the volume."
            @if destination.is_taken { " The original path is in use, so the copy gets another." }
        }
        form.stack method="post" action="/backups/target" {
            (hidden_target_input(target))
            input type="hidden" name="backup" value=(id);
            input type="hidden" name="path" value=(path_in_url(path));
            (DESTINATION.text(fields))
            p.actions {
                (primary_button("restore", "Restore"))
                a.button href=(target_url(target)) { "Cancel" }
            }
        }
    };
    Ok(view.page("Backups", &body))
}

/// Handles `POST /backups/target`.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let target = Target::resolve(&view, &fields).await?;
    if fields.value("do") == "unlock" {
        return target.unlock(&view, fields).await;
    }

    // Creating a backup needs no unlocking, because a schedule's public key suffices to encrypt it.
    if target.is_locked() && fields.value("do") != "create" {
        return Ok(rejected(target.unlock_page(&view, &fields)));
    }

    let target = target.name;
    let id = fields.value("backup").to_owned();
    let back = target_url(&target);
    match fields.value("do") {
        "lock" => {
            view.provider.backup_keys.forget(view.holder);
            Ok(View::redirect(&back, &[]))
        }
        "create" => {
            let request = ExportBackup {
                target,
                path: Vec::new(),
                backend: None,
                options: Options::default(),
            };
            view.change(request, &back).await
        }
        "verify" => view.change(VerifyBackups { target, fraction: 1.0 }, &back).await,
        "drill" => view.change(DrillBackup { target, at: Some(id) }, &back).await,
        action @ ("hold" | "release") => {
            let change = if action == "hold" { BackupChange::Held } else { BackupChange::Released };
            view.change(ChangeBackup { target, id, change }, &back).await
        }
        "restore" => restore(&view, &target, &id, fields).await,
        _ => Err(fields.unknown()),
    }
}

/// Restores a path from the backup `id`, or shows the form again with the reason for the failure.
async fn restore(view: &View, target: &TargetName, id: &str, mut fields: Fields) -> FormResult {
    let path = fields.path("path");
    let request = ImportBackup {
        target: target.clone(),
        at: Some(id.to_owned()),
        path: path.clone(),
        to: Some(fields.value("to").into()),
        backend: None,
    };
    let job = view.run(request).await?;
    let Some(problem) = job.problem else {
        return Ok(redirect_after_restore(fields.value("to").as_bytes(), job));
    };

    fields.reject("to", format!("cannot restore it: {problem}"));
    Ok(rejected(restore_page(view, target, id, &path, Some(&fields)).await?))
}
