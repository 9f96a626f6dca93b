//! The detail page of a file or directory: its replicas, effective policy and actions.
//!
//! A pin is a file's content together with the copies that it must have. The page lists the copies
//! of a file's pin. A directory has no pin, and links to the pins below it. Sections that reveal
//! other files are hidden from a token that is bound to a user.

use cairnfs_backends::kind_named;
use cairnfs_base::types::path_in_url;
use cairnfs_replication::{BackendState, CopyStatus};
use cairnfs_volume::protocol::operations::archive::MetadataLayout;
use cairnfs_volume::protocol::operations::info::GetInfo;
use cairnfs_volume::protocol::operations::pins::{
    GetPinStatus, PinDetails, ReplicatePins, VerifyPins, What,
};
use cairnfs_volume::protocol::operations::policy::{
    ExplainPolicy, PolicyExplanation, PolicyScope, PreviewPolicy, SetPolicy,
};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::operations::status::volume::Location;
use maud::{Markup, html};

use super::files::{breadcrumbs, is_in_snapshots};
use super::snapshots::restore_url;
use crate::api::archive_body::{download_name, export_path};
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, bytes, cell, explained_fact, fact, head, sentence,
};
use crate::api::dashboard::confirm_policy;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::Problem;
use crate::api::extract::VolumePath;

const POLICY: Input = Input::new(
    "text",
    "Policy override",
    "Settings such as min=3,target=4, or a policy name. Leave empty to inherit from the parent folder.",
);

/// Serves `GET /file?path=`.
pub(crate) async fn file(view: View, VolumePath(path): VolumePath) -> Page {
    page(&view, path.unwrap_or_default(), None).await
}

/// Serves `GET /file/export?path=`: the archive that `cairn export` writes without options.
pub(crate) async fn export(view: View, VolumePath(path): VolumePath) -> FormResult {
    view.caller.need_all_files()?;
    Ok(export_path(&view.provider, path.unwrap_or_default(), MetadataLayout::default(), None)
        .await?)
}

/// Returns the last name in `path`, which is empty for the root directory.
fn file_name(path: &[u8]) -> String {
    String::from_utf8_lossy(path.rsplit(|b| *b == b'/').next().unwrap_or_default()).into_owned()
}

/// Renders the page. `submitted` holds a policy form that was rejected.
async fn page(view: &View, path: Vec<u8>, submitted: Option<&Fields>) -> Page {
    let outages = view.outages().await?;
    let info = view.call(GetInfo { path: path.clone() }).await?;
    let explanation = view.call(ExplainPolicy { path: path.clone() }).await?;
    let is_directory = info.kind == "directory";
    let pin = if info.kind == "file" {
        let status = view.call(GetPinStatus { of: vec![What::Path(path.clone())] }).await?;
        status.into_stored().map(|pin| pin.details)
    } else {
        None
    };

    let name = file_name(&path);
    let url_path = path_in_url(path.strip_prefix(b"/").unwrap_or(&path));
    let details = html! {
        dl.facts {
            @if is_directory {
                @let help = "All files and subfolders, with their metadata.";
                (explained_fact("Size", bytes(info.dag_bytes), help))
            } @else {
                (fact("Size", bytes(info.size)))
            }
            @if let Some(pin) = &pin { (fact("Copies", outages.count(pin))) }
        }
        p { "CID " code.whole { (info.cid) } " "
            button type="button" data-copy=(info.cid) hidden { "Copy CID" } }
        @if let Some(pin) = &pin { (gateway_link(view, pin, &info.cid, &name).await?) }
        (actions(view, &url_path, &name, is_directory))
        @if view.caller.user.is_none() {
            p {
                @if is_directory {
                    a href={ "/pins?find=/" (url_path) } { "Pins in this folder" }
                } @else if pin.is_some() {
                    a href={ "/pins/" (info.cid) } { "Pin" }
                }
                @if is_directory || pin.is_some() { " · " }
                a href={ "/events?subject=/" (url_path) } { "Events" }
            }
        }
        @if let Some(pin) = &pin { (outages.table(pin)) }
        (policy_section(view, &url_path, &explanation, submitted))
    };
    let body = html! {
        (breadcrumbs(&path))
        h1 { @if name.is_empty() { "All files" } @else { (name) } }
        // The CID of a directory is computed from everything below it.
        div #details data-live[!is_directory] data-dated[is_directory] { (details) }
    };
    Ok(view.page("Files", &body))
}

/// Returns whether `location` is a public, unencrypted IPFS backend that is not down.
fn publishes_to_ipfs(location: &Location) -> bool {
    let is_on_ipfs = kind_named(&location.kind).is_some_and(|kind| kind.is_on_ipfs);
    let (encryption, is_public) = location.privacy();
    is_on_ipfs && is_public && encryption.is_none() && location.state != BackendState::Down
}

/// Renders a gateway link if a reachable backend offers the unencrypted file to the IPFS network.
async fn gateway_link(
    view: &View,
    pin: &PinDetails,
    cid: &str,
    name: &str,
) -> Result<Markup, Problem> {
    let gateway = &view.provider.site.gateway;
    let is_stored = |state| matches!(state, CopyStatus::Claimed | CopyStatus::Verified);
    let stored = pin.copies.iter().filter(|copy| is_stored(copy.state));
    let holders: Vec<&str> = stored.filter_map(|copy| copy.backend.as_deref()).collect();

    let locations = view.call(ListBackends {}).await?;
    let serves_file = |location: &Location| {
        publishes_to_ipfs(location) && holders.contains(&location.id.as_str())
    };
    if gateway.is_empty() || !locations.iter().any(serves_file) {
        return Ok(Markup::default());
    }

    let link = format!("{gateway}/ipfs/{cid}?filename={}", path_in_url(name.as_bytes()));
    Ok(html! {
        p { "Public link: " a href=(link) rel="noreferrer" { "IPFS gateway" } " "
            button type="button" data-copy=(link) hidden { "Copy link" } }
    })
}

/// Renders the buttons that the caller's role allows. `name` is empty for the root directory.
fn actions(view: &View, url_path: &str, name: &str, is_directory: bool) -> Markup {
    let archive_name = format!("{}.car", download_name(name.as_bytes()));
    html! {
        form.actions method="post" action={ "/file?path=" (url_path) } {
            @if is_directory {
                a.button href={ "/files?path=" (url_path) } { "Open" }
            }
            @if !is_in_snapshots(url_path.as_bytes()) && view.caller.user.is_none() {
                a.button href={ "/versions?path=" (url_path) } { "History" }
            }
            @if let Some(url) = restore_url(view, url_path) { a.button href=(url) { "Restore…" } }
            @if view.may(Role::Operator) {
                @if !is_directory {
                    a.button href={ "/api/files/" (url_path) } download=(name) { "Download" }
                }
                @if view.caller.need_all_files().is_ok() {
                    a.button href={ "/file/export?path=" (url_path) } download=(archive_name) {
                        "Export as CAR"
                    }
                }
                a.button href={ "/api/files/" (url_path) "?format=car" } download=(archive_name) {
                    "Plain CAR for IPFS"
                }
                (button("replicate", "Replicate"))
                (button("verify", "Verify copies"))
            }
            @if view.may(Role::Admin) && !name.is_empty() && !is_in_snapshots(url_path.as_bytes()) {
                a.button href={ "/files/rename?path=" (url_path) } { "Rename or move" }
                a.button.danger href={ "/files/delete?path=" (url_path) } { "Delete…" }
            }
        }
    }
}

/// Returns the values of the policy form.
fn policy_values(explanation: &PolicyExplanation) -> Fields {
    // The last rule is the path's own override only if it was set on that very path.
    let own_override = explanation
        .rules
        .last()
        .filter(|rule| rule.from.trim_matches('/') == explanation.path.trim_matches('/'));
    Fields::of(own_override.map(|rule| (POLICY.name, rule.text.clone())))
}

/// Renders the effective policy with its sources, and for an admin the form that overrides it.
fn policy_section(
    view: &View,
    url_path: &str,
    explanation: &PolicyExplanation,
    submitted: Option<&Fields>,
) -> Markup {
    let saved = policy_values(explanation);
    let fields = submitted.unwrap_or(&saved);
    html! {
        h2 { "Policy" }
        p { code.whole { (explanation.policy) } }
        p.quiet { (sentence(&explanation.wait.text)) }
        details {
            summary { "Source of each setting" }
            table.narrow {
                (head(&["Setting", "Value", "Source"]))
                tbody {
                    @for part in &explanation.parts {
                        tr {
                            th scope="row" { (part.part) }
                            (cell("Value", if part.value.is_empty() { "–" } else { &part.value }))
                            (cell("Source", &part.from))
                        }
                    }
                }
            }
        }
        @if view.may(Role::Admin) {
            form.stack method="post" action={ "/file?path=" (url_path) } {
                (fields.loaded_input())
                (POLICY.text(fields))
                p.actions { (button("policy", "Save policy")) }
            }
        }
    }
}

/// Handles `POST /file?path=`: replicates, verifies or sets the policy of a path.
pub(crate) async fn change(view: View, VolumePath(path): VolumePath, fields: Fields) -> FormResult {
    let path = path.unwrap_or_default();
    let back = format!("/file?path={}", path_in_url(&path));
    let of = vec![What::Path(path.clone())];
    match fields.value("do") {
        "replicate" => view.change(ReplicatePins { of, to: None, wait: true }, &back).await,
        "verify" => view.change(VerifyPins::all_replicas(of), &back).await,
        "policy" => set_policy(&view, path, fields, &back).await,
        _ => Err(fields.unknown()),
    }
}

/// Saves the policy of `path` and redirects to `back`, or shows the form again with its error.
async fn set_policy(view: &View, path: Vec<u8>, mut fields: Fields, back: &str) -> FormResult {
    view.caller.need(Role::Admin)?;
    let explanation = view.call(ExplainPolicy { path: path.clone() }).await?;
    fields.rebase(&policy_values(&explanation), [POLICY.name]);

    if fields.is_valid() {
        let text = fields.value(POLICY.name).to_owned();
        let change = PreviewPolicy { scope: PolicyScope::Path(path.clone()), text: text.clone() };
        if let Some(page) = confirm_policy::question(view, change, &fields, back).await? {
            return Ok(page);
        }

        let job = view.run(SetPolicy { path: Some(path.clone()), text, dry_run: false }).await?;
        let Some(problem) = job.problem else { return Ok(View::redirect(back, &[job])) };
        fields.reject(POLICY.name, problem);
    }
    Ok(rejected(page(view, path, Some(&fields)).await?))
}
