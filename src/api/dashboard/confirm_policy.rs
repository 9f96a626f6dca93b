//! Asks before a change of policy that replaces a definition, or releases copies.
//!
//! The question is a page of its own. Its button posts the original form again, marked as
//! confirmed.

use axum::response::{IntoResponse, Response};
use cairnfs_volume::protocol::operations::policy::{PolicyPreview, PolicyScope, PreviewPolicy};
use maud::{Markup, html};

use super::components::{confirm_or_cancel, counted, file_link, sentence};
use super::fields::Fields;
use super::view::View;
use crate::api::auth::Role;
use crate::api::error::{Problem, ProblemCode};

/// The field that marks a form as confirmed.
const CONFIRMED: &str = "confirmed";

/// Returns the page that asks about the change in `fields`, or `None` if it can go ahead. `back` is
/// the URL of the page with the form.
pub(super) async fn question(
    view: &View,
    request: PreviewPolicy,
    fields: &Fields,
    back: &str,
) -> Result<Option<Response>, Problem> {
    view.caller.need(Role::Admin)?;
    if fields.non_empty(CONFIRMED).is_some() {
        return Ok(None);
    }

    let preview = match view.call(request.clone()).await {
        // The change fails for the same reason, and its form shows that.
        Err(problem) if problem.code == ProblemCode::Usage => return Ok(None),
        // A large volume must not keep its policy from being changed.
        Err(problem) if problem.code == ProblemCode::Timeout => None,
        preview => Some(preview?),
    };
    let effect = match preview {
        Some(PolicyPreview {
            replaces: None,
            copies_to_give_up: 0,
            files_leaving_backends: 0,
            ..
        }) => return Ok(None),
        Some(preview) => describe_effect(&request, &preview),
        None => html! {
            h1 { "Save the policy without a preview?" }
            p.notice.warn {
                "The preview takes too long. The change may replace a definition of the same name, "
                "and lower numbers may release copies."
            }
        },
    };

    let tab = if matches!(request.scope, PolicyScope::Path(_)) { "Files" } else { "Policies" };
    let body = html! { (effect) (confirmation_form(fields, back)) };
    Ok(Some(view.page(tab, &body).into_response()))
}

fn describe_effect(request: &PreviewPolicy, preview: &PolicyPreview) -> Markup {
    html! {
        (heading(request, preview))
        @if preview.copies_to_give_up > 0 {
            p { "This change releases " (counted(preview.copies_to_give_up, "copy", "copies")) "." }
        }
        @if let Some(warning) = preview.last_copy_warning() {
            p.notice.bad { (sentence(&warning)) }
            p { "Among them:" }
            ul.whole { @for path in &preview.paths_leaving_backends { li { (file_link(path)) } } }
        }
    }
}

fn heading(request: &PreviewPolicy, preview: &PolicyPreview) -> Markup {
    if let PolicyScope::Name(name) = &request.scope
        && let Some(current) = &preview.replaces
    {
        return html! {
            h1 { "Replace the policy " (name) "?" }
            p {
                "It is defined as " code.whole { (current) } ". Every file that uses it would get "
                code.whole { (request.text) } " instead."
            }
        };
    }
    let copies =
        if preview.files_leaving_backends > 0 { "the last copies on backends" } else { "copies" };
    html! { h1 { "Release " (copies) "?" } }
}

fn confirmation_form(fields: &Fields, back: &str) -> Markup {
    html! {
        form method="post" action=(back) {
            @for (name, value) in fields.pairs().iter().filter(|(name, _)| name != "do") {
                input type="hidden" name=(name) value=(value);
            }
            input type="hidden" name=(CONFIRMED) value="yes";
            (confirm_or_cancel(fields.value("do"), "Save policy", back))
        }
    }
}
