//! The page of the deleted files and folders, newest first.
//!
//! The list comes from the restore points, which are automatic earlier states of the volume. If
//! they are turned off, the page also shows the trash.

use cairnfs_base::types::{path_in_url, printable_path};
use cairnfs_volume::protocol::operations::past::ListDeleted;
use maud::html;

use super::entries::deleted_table;
use super::trash;
use crate::api::dashboard::components::sentence;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::Page;
use crate::api::dashboard::view::View;
use crate::api::extract::VolumePath;

/// Number of paths that the page shows at first.
const INITIAL_LIMIT: u16 = 50;
/// "Show more" multiplies the number of paths by this factor, up to [`MAX_LIMIT`].
const LIMIT_GROWTH: u16 = 4;
const MAX_LIMIT: u16 = 3200;

/// Serves `GET /deleted?path=&name=&limit=`.
pub(crate) async fn deleted(view: View, VolumePath(directory): VolumePath, query: Fields) -> Page {
    let limit = query.value("limit").parse().unwrap_or(INITIAL_LIMIT).clamp(1, MAX_LIMIT);
    let request =
        ListDeleted { directory: directory.clone(), name: query.non_empty("name"), limit };
    let listing = view.call(request).await?;
    let is_search = query.non_empty("name").is_some();

    let body = html! {
        h1 {
            "Deleted files"
            @if let Some(path) = &directory {
                " in /" (printable_path(path).trim_start_matches('/'))
            }
        }
        div.tools {
            form.search method="get" action="/deleted" role="search" {
                label.hidden for="name" { "Full or partial name" }
                input #name type="search" name="name" value=(query.value("name"))
                    placeholder="Search by name";
                button type="submit" { "Search" }
            }
        }
        div #deleted data-live {
            @if !listing.paths.is_empty() {
                (deleted_table(&view, &listing.paths))
            } @else if listing.is_recording {
                p.empty {
                    "The restore points have no deleted file" @if is_search { " of that name" } "."
                }
            }
        }
        @if listing.has_more && limit < MAX_LIMIT {
            p { a href={
                "/deleted?limit=" (limit * LIMIT_GROWTH) "&" (query.query(&["name"]))
                @if let Some(path) = &directory { "&path=" (path_in_url(path)) }
            } { "Show more" } }
        } @else if listing.has_more {
            p { "There are more. Search by name to find them." }
        }
        @if listing.is_recording {
            p.quiet {
                "A file that existed only briefly may be in the "
                a href="/trash" { "trash" } ", and an older one in a "
                a href="/snapshots" { "snapshot" } " or a " a href="/backups" { "backup" } "."
            }
        } @else {
            p.notice.warn { (sentence("automatic restore points are off (`restore_points.interval_s`), so recent deletions are only in the trash")) }
            (trash::section(&view, None, query.value("name")).await?)
        }
    };
    Ok(view.page("Deleted files", &body))
}
