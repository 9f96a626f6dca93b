//! The trash: the content of deleted and overwritten files that has not been collected yet.
//!
//! An entry is identified by the CID of its content, and may record the last path of its file. If
//! the history of that path has the content, it is restored like any other version. Otherwise it
//! can only become a new file.

use std::cmp::Reverse;

use cairnfs_base::types::{path_in_url, printable_path};
use cairnfs_volume::protocol::operations::gc::{ListTrash, RestoreTrash, TrashEntry};
use cairnfs_volume::protocol::operations::past::SuggestDestination;
use cairnfs_volume::protocol::operations::restore_points::{ListVersions, StateSource};
use maud::{Markup, html};

use super::restore::{self, DESTINATION, redirect_after_restore};
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    bytes, cell, cid, head, number, pager, primary_button, unix_moment,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

const PAGE_SIZE: usize = 200;
/// Maximum number of requests for one page. Each examines a bounded number of pins.
const MAX_REQUESTS_PER_PAGE: usize = 10;

/// Serves `GET /trash?name=&after=`, or with `cid=` and the last known path in `was=` the form that
/// restores that content.
pub(crate) async fn trash(view: View, query: Fields) -> Page {
    if query.non_empty("cid").is_some() {
        view.caller.need(Role::Admin)?;
        return match find_version(&view, &query).await? {
            Some((path, at)) => restore::page(&view, &path, Some(at), None).await,
            None => copy_page(&view, &query).await,
        };
    }

    let body = html! {
        h1 { "Trash" }
        p.quiet {
            "The content of deleted and overwritten files stays here until garbage collection removes it. "
            a href="/deleted" { "Deleted files" } " also restores whole folders."
        }
        (section(&view, query.non_empty("after"), query.value("name")).await?)
    };
    Ok(view.page("Trash", &body))
}

/// Renders a page of the entries whose paths contain `name`.
pub(super) async fn section(
    view: &View,
    after: Option<String>,
    name: &str,
) -> Result<Markup, Problem> {
    let first_page = format!("/trash?name={}", path_in_url(name.as_bytes()));
    let first_page_link = after.as_ref().map(|_| first_page.as_str());
    let Matches { entries, next_cursor } = search(view, after, name).await?;
    let next = next_cursor.map(|after| format!("{first_page}&after={after}"));
    let table = html! {
        @if entries.is_empty() {
            p.empty {
                @if next.is_some() {
                    "Nothing so far. Continue on the next page."
                } @else {
                    "Nothing was found in the trash."
                }
            }
        } @else {
            table.files.compact {
                (head(&["Last known path", "#Size", "Deleted or overwritten", "#Actions"]))
                tbody { @for entry in &entries { (row(view, entry)) } }
            }
        }
    };
    Ok(html! {
        div #trash data-live { (table) }
        (pager(first_page_link, next.as_deref()))
    })
}

/// One page of search results.
struct Matches {
    /// The most recently deleted entry comes first.
    entries: Vec<TrashEntry>,
    /// Where the search continues, unless it reached the end of the trash.
    next_cursor: Option<String>,
}

/// Collects entries after `cursor` whose paths contain `name`, ignoring case. It stops when the
/// page is full, the trash ends or [`MAX_REQUESTS_PER_PAGE`] requests have been made.
async fn search(view: &View, mut cursor: Option<String>, name: &str) -> Result<Matches, Problem> {
    let term = name.to_lowercase();
    let mut entries: Vec<TrashEntry> = Vec::new();
    for _ in 0..MAX_REQUESTS_PER_PAGE {
        let page = view.call(ListTrash { after: cursor, limit: PAGE_SIZE - entries.len() }).await?;
        entries.extend(page.contents);
        entries.retain(|entry| {
            entry.path.as_deref().unwrap_or_default().to_lowercase().contains(&term)
        });
        cursor = page.next;
        if cursor.is_none() || entries.len() >= PAGE_SIZE {
            break;
        }
    }

    entries.sort_by_key(|entry| Reverse(entry.deleted_s));
    Ok(Matches { entries, next_cursor: cursor })
}

fn row(view: &View, entry: &TrashEntry) -> Markup {
    let last_path = entry.path.as_deref().unwrap_or(&entry.cid);
    // The field `was` is itself percent-encoded, because a path need not be UTF-8.
    let was = path_in_url(entry.href.as_deref().unwrap_or(&entry.cid).as_bytes());
    html! {
        tr id={ "trash-" (entry.cid) } {
            th scope="row" {
                @if entry.path.is_some() { (last_path) } @else { "Unknown " (cid(last_path)) }
            }
            (number("Size", bytes(entry.size)))
            (cell("Deleted", html! { @if entry.deleted_s > 0 { (unix_moment(entry.deleted_s)) } }))
            (number("", html! {
                @if view.may(Role::Admin) {
                    a href={ "/trash?cid=" (entry.cid) "&was=" (was) }
                        aria-label={ "Restore " (last_path) } { "Restore…" }
                }
            }))
        }
    }
}

/// Returns the last known path in the field `was`, unless it is partial.
fn exact_path(fields: &Fields) -> Option<Vec<u8>> {
    Some(fields.path("was")).filter(|path| path.starts_with(b"/"))
}

/// Returns the last known path of the content `cid`, and the name of its version there.
async fn find_version(view: &View, fields: &Fields) -> Result<Option<(Vec<u8>, String)>, Problem> {
    let Some(path) = exact_path(fields) else { return Ok(None) };
    let request = ListVersions { path: path.clone(), stays_local: true, ..ListVersions::default() };
    let versions = match view.call(request).await {
        Err(problem) if problem.code == ProblemCode::NotFound => return Ok(None),
        listing => listing?.versions,
    };

    let chosen = versions.into_iter().rfind(|version| {
        let is_earlier = !matches!(version.at.source, StateSource::Current | StateSource::Backup);
        is_earlier && version.restorable && version.cid.as_deref() == fields.raw("cid")
    });
    Ok(chosen.map(|version| (path, version.at.name)))
}

/// Renders the form that restores the content `cid` as a new file.
async fn copy_page(view: &View, fields: &Fields) -> Page {
    let last_path = printable_path(&fields.path("was"));
    let path = exact_path(fields).unwrap_or_else(|| fields.value("cid").into());
    let destination = view.call(SuggestDestination { path }).await?;
    let suggested = Fields::of([("to", destination.unused)]);

    let body = html! {
        h1 { "Restore " (last_path) "?" }
        form.stack method="post" action="/trash" {
            input type="hidden" name="cid" value=(fields.value("cid"));
            input type="hidden" name="was" value=(fields.value("was"));
            p { "The chosen version becomes a new file, which only the volume's owner can read." }
            (DESTINATION.text(if fields.is_valid() { &suggested } else { fields }))
            p.actions { (primary_button("copy", "Restore")) a.button href="/trash" { "Cancel" } }
        }
    };
    Ok(view.page("Trash", &body))
}

/// Handles `POST /trash`.
pub(crate) async fn restore(view: View, mut fields: Fields) -> FormResult {
    let request = RestoreTrash { cid: fields.value("cid").into(), path: fields.value("to").into() };
    let job = view.run(request).await?;
    let Some(problem) = &job.problem else {
        return Ok(redirect_after_restore(fields.value("to").as_bytes(), job));
    };
    fields.reject("to", format!("cannot restore it: {problem}"));
    Ok(rejected(copy_page(&view, &fields).await?))
}
