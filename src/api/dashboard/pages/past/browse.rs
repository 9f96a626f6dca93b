//! The file browser for a restore point or a snapshot.
//!
//! Both are earlier states of the volume, and the parameter `at` names the one to show. An entry's
//! [`Effect`] says what restoring it would do, so the listing uses it to mark the entries that have
//! since been changed or deleted.

use axum::response::IntoResponse;
use cairnfs_base::types::{FileKind, path_in_url, printable_path};
use cairnfs_volume::protocol::operations::past::{BrowsePast, Effect, PastEntry};
use maud::{Markup, html};

use super::entries::{download_url, entry_name, page_url, restore_link, size_cell, time_picker};
use crate::api::auth::Role;
use crate::api::dashboard::components::{badge, cell, head, moment, number, pager};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::pages::files::{components, listing_url, split_path};
use crate::api::dashboard::response::FormResult;
use crate::api::dashboard::view::View;
use crate::api::extract::VolumePath;

/// Number of entries per page.
const PAGE_SIZE: u16 = 100;

/// Serves `GET /past?path=&at=&after=`. The time picker sends the path as the hidden field `in`.
pub(crate) async fn browse(view: View, VolumePath(path): VolumePath, query: Fields) -> FormResult {
    let path = path.unwrap_or_else(|| query.path("in"));
    let request = BrowsePast {
        path: path.clone(),
        at: query.non_empty("at"),
        after: query.non_empty("after"),
        limit: PAGE_SIZE,
    };
    let listing = view.call(request).await?;
    if query.value("at") == "now" && listing.exists_now {
        return Ok(View::redirect(&listing_url(&path), &[]));
    }

    let at = Some(listing.at.name.as_str());
    let first_page = page_url("/past", &path, at);
    let next = listing
        .next
        .as_ref()
        .map(|next| format!("{first_page}&after={}", path_in_url(next.as_bytes())));

    let body = html! {
        (heading(&path, at, listing.top_depth))
        (time_picker(&view, &path, at).await)
        @if let Some(shown_at) = &listing.shown_at {
            p.notice.warn {
                "This is the folder as of " (moment(&listing.at.time)) ". "
                @if listing.exists_now {
                    a href=(listing_url(&path)) { "Show the current files" }
                } @else {
                    "It no longer exists."
                }
            }
            @if view.may(Role::Admin) {
                p.actions {
                    a.button href=(page_url("/restore", &path, at)) { "Restore this folder…" }
                    a.button href=(download_url(&path, &listing.at.name, false)) { "Download as tar" }
                    a.button href=(page_url("/versions", &path, None)) { "History" }
                }
            }
            @if listing.entries.is_empty() {
                p.empty { "The folder was empty." }
            } @else {
                table #earlier .files.compact data-dated {
                    (head(&["Name", "#Size", "Modified", "#Actions"]))
                    tbody { @for entry in &listing.entries { (row(&view, entry, at, shown_at)) } }
                }
            }
        } @else {
            p.empty { "There is no such folder at this time." }
        }
        (pager(query.raw("after").map(|_| first_page.as_str()), next.as_deref()))
    };
    Ok(view.page("Files", &body).into_response())
}

/// Renders the folder's name, below links to its ancestors in the same state `at`. That state has
/// nothing above `top_depth`, so those links lead to the current files.
fn heading(path: &[u8], at: Option<&str>, top_depth: usize) -> Markup {
    let parts = components(path);
    let ancestor_url = |depth: usize| {
        let ancestor = parts[..depth].join(&b'/');
        if depth < top_depth { listing_url(&ancestor) } else { page_url("/past", &ancestor, at) }
    };
    let Some((file_name, parents)) = parts.split_last() else { return html! { h1 { "Files" } } };
    html! {
        nav.way aria-label="Folders" {
            a href=(ancestor_url(0)) { "All files" }
            @for (depth, parent) in parents.iter().enumerate() {
                " / " a href=(ancestor_url(depth + 1)) { (printable_path(parent)) }
            }
        }
        h1 { (printable_path(file_name)) }
    }
}

/// Renders an entry of the restore point or snapshot `at`. `shown_at` is the path in the volume at
/// which that state of the entry's folder can be read.
fn row(view: &View, entry: &PastEntry, at: Option<&str>, shown_at: &[u8]) -> Markup {
    let file_name = split_path(&entry.path).name;
    let label = printable_path(&file_name);
    let is_stored_file = entry.kind == FileKind::File && entry.effect != Some(Effect::Lost);
    html! {
        tr {
            th scope="row" {
                (entry_name(entry, &label, at)) " "
                @match entry.effect {
                    Some(Effect::Recreated) => (badge("bad", "deleted or moved")),
                    Some(Effect::Replaced | Effect::Blocked | Effect::Protected) => {
                        (badge("warn", "changed since"))
                    },
                    _ => {},
                }
            }
            (size_cell(entry))
            (cell("Modified", moment(&entry.modified)))
            (number("", html! {
                @if view.may(Role::Operator) && is_stored_file {
                    a href={ "/api/files/" (path_in_url(shown_at)) "/" (path_in_url(&file_name)) }
                        download=(label) aria-label={ "Download " (label) } { "Download" }
                } @else if let Some(at) = at.filter(|_| view.may(Role::Admin) && entry.kind != FileKind::File) {
                    a href=(download_url(&entry.path, at, false)) aria-label={ "Download " (label) } { "Download" }
                }
                (restore_link(view, entry, at))
            }))
        }
    }
}
