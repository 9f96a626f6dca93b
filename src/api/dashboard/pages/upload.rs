//! The box in the file browser that uploads files and folders, and imports CAR archives.
//!
//! `upload.js` sends each file to the API. Without JavaScript, a plain form uploads files.

use axum::http::StatusCode;
use cairnfs_base::types::path_in_url;
use cairnfs_volume::protocol::operations::files::{EditFiles, FileEdit, ListFiles};
use maud::{Markup, html};

use super::files::{components, listing_url};
use crate::api::auth::Role;
use crate::api::dashboard::view::View;
use crate::api::error::Problem;
use crate::api::extract::VolumePath;

/// Renders the box for the directory `path`.
pub(super) fn upload_box(view: &View, path: &[u8]) -> Markup {
    let prefix: String = components(path).into_iter().map(|name| path_in_url(name) + "/").collect();
    html! {
        form #upload data-prefix=(prefix) hidden {
            div.actions {
                label.button { "Upload files" input #chosen .hidden type="file" multiple; }
                label.button { "Upload a folder" input #chosen-folder .hidden type="file" webkitdirectory; }
                // An archive can set the owners of files.
                @if view.caller.need_all_files().is_ok() {
                    label.button { "Import a CAR" input #chosen-archive .hidden type="file"; }
                }
            }
            p.help { "Or drop files and folders in this box. You are asked before a file is replaced." }
            p #sending role="status" hidden {}
            button #replace-all .danger type="button" hidden { "Replace all" }
            ul #sent {}
        }
        noscript {
            form.actions method="post" enctype="multipart/form-data" action=(listing_url(path)) {
                label for="files" { "Upload files" }
                input #files type="file" name="file" multiple required;
                button type="submit" { "Upload" }
                button.danger type="submit" formaction={ (listing_url(path)) "&replace=true" } {
                    "Upload and replace"
                }
            }
        }
    }
}

/// Handles `PUT /files/folder?path=`: creates a folder of an upload, unless it exists. That is no
/// job, because the folders of one upload would displace all other jobs.
pub(crate) async fn ensure_folder(
    view: View,
    VolumePath(path): VolumePath,
) -> Result<StatusCode, Problem> {
    view.caller.need(Role::Admin)?;
    let path = path.unwrap_or_default();
    let user = view.caller.user.clone();
    let creation = EditFiles { path: path.clone(), edit: FileEdit::CreateDirectory, user };
    let Err(refusal) = view.provider.call(creation).await else { return Ok(StatusCode::CREATED) };

    let listing = ListFiles { path, name: None, limit: 1, after: None, order: None };
    view.call(listing).await.map(|_| StatusCode::NO_CONTENT).map_err(|_| refusal)
}
