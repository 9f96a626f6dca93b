//! The file browser: sorted directory listings, search by name and uploads.
//!
//! One page serves both a directory and a search below it. A directory is sorted by the column that
//! the user chose, whereas search results come in tree order and so have no [`FileOrder`]. Both are
//! paginated with a cursor.

use axum::body::Body;
use axum::extract::Query;
use axum::http::HeaderMap;
use cairnfs_admin::files::names::with_replace_advice;
use cairnfs_base::types::path_in_url;
use cairnfs_metadata::SNAPSHOTS_FOLDER;
use cairnfs_volume::protocol::handler::Expected;
use cairnfs_volume::protocol::operations::files::{
    FileListing, FileOrder, ListFiles, ListedEntry, SortBy,
};
use maud::{Markup, html};
use serde::Deserialize;

use super::past::entries::{deleted_section, time_picker};
use super::snapshots::restore_url;
use super::upload::upload_box;
use crate::api::auth::Role;
use crate::api::dashboard::components::{ago, bytes, cell, counted, number, pager, sentence};
use crate::api::dashboard::copies::Outages;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::VolumePath;
use crate::api::receive;

/// Number of entries per page.
const PAGE_SIZE: u16 = 100;
/// Maximum number of requests for one page of a search. Each examines a few thousand entries.
const MAX_REQUESTS_PER_PAGE: usize = 25;

/// Search term, order and pagination cursor of a listing.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ListingParams {
    name: String,
    /// `name`, `size` or `modified`, with a leading `-` for descending order.
    sort: String,
    after: Option<String>,
}

impl ListingParams {
    fn order(&self) -> FileOrder {
        let by = match self.sort.trim_start_matches('-') {
            "size" => SortBy::Size,
            "modified" => SortBy::Modified,
            _ => SortBy::Name,
        };
        FileOrder { by, descending: self.sort.starts_with('-') }
    }
}

/// A path divided before its last component. Neither part has leading or trailing slashes.
pub(super) struct SplitPath {
    pub directory: Vec<u8>,
    pub name: Vec<u8>,
}

/// Splits a path into its directory and its name. Both are empty for the root.
pub(super) fn split_path(path: &[u8]) -> SplitPath {
    let mut parts = components(path);
    let name = parts.pop().unwrap_or_default();
    SplitPath { directory: parts.join(&b'/'), name: name.to_vec() }
}

/// Splits a path at its slashes, and leaves out empty components.
pub(super) fn components(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/').filter(|part| !part.is_empty()).collect()
}

/// Returns whether `path` is among the snapshots, which are read-only.
pub(super) fn is_in_snapshots(path: &[u8]) -> bool {
    components(path).first() == Some(&SNAPSHOTS_FOLDER)
}

/// Returns the URL of a directory's listing.
pub(super) fn listing_url(path: &[u8]) -> String {
    format!("/files?path={}", path_in_url(path))
}

/// Renders breadcrumbs for `path`.
pub(super) fn breadcrumbs(path: &[u8]) -> Markup {
    let parts = components(path);
    html! {
        nav.way aria-label="Folders" {
            a href="/files" { "All files" }
            @for depth in 1..=parts.len() {
                @let name = String::from_utf8_lossy(parts[depth - 1]);
                " / "
                @if depth == parts.len() {
                    span aria-current="page" { (name) }
                } @else {
                    a href=(listing_url(&parts[..depth].join(&b'/'))) { (name) }
                }
            }
        }
    }
}

/// Searches below `path` for names that contain `name`, until a page is full or a bounded number of
/// entries has been examined.
pub(super) async fn search(
    view: &View,
    path: &[u8],
    name: &str,
    after: Option<String>,
) -> Result<FileListing, Problem> {
    let request = |limit, after| ListFiles {
        path: path.to_vec(),
        name: Some(name.to_owned()),
        limit,
        after,
        order: None,
    };

    let mut listing = view.call(request(PAGE_SIZE, after)).await?;
    for _ in 1..MAX_REQUESTS_PER_PAGE {
        let entry_count = u16::try_from(listing.entries.len()).unwrap_or(u16::MAX);
        let remaining = PAGE_SIZE.saturating_sub(entry_count);
        if remaining == 0 || listing.next.is_none() {
            break;
        }
        let page = view.call(request(remaining, listing.next.take())).await?;
        listing.entries.extend(page.entries);
        listing.next = page.next;
    }

    Ok(listing)
}

/// Serves `GET /files?path=&name=&sort=&after=`.
pub(crate) async fn files(
    view: View,
    VolumePath(path): VolumePath,
    Query(params): Query<ListingParams>,
) -> Page {
    Ok(page(&view, &path.unwrap_or_default(), &params, &html! {}).await?)
}

/// Renders the listing of the directory `path`, or the search below it if `params` has a name.
async fn page(
    view: &View,
    path: &[u8],
    params: &ListingParams,
    notice: &Markup,
) -> Result<Markup, Problem> {
    let name = params.name.trim();
    let after = params.after.clone();
    let is_search = !name.is_empty();
    let order = if is_search { None } else { Some(params.order()) };
    let listing = if is_search {
        search(view, path, name, after).await?
    } else {
        view.call(ListFiles { path: path.to_vec(), name: None, limit: PAGE_SIZE, after, order })
            .await?
    };

    let outages = view.outages().await?;
    let href = path_in_url(path);
    let term = path_in_url(name.as_bytes());
    let sort = path_in_url(params.sort.as_bytes());
    let first_page = format!("/files?path={href}&name={term}&sort={sort}");
    let next = listing
        .next
        .as_ref()
        .map(|next| format!("{first_page}&after={}", path_in_url(next.as_bytes())));

    let can_edit = view.may(Role::Admin) && !is_in_snapshots(path);
    let layout = TableLayout { order, has_actions: view.may(Role::Admin) };
    let entries = &listing.entries;
    let title = String::from_utf8_lossy(&split_path(path).name).into_owned();

    // Earlier states are hidden from a token that is bound to a user, because they are not filtered
    // by that user's permissions.
    let shows_history = view.caller.user.is_none() && !is_in_snapshots(path);
    let body = html! {
        (notice)
        @if !title.is_empty() { (breadcrumbs(path)) }
        h1 { @if title.is_empty() { "Files" } @else { (title) } }
        div.tools {
            (search_form(path, name))
            @if can_edit { a.button href={ "/files/folder?path=" (href) } { "New folder" } }
            @if shows_history { a.button href={ "/versions?path=" (href) } { "History" } }
            a.button href={ "/file?path=" (href) } { "Folder details" }
        }
        @if shows_history { (time_picker(view, path, None).await) }
        @if can_edit { (upload_box(view, path)) }
        div #entries data-live {
            @if entries.is_empty() {
                p.empty { (empty_text(order, next.as_deref())) }
            } @else {
                (entry_table(view, entries, &href, layout, &outages))
                @if let Some(total) = listing.total {
                    p.quiet { (counted(total, "entry", "entries")) }
                }
            }
        }
        (pager(params.after.as_ref().map(|_| first_page.as_str()), next.as_deref()))
        @if shows_history && !is_search {
            section #deleted data-live { (deleted_section(view, path).await) }
        } @else if shows_history {
            p { a href={ "/deleted?name=" (term) } { "Search the deleted files" } }
        }
    };
    Ok(view.page("Files", &body))
}

fn search_form(path: &[u8], term: &str) -> Markup {
    html! {
        form.search method="get" action="/files" role="search" {
            input type="hidden" name="path" value=(String::from_utf8_lossy(path));
            label.hidden for="name" { "Full or partial name" }
            input #name type="search" name="name" value=(term)
                placeholder="Search this folder by name";
            button type="submit" { "Search" }
        }
    }
}

/// Whether an upload replaces existing files.
#[derive(Deserialize)]
pub(crate) struct UploadParams {
    #[serde(default)]
    replace: bool,
}

/// Handles `POST /files`: the multipart upload for browsers without JavaScript.
pub(crate) async fn upload(
    view: View,
    VolumePath(path): VolumePath,
    Query(UploadParams { replace }): Query<UploadParams>,
    headers: HeaderMap,
    body: Body,
) -> FormResult {
    view.caller.need(Role::Admin)?;
    let path = path.unwrap_or_default();
    let directory = path.strip_prefix(b"/").unwrap_or(&path);
    let expected = if replace { Expected::Whatever } else { Expected::Nothing };
    match receive::form(&view.provider, directory, &view.caller.access(), &expected, &headers, body)
        .await
    {
        Ok(_) => Ok(View::redirect(&listing_url(&path), &[])),
        Err(problem) if matches!(problem.code, ProblemCode::Busy | ProblemCode::Usage) => {
            let advice = "use \"Upload and replace\" to overwrite it";
            let text = with_replace_advice(&problem.detail, advice);
            let notice = html! {
                p.notice.bad role="alert" { (sentence(&format!("upload failed: {text}"))) }
            };
            Ok(rejected(page(&view, &path, &ListingParams::default(), &notice).await?))
        }
        Err(problem) => Err(problem.into()),
    }
}

/// Returns the text for a page without entries.
fn empty_text(order: Option<FileOrder>, next_page: Option<&str>) -> &'static str {
    if order.is_some() {
        "This folder is empty. Copy files into the mount, or upload them here."
    } else if next_page.is_some() {
        "No matches so far. Continue on the next page."
    } else {
        "No names match."
    }
}

/// The choices that decide the columns and links of the entry table.
#[derive(Clone, Copy)]
struct TableLayout {
    /// The sort order, or `None` for search results, which cannot be sorted.
    order: Option<FileOrder>,
    /// Whether the rows have a column of actions.
    has_actions: bool,
}

/// Renders the entries of the directory whose URL-encoded path is `href`.
fn entry_table(
    view: &View,
    entries: &[ListedEntry],
    href: &str,
    layout: TableLayout,
    outages: &Outages,
) -> Markup {
    html! {
        @if let Some(order) = layout.order { (sort_links(href, order)) }
        table.files {
            (header(href, layout))
            tbody { @for entry in entries { (row(view, entry, layout, outages)) } }
        }
    }
}

/// Renders the link that sorts by a column, or reverses the current order.
fn sort_link(href: &str, by: SortBy, current: FileOrder) -> Markup {
    let (key, label) = match by {
        SortBy::Name => ("name", "Name"),
        SortBy::Size => ("size", "Size"),
        SortBy::Modified => ("modified", "Modified"),
    };

    // The current column reverses its order. Any other starts with the largest or the newest files,
    // or with names from A to Z.
    let descending = if current.by == by { !current.descending } else { by != SortBy::Name };
    html! {
        a href={ "/files?path=" (href) "&sort=" (if descending { "-" } else { "" }) (key) } {
            (label)
            @if current.by == by {
                span aria-hidden="true" { (if current.descending { " ↓" } else { " ↑" }) }
            }
        }
    }
}

/// Renders the sort links for narrow screens, which show no table header.
fn sort_links(href: &str, order: FileOrder) -> Markup {
    html! {
        p.sort {
            span.quiet { "Sort by" }
            @for by in [SortBy::Name, SortBy::Size, SortBy::Modified] { (sort_link(href, by, order)) }
        }
    }
}

/// Renders the table header, with sort links if the entries can be sorted.
fn header(href: &str, layout: TableLayout) -> Markup {
    let TableLayout { order, has_actions } = layout;
    let column = |by: SortBy, label: &str| {
        let active_order = order.filter(|order| order.by == by);
        let direction =
            active_order.map(|order| if order.descending { "descending" } else { "ascending" });
        html! {
            th.number[by != SortBy::Name] scope="col" aria-sort=[direction] {
                @if let Some(order) = order { (sort_link(href, by, order)) } @else { (label) }
            }
        }
    };

    html! {
        thead { tr {
            (column(SortBy::Name, "Name"))
            (column(SortBy::Size, "Size"))
            (column(SortBy::Modified, "Modified"))
            th.number scope="col" { "Copies" }
            th scope="col" { "Locations" }
            @if has_actions { th.number scope="col" { "Actions" } }
        } }
    }
}

fn row(view: &View, entry: &ListedEntry, layout: TableLayout, outages: &Outages) -> Markup {
    let is_search = layout.order.is_none();
    let is_directory = entry.kind == "directory";
    let page = if is_directory { "files" } else { "file" };
    let locations = match (&entry.pin, entry.kind.as_str()) {
        (Some(pin), _) => outages.badges(&pin.details),
        (None, "directory") => html! {},
        (None, "file") if entry.size == 0 => html! { span.quiet { "empty file" } },
        (None, "file") => html! { span.quiet { "being written" } },
        (None, "symlink") => html! { span.quiet { "symbolic link" } },
        (None, other) => html! { span.quiet { (other) } },
    };

    html! {
        tr id={ "entry-" (entry.href) } {
            th scope="row" {
                a href={ "/" (page) "?path=" (entry.href) } {
                    @if is_search { (entry.path) } @else { (entry.name) }
                    @if is_directory { "/" }
                }
            }
            (number("Size", if is_directory { String::new() } else { bytes(entry.size) }))
            (number("Modified", ago(&entry.modified)))
            (number("Copies", entry.pin.as_ref().map(|pin| outages.count(&pin.details)).unwrap_or_default()))
            (cell("Locations", locations))
            @if layout.has_actions { (number("", action_links(view, entry))) }
        }
    }
}

/// Renders the links that rename and delete an entry or, in a snapshot, download and restore it.
fn action_links(view: &View, entry: &ListedEntry) -> Markup {
    html! {
        @if is_in_snapshots(entry.href.as_bytes()) {
            @if entry.kind == "file" {
                a href={ "/api/files/" (entry.href) } download=(entry.name)
                    aria-label={ "Download " (entry.name) } { "Download" }
            }
            @if let Some(url) = restore_url(view, &entry.href) {
                a href=(url) aria-label={ "Restore " (entry.name) } { "Restore…" }
            }
        } @else {
            a href={ "/files/rename?path=" (entry.href) }
                aria-label={ "Rename " (entry.name) } { "Rename" }
            a.bad href={ "/files/delete?path=" (entry.href) }
                aria-label={ "Delete " (entry.name) } { "Delete" }
        }
    }
}
