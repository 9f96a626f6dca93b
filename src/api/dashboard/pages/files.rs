//! The file browser: directory listings, search by name and uploads.

use axum::body::Body;
use axum::extract::Query;
use axum::http::header::LOCATION;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use maud::{Markup, html};
use serde::Deserialize;

use crate::api::auth::Role;
use crate::api::dashboard::components::{ago, bytes, cell, cid, copies, have, head, number, pager};
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::extract::VolumePath;
use crate::api::receive::form;
use crate::protocol::handler::Expected;
use crate::protocol::operations::files::{Entry, ListFiles, Tree};
use crate::types::path_in_url;

/// Number of entries per page.
const PAGE_SIZE: u16 = 100;

/// Search term and pagination cursor of a listing.
#[derive(Deserialize)]
pub(crate) struct ListingParams {
    #[serde(default)]
    name: String,
    after: Option<String>,
}

/// Renders breadcrumbs for `path`.
pub(crate) fn way(path: &[u8]) -> Markup {
    let parts: Vec<&[u8]> = path.split(|b| *b == b'/').filter(|part| !part.is_empty()).collect();
    html! {
        nav.way aria-label="Directories" {
            a href="/files" { "All files" }
            @for depth in 1..=parts.len() {
                @let to = path_in_url(&parts[..depth].join(&b'/'));
                " / "
                @if depth == parts.len() {
                    span aria-current="page" { (String::from_utf8_lossy(parts[depth - 1])) }
                } @else {
                    a href={ "/files?path=" (to) } { (String::from_utf8_lossy(parts[depth - 1])) }
                }
            }
        }
    }
}

/// Serves `GET /files?path=&name=&after=`.
pub(crate) async fn files(
    view: View,
    VolumePath(path): VolumePath,
    Query(ListingParams { name, after }): Query<ListingParams>,
) -> Page {
    let path = path.unwrap_or_default();
    let name = name.trim().to_owned();
    let wanted = Some(name.clone()).filter(|name| !name.is_empty());
    let is_search = wanted.is_some();
    let request =
        ListFiles { path: path.clone(), name: wanted, limit: PAGE_SIZE, after: after.clone() };
    let tree = Tree::from(view.call(request).await?);
    let here = format!("/files?path={}&name={}", path_in_url(&path), path_in_url(name.as_bytes()));
    let next = tree.next.as_ref().map(|next| format!("{here}&after={next}"));
    let title = String::from_utf8_lossy(path.rsplit(|b| *b == b'/').next().unwrap_or_default());
    let body = html! {
        @if !title.is_empty() { (way(&path)) }
        h1 { @if title.is_empty() { "Files" } @else { (title) } }
        div.tools {
            form.search method="get" action="/files" role="search" {
                input type="hidden" name="path" value=(tree.path);
                label.hidden for="name" { "Full or partial name" }
                input #name type="search" name="name" value=(name) placeholder="Search this directory tree by name";
                button type="submit" { "Find" }
            }
            a.button href={ "/file?path=" (path_in_url(&path)) } { "About this directory" }
        }
        @if view.may(Role::Admin) { (upload_form(&path)) }
        div #entries data-live {
            @if tree.entries.is_empty() {
                (empty_state(is_search, next.is_some()))
            } @else {
                (entries(&tree.entries, is_search))
            }
        }
        (pager(after.map(|_| here.as_str()), next.as_deref()))
    };
    Ok(view.page("Files", &body))
}

/// Handles `POST /files`: the multipart upload for browsers without JavaScript.
pub(crate) async fn send(
    view: View,
    VolumePath(path): VolumePath,
    headers: HeaderMap,
    body: Body,
) -> FormResult {
    view.caller.need(Role::Admin)?;
    let path = path.unwrap_or_default();
    let to = path.strip_prefix(b"/").unwrap_or(&path);
    form(&view.provider, (to, &view.caller.access()), &Expected::Nothing, &headers, body).await?;
    let back = format!("/files?path={}", path_in_url(&path));
    Ok((StatusCode::SEE_OTHER, [(LOCATION, back)]).into_response())
}

fn empty_state(is_search: bool, more: bool) -> Markup {
    html! {
        p.empty {
            @match (is_search, more) {
                (true, true) => "No matches so far. Continue on the next page.",
                (true, false) => "No names match.",
                (false, _) => "This directory is empty. Copy files into the mount, or upload them here.",
            }
        }
    }
}

/// Renders the upload field, from which a script uploads files in chunks, and a fallback form.
fn upload_form(path: &[u8]) -> Markup {
    let to = path_in_url(path);
    let to = if to.is_empty() || to.ends_with('/') { to } else { format!("{to}/") };
    html! {
        form #upload data-to={ "/api/files/" (to.trim_start_matches('/')) } hidden {
            label for="chosen" { "Upload files: select them, or drop them on this field" }
            input #chosen type="file" multiple;
            ul #sent aria-live="polite" {}
        }
        noscript {
            form method="post" enctype="multipart/form-data" action={ "/files?path=" (path_in_url(path)) } {
                label for="files" { "Upload files" }
                input #files type="file" name="file" multiple required;
                button type="submit" { "Upload" }
            }
        }
    }
}

fn entries(all: &[Entry], is_search: bool) -> Markup {
    html! {
        table {
            (head(&["Name", "#Size", "#Copies", "Locations", "CID", "#Modified"]))
            tbody {
                @for entry in all {
                    @let is_directory = entry.kind == "directory";
                    @let page = if is_directory { "files" } else { "file" };
                    tr {
                        th scope="row" {
                            a href={ "/" (page) "?path=" (entry.href) } {
                                @if is_search { (entry.path) } @else { (entry.name) }
                                @if is_directory { "/" }
                            }
                        }
                        @if let Some(pin) = &entry.pin {
                            (number("Size", bytes(entry.size)))
                            (number("Copies", have(pin)))
                            (cell("Locations", copies(&pin.copies)))
                            (cell("CID", pin.cid.as_deref().map(cid).unwrap_or_default()))
                        } @else {
                            (number("Size", if is_directory { String::new() } else { bytes(entry.size) }))
                            (number("Copies", ""))
                            (cell("Locations", match entry.kind.as_str() {
                                "directory" => "",
                                "file" if entry.size == 0 => "empty file: nothing to replicate",
                                "file" => "being written",
                                "symlink" => "symbolic link",
                                other => other,
                            }))
                            (cell("CID", ""))
                        }
                        (number("Modified", ago(&entry.modified)))
                    }
                }
            }
        }
    }
}
