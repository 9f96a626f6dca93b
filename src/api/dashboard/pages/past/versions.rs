//! The table of a path's earlier versions, each with the restore point that holds it.
//!
//! A restore point is an earlier state of the volume. The table appears on the page of a file, and
//! on a page of its own, which also works for a path that no longer exists.

use cairnfs_base::types::path_in_url;
use cairnfs_volume::protocol::operations::restore_points::{ListVersions, Versions};
use maud::{Markup, html};

use super::restore;
use crate::api::auth::Role;
use crate::api::dashboard::components::{badge, bytes, cell, cid, head, moment, number, sentence};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::Page;
use crate::api::dashboard::view::View;
use crate::api::error::Problem;
use crate::api::extract::VolumePath;

const PATH: Input =
    Input::new("path", "File or folder", "It need not exist any more.").example("/thesis");

fn versions_url(path: &[u8]) -> String {
    format!("/versions?path={}", path_in_url(path))
}

/// Renders the versions, newest first. The first row is the present state, and has no restore link.
fn version_table(view: &View, path: &[u8], listing: &Versions) -> Markup {
    let can_restore = view.may(Role::Admin);
    let columns = ["As of", "Source", "Modified", "#Size", "Content", "#Actions"];
    let column_count = if can_restore { columns.len() } else { columns.len() - 1 };
    html! {
        table.files {
            (head(&columns[..column_count]))
            tbody {
                @for (position, version) in listing.versions.iter().rev().enumerate() {
                    @let at = &version.at;
                    @let is_current = position == 0;
                    tr {
                        th scope="row" { @if is_current { "Now" } @else { (moment(&at.time)) } }
                        (cell("Source", html! {
                            @if is_current { "–" } @else { (at.name) ", " (at.describe_source()) }
                            @if let Some(former) = &version.former_path { ", as " (former) }
                        }))
                        (cell("Modified", html! {
                            @if let Some(time) = &version.modified { (moment(time)) } @else { "–" }
                        }))
                        (number("Size", version.size.map_or_else(|| "–".into(), bytes)))
                        (cell("Content", html! {
                            @match &version.cid {
                                Some(_) if !version.restorable => (badge("bad", "no longer stored")),
                                Some(id) => (cid(id)),
                                None if version.incomplete => (badge("warn", "some files may no longer be stored")),
                                None => (version.kind),
                            }
                        }))
                        @if can_restore {
                            (number("", html! {
                                @if !is_current && version.restorable {
                                    a href={ (versions_url(path)) "&at=" (path_in_url(at.name.as_bytes())) }
                                        aria-label={ "Restore " (at.name) } { "Restore" }
                                }
                            }))
                        }
                    }
                }
            }
        }
        @for note in &listing.notes { p.notice.warn { (sentence(note)) } }
        @if listing.interval_s == 0 {
            p.quiet { (sentence("automatic restore points are off; turn them on with `cairn config set restore_points.interval_s=5m`")) }
        }
    }
}

/// Renders the versions on the page of a file. A directory gets a link instead.
pub(crate) async fn section(
    view: &View,
    path: &[u8],
    is_directory: bool,
) -> Result<Markup, Problem> {
    if is_directory {
        return Ok(html! {
            h2 { "Versions" }
            p { a href=(versions_url(path)) { "Earlier states of this folder" } }
        });
    }

    let listing = view
        .call(ListVersions { path: path.to_vec(), stays_local: true, ..ListVersions::default() })
        .await?;
    Ok(html! { h2 { "Versions" } (version_table(view, path, &listing)) })
}

/// Serves `GET /versions?path=`, or with `at=NAME` the form that restores that version.
pub(crate) async fn versions(view: View, VolumePath(path): VolumePath, query: Fields) -> Page {
    let path = path.unwrap_or_default();
    if let Some(at) = query.non_empty("at") {
        return restore::page(&view, &path, Some(at), None).await;
    }

    let listing = view.call(ListVersions { path: path.clone(), ..ListVersions::default() }).await?;
    let body = html! {
        h1.whole { "Versions of " (listing.path) }
        (version_table(&view, &path, &listing))
        form.stack method="get" action="/versions" {
            (PATH.text(&Fields::default()))
            p.actions { button type="submit" { "Show versions" } }
        }
    };
    Ok(view.page("Files", &body))
}
