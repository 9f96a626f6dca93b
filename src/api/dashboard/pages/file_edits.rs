//! The pages that create a folder, and rename, move or delete an entry.
//!
//! Each edit has a `GET` handler that shows its form and a `POST` handler that runs it as a job.
//! Paths are bytes throughout, so an entry whose name is not UTF-8 can still be moved or deleted.

use cairnfs_base::types::{Name, grouped, path_in_url, printable_path};
use cairnfs_volume::protocol::operations::files::{
    EditFiles, FileEdit, FileListing, FileOrder, ListFiles, SortBy,
};
use maud::{Markup, html};

use super::files::{SplitPath, breadcrumbs, listing_url, split_path};
use crate::api::auth::Role;
use crate::api::dashboard::components::{confirm_or_cancel, counted, primary_button};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::VolumePath;
use crate::api::jobs::Job;

/// Number of entries named before a folder is deleted.
const PREVIEW_ENTRIES: u16 = 10;

const NAME: Input = Input::new("name", "Name", "Up to 255 bytes, without a slash.").required();
const FOLDER: Input = Input::new(
    "folder",
    "Folder",
    "Enter another existing folder, such as /photos/2026, to move it there.",
);

fn join_path(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

/// Returns how a text field shows `bytes`: as UTF-8, without line breaks.
fn field_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace(['\r', '\n'], "")
}

/// Returns the bytes of a field that was filled in with `original`. If the user left it unchanged,
/// this is `original` itself, because a text field cannot hold invalid UTF-8 or line breaks.
fn edited_bytes(fields: &Fields, name: &str, original: &[u8]) -> Vec<u8> {
    let is_unchanged = fields.raw(name).is_none_or(|text| text == field_text(original));
    if is_unchanged { original.to_vec() } else { fields.value(name).into() }
}

/// Runs an edit with the caller's permissions, and records its path in the audit log.
async fn run_edit(view: &View, path: &[u8], edit: FileEdit) -> Result<Job, Problem> {
    let operation = match &edit {
        FileEdit::CreateDirectory => "create folder".to_owned(),
        FileEdit::Rename { to } => format!("rename to /{}", printable_path(to)),
        FileEdit::Delete { .. } => "delete".to_owned(),
    };

    let request = EditFiles { path: path.to_vec(), edit, user: view.caller.user.clone() };
    let job = view.run(request).await?;
    let outcome = if job.problem.is_some() { format!("{operation} (failed)") } else { operation };
    let subject = format!("/{}", printable_path(path).trim_start_matches('/'));
    view.provider.audit(view.caller.name.clone(), subject, outcome).await;
    Ok(job)
}

fn folder_page(view: &View, directory: &[u8], fields: &Fields) -> Markup {
    let body = html! {
        (breadcrumbs(directory))
        h1 { "New folder" }
        form.stack method="post" action={ "/files/folder?path=" (path_in_url(directory)) } {
            (NAME.text(fields))
            p.actions {
                (primary_button("create", "Create folder"))
                a.button href=(listing_url(directory)) { "Cancel" }
            }
        }
    };
    view.page("Files", &body)
}

/// Serves `GET /files/folder?path=`.
pub(crate) async fn new_folder_form(view: View, VolumePath(path): VolumePath) -> Page {
    view.caller.need(Role::Admin)?;
    Ok(folder_page(&view, &path.unwrap_or_default(), &Fields::default()))
}

/// Handles `POST /files/folder?path=`.
pub(crate) async fn create_folder(
    view: View,
    VolumePath(path): VolumePath,
    mut fields: Fields,
) -> FormResult {
    view.caller.need(Role::Admin)?;
    let directory = path.unwrap_or_default();
    let problem = match Name::new(fields.value("name")) {
        Err(invalid) => invalid.to_string(),
        Ok(name) => {
            let path = join_path(&directory, name.as_bytes());
            let job = run_edit(&view, &path, FileEdit::CreateDirectory).await?;
            match job.problem {
                Some(problem) => format!("cannot create the folder: {problem}"),
                None => return Ok(View::redirect(&listing_url(&directory), &[job])),
            }
        }
    };
    fields.reject("name", problem);
    Ok(rejected(folder_page(&view, &directory, &fields)))
}

fn rename_page(view: &View, path: &[u8], fields: &Fields) -> Markup {
    let SplitPath { directory, name } = split_path(path);
    let body = html! {
        (breadcrumbs(path))
        h1 { "Rename or move " (printable_path(&name)) }
        form.stack method="post" action={ "/files/rename?path=" (path_in_url(path)) } {
            (NAME.text(fields))
            (FOLDER.text(fields))
            p.actions {
                (primary_button("rename", "Save"))
                a.button href=(listing_url(&directory)) { "Cancel" }
            }
        }
    };
    view.page("Files", &body)
}

/// Serves `GET /files/rename?path=`.
pub(crate) async fn rename_form(view: View, VolumePath(path): VolumePath) -> Page {
    view.caller.need(Role::Admin)?;
    let path = path.unwrap_or_default();
    let SplitPath { directory, name } = split_path(&path);
    let fields = Fields::of([
        ("name", field_text(&name)),
        ("folder", format!("/{}", field_text(&directory))),
    ]);
    Ok(rename_page(&view, &path, &fields))
}

/// Returns whether `path` does not exist or is not a folder. Any other problem is left for the
/// rename to report, because a rename needs no permission to list its destination.
async fn is_missing_folder(view: &View, path: &[u8]) -> bool {
    let probe = ListFiles { path: path.to_vec(), name: None, limit: 1, after: None, order: None };
    let result = view.call(probe).await.map_err(|problem| problem.code);
    matches!(result, Err(ProblemCode::NotFound | ProblemCode::Usage))
}

/// Handles `POST /files/rename?path=`.
pub(crate) async fn rename(
    view: View,
    VolumePath(path): VolumePath,
    mut fields: Fields,
) -> FormResult {
    view.caller.need(Role::Admin)?;
    let path = path.unwrap_or_default();
    let SplitPath { directory: old_directory, name: old_name } = split_path(&path);
    let name = edited_bytes(&fields, "name", &old_name);
    let folder = edited_bytes(&fields, "folder", &[b"/", old_directory.as_slice()].concat());
    // Splitting and joining again removes the leading, trailing and repeated slashes.
    let destination = split_path(&folder);
    let directory = join_path(&destination.directory, &destination.name);
    if let Err(invalid) = Name::new(name.clone()) {
        fields.reject("name", invalid.to_string());
    }

    if directory != old_directory {
        if is_missing_folder(&view, &directory).await {
            fields.reject("folder", format!("there is no folder /{}", printable_path(&directory)));
        }
    } else if name == old_name {
        return Ok(View::redirect(&listing_url(&directory), &[]));
    }

    if fields.is_valid() {
        let edit = FileEdit::Rename { to: join_path(&directory, &name) };
        let job = run_edit(&view, &path, edit).await?;
        let Some(problem) = &job.problem else {
            return Ok(View::redirect(&listing_url(&directory), &[job]));
        };
        let field = if name == old_name { "folder" } else { "name" };
        fields.reject(field, format!("cannot rename it: {problem}"));
    }

    Ok(rejected(rename_page(&view, &path, &fields)))
}

/// Serves `GET /files/delete?path=`: a confirmation that shows what a folder contains.
pub(crate) async fn delete_form(view: View, VolumePath(path): VolumePath) -> Page {
    view.caller.need(Role::Admin)?;
    let path = path.unwrap_or_default();
    let SplitPath { directory, name } = split_path(&path);
    if name.is_empty() {
        return Err(Problem::new(ProblemCode::Usage, "the root folder cannot be deleted").into());
    }

    let order = Some(FileOrder { by: SortBy::Name, descending: false });
    let request =
        ListFiles { path: path.clone(), name: None, limit: PREVIEW_ENTRIES, after: None, order };
    let contents = match view.call(request).await {
        Ok(listing) if listing.entries.is_empty() => None,
        Ok(listing) => Some(listing),
        // The entry is not a directory.
        Err(problem) if problem.code == ProblemCode::Usage => None,
        Err(problem) => return Err(problem.into()),
    };

    let back = listing_url(&directory);
    let buttons = match contents {
        Some(_) => confirm_or_cancel("delete_all", "Delete folder and contents", &back),
        None => confirm_or_cancel("delete", "Delete", &back),
    };
    let body = html! {
        (breadcrumbs(&path))
        h1 { "Delete " (printable_path(&name)) "?" }
        @if let Some(contents) = &contents { (contents_preview(contents)) }
        p.notice.warn {
            "You can bring it back from " a href="/deleted" { "Deleted files" }
            " or the " a href="/trash" { "trash" } " until those expire. Ignored files are gone at once."
        }
        form method="post" action={ "/files/delete?path=" (path_in_url(&path)) } {
            (buttons)
        }
    };
    Ok(view.page("Files", &body))
}

/// Names the first entries of a folder that is about to be deleted, and counts the rest.
fn contents_preview(contents: &FileListing) -> Markup {
    let total = contents.total.unwrap_or_default();
    let unlisted_entries = total.saturating_sub(contents.entries.len() as u64);
    html! {
        p {
            "This folder contains " (counted(total, "entry", "entries"))
            ". Everything in it is deleted too, including subfolders:"
        }
        ul.whole {
            @for entry in &contents.entries {
                li { (entry.name) @if entry.kind == "directory" { "/" } }
            }
            @if unlisted_entries > 0 { li { "and " (grouped(unlisted_entries)) " more" } }
        }
    }
}

/// Handles `POST /files/delete?path=`.
pub(crate) async fn delete(view: View, VolumePath(path): VolumePath, fields: Fields) -> FormResult {
    let path = path.unwrap_or_default();
    let recursive = match fields.value("do") {
        "delete" => false,
        "delete_all" => true,
        _ => return Err(fields.unknown()),
    };
    let job = run_edit(&view, &path, FileEdit::Delete { recursive }).await?;
    Ok(View::redirect(&listing_url(&split_path(&path).directory), &[job]))
}
