//! The parts that the file browser shares with the pages of earlier states: the time picker and
//! the table of deleted paths.
//!
//! A parameter `at` holds the name of a restore point or a snapshot.

use cairnfs_base::types::{FileKind, path_in_url, printable_path};
use cairnfs_metadata::AUTOMATIC;
use cairnfs_volume::protocol::operations::past::{
    DeletedPath, Effect, ListDeleted, ListMoments, PastEntry,
};
use cairnfs_volume::protocol::operations::restore_points::Moment;
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{
    ago, badge, bytes, cell, head, moment_text, number, sentence,
};
use crate::api::dashboard::view::View;
use crate::api::error::Problem;

/// The number of restore points and snapshots that the time picker offers on each side of the
/// selected one. It also offers up to this many that are spread evenly over the whole list.
const NEARBY_MOMENTS: usize = 100;
/// Number of deleted entries below a folder's listing.
const DELETED_IN_FOLDER: u16 = 10;

/// Returns the URL of `page` for `path`. `at` selects a restore point or a snapshot; without it,
/// the page shows the last one that has the path.
pub(crate) fn page_url(page: &str, path: &[u8], at: Option<&str>) -> String {
    let at = at.map(|at| format!("&at={}", path_in_url(at.as_bytes())));
    format!("{page}?path={}{}", path_in_url(path), at.unwrap_or_default())
}

/// Returns the URL that downloads a version: a file as it is, and anything else as a tar archive.
pub(super) fn download_url(path: &[u8], at: &str, is_file: bool) -> String {
    page_url("/versions/download", path, Some(at)) + if is_file { "" } else { "&format=tar" }
}

/// Renders a notice in place of a section that failed to load, so that the current files can still
/// be browsed.
fn load_failure_notice(subject: &str, problem: &Problem) -> Markup {
    html! { p.notice.warn { (sentence(&format!("cannot list {subject}: {}", problem.detail))) } }
}

/// Renders the control that shows a folder at another time than `at`, which defaults to now.
pub(crate) async fn time_picker(view: &View, path: &[u8], at: Option<&str>) -> Markup {
    match view.call(ListMoments { path: path.to_vec() }).await {
        Ok(moments) if moments.is_empty() => html! {},
        Ok(moments) => picker_form(&moments, path, at),
        Err(problem) => load_failure_notice("the restore points", &problem),
    }
}

/// Returns whether `moment` is an automatic restore point, whose generated name is not worth
/// showing.
fn is_automatic(moment: &Moment) -> bool {
    moment.name.rsplit_once('-').is_some_and(|(kind, _)| kind == AUTOMATIC)
}

/// Renders the time picker for `moments`, which are ordered oldest first.
fn picker_form(moments: &[Moment], path: &[u8], at: Option<&str>) -> Markup {
    // The position after the last moment stands for the present.
    let selected =
        moments.iter().position(|moment| Some(moment.name.as_str()) == at).unwrap_or(moments.len());

    let stride = moments.len().div_ceil(NEARBY_MOMENTS);
    let options = moments.iter().enumerate().rev().filter(|(position, _)| {
        position.abs_diff(selected) <= NEARBY_MOMENTS || position.is_multiple_of(stride)
    });
    let next_moment = moments.get(selected + 1).map_or("now", |moment| moment.name.as_str());

    html! {
        form.actions.picker method="get" action="/past" {
            input type="hidden" name="in" value=(path_in_url(path));
            label for="at" { "As of" }
            select #at name="at" {
                option value="now" { "Now" }
                @for (position, moment) in options {
                    option value=(moment.name) data-time=(moment.time) selected[position == selected] {
                        (moment_text(&moment.time)) @if !is_automatic(moment) { " · " (moment.name) }
                    }
                }
            }
            button type="submit" { "Show" }
            @if let Some(moment) = moments[..selected].last() {
                a href=(page_url("/past", path, Some(&moment.name))) { "← Earlier" }
            }
            @if selected < moments.len() {
                a href=(page_url("/past", path, Some(next_moment))) { "Later →" }
            }
        }
    }
}

/// Renders an entry's `label`. The label of a folder is a link to its listing.
pub(super) fn entry_name(entry: &PastEntry, label: &str, at: Option<&str>) -> Markup {
    html! {
        @if entry.kind == FileKind::Directory {
            a href=(page_url("/past", &entry.path, at)) { (label) "/" }
        } @else {
            (label)
        }
    }
}

/// Renders the table cell with an entry's size, which is empty unless it is a file.
pub(super) fn size_cell(entry: &PastEntry) -> Markup {
    number("Size", html! { @if entry.kind == FileKind::File { (bytes(entry.size)) } })
}

/// Renders the link to the preview of a restore, if that is allowed and possible.
pub(super) fn restore_link(view: &View, entry: &PastEntry, at: Option<&str>) -> Markup {
    html! {
        @if entry.effect == Some(Effect::Lost) {
            (badge("bad", "no longer stored"))
        } @else if view.may(Role::Admin) {
            a href=(page_url("/restore", &entry.path, at))
                aria-label={ "Restore /" (printable_path(&entry.path)) } { "Restore…" }
        }
    }
}

/// Renders deleted paths, each with its size, the time it was last seen and a restore link.
pub(super) fn deleted_table(view: &View, paths: &[DeletedPath]) -> Markup {
    html! {
        table.files.compact {
            (head(&["Path", "#Size", "Last seen", "#Actions"]))
            tbody {
                @for DeletedPath { entry, last_seen } in paths {
                    @let label = format!("/{}", printable_path(&entry.path));
                    tr {
                        th scope="row" { (entry_name(entry, &label, None)) }
                        (size_cell(entry))
                        (cell("Last seen", ago(last_seen)))
                        (number("", html! {
                            a href=(page_url("/versions", &entry.path, None)) aria-label={ "History of " (label) } { "History" }
                            (restore_link(view, entry, None))
                        }))
                    }
                }
            }
        }
    }
}

/// Renders the entries that were last deleted from a folder.
pub(crate) async fn deleted_section(view: &View, path: &[u8]) -> Markup {
    let request =
        ListDeleted { directory: Some(path.to_vec()), name: None, limit: DELETED_IN_FOLDER };
    match view.call(request).await {
        Ok(listing) if listing.paths.is_empty() => html! {},
        Ok(listing) => html! {
            h2 { "Deleted from this folder" }
            (deleted_table(view, &listing.paths))
            @if listing.has_more { p { a href=(page_url("/deleted", path, None)) { "Show more" } } }
        },
        Err(problem) => load_failure_notice("the deleted files", &problem),
    }
}
