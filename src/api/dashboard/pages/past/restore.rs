//! The page that shows what a restore would change, and runs it in place or as a copy.
//!
//! The preview groups the affected paths by their [`Effect`], so that the user sees what would be
//! replaced before confirming. Restoring a copy to a new path overwrites nothing.

use axum::response::Response;
use cairnfs_base::types::{grouped, path_in_url, printable_path};
use cairnfs_volume::protocol::operations::past::{
    AffectedPaths, Effect, PreviewRestore, SuggestDestination,
};
use cairnfs_volume::protocol::operations::restore_points::RestorePath;
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{ago, button, bytes, counted, moment, primary_button};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::pages::files::{listing_url, split_path};
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::extract::VolumePath;
use crate::api::jobs::{Job, JobState};

pub(crate) const DESTINATION: Input = Input::new(
    "to",
    "Restore to",
    "A path in the volume that does not exist yet. Nothing is overwritten.",
)
.required();

/// Redirects to the folder of a restored path. Until the job is done that folder may not exist, so
/// an unfinished or failed job leads to the root instead.
pub(crate) fn redirect_after_restore(path: &[u8], job: Job) -> Response {
    let folder = if job.state == JobState::Done { split_path(path).directory } else { Vec::new() };
    View::redirect(&listing_url(&folder), &[job])
}

/// Serves `GET /restore?path=&at=`.
pub(crate) async fn preview_page(view: View, VolumePath(path): VolumePath, query: Fields) -> Page {
    page(&view, &path.unwrap_or_default(), query.non_empty("at"), None).await
}

/// Renders a notice that counts the `paths` with one effect, and names the first of them.
fn effect_notice(effect: Effect, paths: &AffectedPaths) -> Markup {
    let (class, title) = match effect {
        Effect::Lost => ("bad", "Not restored, because the content is no longer stored"),
        Effect::Protected => ("bad", "Not replaced, because it is immutable or append-only"),
        Effect::Blocked => {
            ("warn", "Not restored, unless the newer folder of that name is deleted")
        }
        Effect::Replaced => ("warn", "Replaced by the earlier version"),
        Effect::Recreated => ("good", "Brought back"),
        Effect::Attributes => ("plain", "Only permissions, times or other attributes are reset"),
        Effect::Newer => ("plain", "Newer, and kept"),
    };

    let unlisted_paths = (paths.files + paths.directories).saturating_sub(paths.first.len() as u64);
    html! {
        div class={ "notice " (class) } {
            p {
                strong { (title) ":" } " "
                @if paths.files > 0 {
                    (counted(paths.files, "file", "files")) " (" (bytes(paths.bytes)) ")"
                }
                @if paths.files > 0 && paths.directories > 0 { " and " }
                @if paths.directories > 0 { (counted(paths.directories, "folder", "folders")) }
            }
            ul.whole {
                @for path in &paths.first { li { (path) } }
                @if unlisted_paths > 0 { li.quiet { "and " (grouped(unlisted_paths)) " more" } }
            }
        }
    }
}

/// Renders the preview. `submitted` holds a destination that was rejected.
pub(crate) async fn page(
    view: &View,
    path: &[u8],
    at: Option<String>,
    submitted: Option<&Fields>,
) -> Page {
    view.caller.need(Role::Admin)?;
    let preview =
        view.call(PreviewRestore { path: path.to_vec(), at, keys: view.backup_keys() }).await?;
    let destination = view.call(SuggestDestination { path: path.to_vec() }).await?;
    let cancel_url = if destination.is_taken {
        listing_url(&split_path(path).directory)
    } else {
        "/deleted".into()
    };
    let suggested = Fields::of([("to", destination.unused)]);

    let has_effect = |effect: Effect| preview.effects.contains_key(&effect);
    let has_changes =
        preview.is_partial || preview.effects.keys().any(|effect| *effect != Effect::Lost);
    let printed_path = printable_path(path);
    let display_path = printed_path.trim_matches('/');
    let source_inputs = html! {
        input type="hidden" name="path" value=(path_in_url(path));
        input type="hidden" name="at" value=(preview.from.name);
    };

    let body = html! {
        h1 { "Restore " @if display_path.is_empty() { "all files" } @else { "/" (display_path) } "?" }
        p {
            "This goes back to " strong { (moment(&preview.from.time)) } ", "
            (ago(&preview.from.time)) " (as of " (preview.from.name) ")."
        }
        div #effects data-dated { @for (effect, paths) in &preview.effects { (effect_notice(*effect, paths)) } }
        @if preview.is_partial {
            p.notice.warn {
                "The folder is too large to compare here, so more may change. "
                code { "cairn diff" } " lists everything."
            }
        } @else if preview.effects.is_empty() {
            p.notice { "Nothing has changed since then." }
        }
        form method="post" action="/restore" {
            (source_inputs)
            @if has_effect(Effect::Newer) || has_effect(Effect::Blocked) {
                label.choice {
                    input type="checkbox" name="delete" value="1";
                    " Delete the newer files and folders instead of keeping them"
                }
            }
            @if has_changes && destination.is_taken {
                p.quiet {
                    "The current state is saved as a restore point first, so you can go back to it."
                }
            }
            p.actions {
                @let label = if destination.is_taken { "Restore in place" } else { "Restore" };
                @if has_changes { (primary_button("restore", label)) }
                a.button href=(cancel_url) { "Cancel" }
            }
        }
        (copy_form(&source_inputs, submitted, &suggested))
    };
    Ok(view.page("Files", &body))
}

/// Renders the form that restores a copy; `source_inputs` identifies what is restored. The form is
/// collapsed unless it shows a `submitted` destination that was rejected.
fn copy_form(source_inputs: &Markup, submitted: Option<&Fields>, suggested: &Fields) -> Markup {
    html! {
        details open[submitted.is_some()] {
            summary { "Restore a copy elsewhere" }
            form.stack method="post" action="/restore" {
                (source_inputs)
                (DESTINATION.text(submitted.unwrap_or(suggested)))
                p.actions { (button("copy", "Restore a copy")) }
            }
        }
    }
}

/// Handles `POST /restore`.
pub(crate) async fn restore(view: View, mut fields: Fields) -> FormResult {
    // Without a destination, the path is restored in place.
    let to = match fields.value("do") {
        "restore" => fields.non_empty("to"),
        "copy" => Some(fields.value("to").to_owned()),
        _ => return Err(fields.unknown()),
    };

    let to = to.map(String::into_bytes);
    let path = fields.path("path");
    let at = fields.non_empty("at");
    let delete = fields.value("delete") == "1";
    // The form has listed the newer names, and has said that they are kept unless the box is ticked.
    let keep_newer = !delete;
    let request = RestorePath {
        path: path.clone(),
        at: at.clone(),
        to: to.clone(),
        delete,
        keep_newer,
        keys: view.backup_keys(),
        ..RestorePath::default()
    };
    let job = view.run(request).await?;
    if to.is_some()
        && let Some(problem) = &job.problem
    {
        fields.reject("to", format!("cannot restore it: {problem}"));
        return Ok(rejected(page(&view, &path, at, Some(&fields)).await?));
    }
    Ok(redirect_after_restore(&to.unwrap_or(path), job))
}
