//! The History page of a file or folder: its versions, each with Restore and Download.
//!
//! The versions are those of `cairn versions`, from the restore points, the snapshots, the trash and
//! the backups. The page also works for a path that no longer exists.

use cairnfs_volume::protocol::operations::restore_points::{
    DownloadVersion, ListVersions, PathVersion, StateSource, Versions,
};
use maud::{Markup, html};

use super::entries::{download_url, page_url};
use crate::api::archive_body::{self, download_name};
use crate::api::auth::Role;
use crate::api::dashboard::components::{badge, bytes, cell, cid, head, moment, number, sentence};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::pages::files::breadcrumbs;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::extract::VolumePath;

const PATH: Input =
    Input::new("path", "Another file or folder", "It need not exist any more.").example("/thesis");

/// Serves `GET /versions?path=`.
pub(crate) async fn history(view: View, VolumePath(path): VolumePath) -> Page {
    let path = path.unwrap_or_default();
    let request = ListVersions {
        path: path.clone(),
        stays_local: false,
        compares_directories: true,
        keys: view.backup_keys(),
    };
    let listing = view.call(request).await?;

    let body = html! {
        (breadcrumbs(&path))
        h1.whole { "History of " @if listing.path == "/" { "all files" } @else { (listing.path) } }
        div #versions data-dated { (version_table(&view, &path, &listing)) }
        @for note in &listing.notes { p.notice.warn { (sentence(note)) } }
        @if !listing.notes.is_empty() {
            p { "Encrypted backups are listed here once you unlock them under " a href="/backups" { "Backups" } "." }
        }
        @if listing.interval_s == 0 {
            p.quiet { (sentence("automatic restore points are off; turn them on with `cairn config set restore_points.interval_s=5m`")) }
        }
        form.stack method="get" action="/versions" {
            (PATH.text(&Fields::default()))
            p.actions { button type="submit" { "Show history" } }
        }
    };
    Ok(view.page("Files", &body))
}

/// Renders the versions, newest first.
fn version_table(view: &View, path: &[u8], listing: &Versions) -> Markup {
    let can_restore = view.may(Role::Admin);
    let columns = ["As of", "Source", "Modified", "#Size", "Content", "#Actions"];
    let column_count = if can_restore { columns.len() } else { columns.len() - 1 };
    html! {
        table.files {
            (head(&columns[..column_count]))
            tbody {
                @for version in listing.versions.iter().rev() {
                    @let at = &version.at;
                    @let is_current = at.source == StateSource::Current;
                    tr {
                        th scope="row" { @if is_current { "Now" } @else { (moment(&at.time)) } }
                        (cell("Source", html! {
                            @if !is_current { (at.name) ", " (at.describe_source()) }
                            @if let Some(former) = &version.former_path { ", as " (former) }
                        }))
                        (cell("Modified", version.modified.as_deref().map(moment).unwrap_or_default()))
                        (number("Size", version.size.map(bytes).unwrap_or_default()))
                        (cell("Content", content(path, version)))
                        @if can_restore { (number("", actions(path, version))) }
                    }
                }
            }
        }
    }
}

fn content(path: &[u8], version: &PathVersion) -> Markup {
    let is_in_volume = matches!(
        version.at.source,
        StateSource::Current | StateSource::RestorePoint | StateSource::Snapshot
    );
    html! {
        @match (&version.cid, version.kind.as_str()) {
            (Some(_), _) if !version.restorable => (badge("bad", "no longer stored")),
            (Some(id), _) => (cid(id)),
            (None, "directory") if is_in_volume => {
                a href=(page_url("/past", path, Some(&version.at.name))) { "Show the files" }
            },
            (None, "directory") => "folder",
            (None, "file") => "empty",
            (None, kind) => (kind),
        }
        @if version.incomplete { " " (badge("warn", "some files may no longer be stored")) }
    }
}

fn actions(path: &[u8], version: &PathVersion) -> Markup {
    let at = &version.at.name;
    html! {
        @if version.restorable {
            a href=(download_url(path, at, version.kind == "file")) aria-label={ "Download " (at) } { "Download" }
            @if version.at.source != StateSource::Current {
                a href=(page_url("/restore", path, Some(at))) aria-label={ "Restore " (at) } { "Restore…" }
            }
        }
    }
}

/// Serves `GET /versions/download?path=&at=`: a version of a file, or with `format=tar` of any path.
pub(crate) async fn download(
    view: View,
    VolumePath(path): VolumePath,
    query: Fields,
) -> FormResult {
    view.caller.need_all_files()?;
    let path = path.unwrap_or_default();
    let as_tar = query.value("format") == "tar";
    let name = download_name(&path) + if as_tar { ".tar" } else { "" };

    let at = query.non_empty("at");
    let keys = view.backup_keys();
    let request = move |fd| DownloadVersion { path, at, as_tar, fd, keys };
    Ok(archive_body::download(&view.provider, &name, "application/octet-stream", request).await?)
}
