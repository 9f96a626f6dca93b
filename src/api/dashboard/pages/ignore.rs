//! The page that lists and changes the ignore rules. Counting their files reads the whole tree, so
//! it is not part of the page of policies.

use axum::response::IntoResponse;
use cairnfs_base::types::grouped;
use cairnfs_volume::protocol::operations::policy::ignore::{
    ChangeIgnoreRules, IgnoreRule, ListIgnoreRules,
};
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{
    bytes, cell, confirm_or_cancel, head, number, primary_button, sentence,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;

const PAGE: &str = "/policies/ignore";

const PATTERN: Input = Input::new("pattern", "Pattern", "As in a .gitignore file.")
    .example("node_modules/")
    .required();
const FOLDER: Input = Input::new("folder", "Folder", "Leave empty for the whole volume.");

/// Serves `GET /policies/ignore`.
pub(crate) async fn rules(view: View) -> Page {
    page(&view, &Fields::default()).await
}

async fn page(view: &View, fields: &Fields) -> Page {
    let rules = view.call(ListIgnoreRules {}).await?.rules;
    let is_admin = view.may(Role::Admin);
    let body = html! {
        h1 { "Ignore rules" }
        p.quiet {
            "An ignored file stays on this disk alone. It has no copies and no history, "
            "and is in no backup."
        }
        @if rules.is_empty() {
            p.empty { "No ignore rules yet." }
        } @else {
            table #rules data-dated {
                (head(&["Pattern", "Folder", "#Files", "#Size", "Actions"]))
                tbody { @for rule in &rules { (row(rule, is_admin)) } }
            }
        }
        @if is_admin {
            h2 { "New rule" }
            form method="post" action=(PAGE) {
                div.grid { (PATTERN.text(fields)) (FOLDER.text(fields)) }
                p.actions { (primary_button("add", "Add rule")) }
            }
        }
    };
    Ok(view.page("Ignore rules", &body))
}

fn row(rule: &IgnoreRule, is_admin: bool) -> Markup {
    let remove = html! {
        form method="post" action=(PAGE) {
            input type="hidden" name="pattern" value=(rule.pattern);
            input type="hidden" name="folder" value=(rule.folder);
            button.danger type="submit" name="do" value="remove"
                aria-label={ "Remove " (rule.pattern) } { "Remove" }
        }
    };
    html! {
        tr {
            th scope="row" { code { (rule.pattern) } }
            (cell("Folder", &rule.folder))
            (number("Files", grouped(rule.files)))
            (number("Size", bytes(rule.bytes)))
            (cell("", html! { @if is_admin { (remove) } }))
        }
    }
}

/// Renders the question before a change that ends the protection of files.
fn question(view: &View, fields: &Fields, warning: &str) -> Markup {
    let body = html! {
        h1 { "Ignore these files?" }
        p.notice.warn { (sentence(warning)) }
        form method="post" action=(PAGE) {
            @for name in ["pattern", "folder"] {
                input type="hidden" name=(name) value=(fields.raw(name).unwrap_or_default());
            }
            input type="hidden" name="confirmed" value="1";
            (confirm_or_cancel(fields.value("do"), "Ignore the files", PAGE))
        }
    };
    view.page("Ignore rules", &body)
}

/// Handles `POST /policies/ignore`: adds or removes a rule, after a question if one is needed.
pub(crate) async fn change(view: View, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let patterns = vec![fields.raw("pattern").unwrap_or_default().to_owned()];
    let mut request = ChangeIgnoreRules {
        folder: Some(fields.value("folder").into()),
        confirmed: fields.raw("confirmed").is_some(),
        ..ChangeIgnoreRules::default()
    };
    match fields.value("do") {
        "add" => request.add = patterns,
        "remove" => request.remove = patterns,
        _ => return Err(fields.unknown()),
    }

    if !request.confirmed {
        match view.call(ChangeIgnoreRules { dry_run: true, ..request.clone() }).await {
            Ok(preview) => {
                if let Some(warning) = preview.warning() {
                    return Ok(question(&view, &fields, &warning).into_response());
                }
            }
            Err(problem) => {
                fields.reject("pattern", problem.detail);
                return Ok(rejected(page(&view, &fields).await?));
            }
        }
    }
    view.change(request, PAGE).await
}
