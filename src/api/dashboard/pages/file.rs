//! The detail page of a file or directory: its replicas, effective policy and actions.

use maud::{Markup, html};

use super::files::way;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, bytes, cell, copy_state, counted, fact, have, head, moment,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::error::Problem;
use crate::api::extract::VolumePath;
use crate::protocol::operations::info::GetInfo;
use crate::protocol::operations::pins::{GetPinStatus, Pin, ReplicatePins, VerifyPins, What};
use crate::protocol::operations::policy::{ExplainPolicy, PolicyExplanation, SetPolicy};
use crate::protocol::operations::status::report::{Backend, ListBackends};
use crate::protocol::operations::status::volume::as_backends;
use crate::protocol::request::IntoMessage;
use crate::replication::CopyStatus;
use crate::types::path_in_url;

/// Serves `GET /file?path=`.
pub(crate) async fn file(view: View, VolumePath(path): VolumePath) -> Page {
    let path = path.unwrap_or_default();
    let info = view.call(GetInfo { path: path.clone() }).await?;
    let explained = view.call(ExplainPolicy { path: path.clone() }).await?;
    let is_directory = info.kind == "directory";
    let pin = if info.kind == "file" {
        let status = view.call(GetPinStatus { of: vec![What::Path(path.clone())] }).await?;
        status.into_pins().into_iter().next().map(Pin::from)
    } else {
        None
    };
    let name = String::from_utf8_lossy(path.rsplit(|b| *b == b'/').next().unwrap_or_default());
    let href = path_in_url(path.strip_prefix(b"/").unwrap_or(&path));
    let body = html! {
        (way(&path))
        h1 { @if name.is_empty() { "All files" } @else { (name) } }
        dl.facts {
            (fact("Size", if is_directory { bytes(info.dag_bytes) } else { bytes(info.size) }))
            @if let Some(pin) = &pin { (fact("Copies", have(pin))) }
            (fact("Blocks", counted(info.blocks, "block", "blocks")))
        }
        p { "CID " code.whole { (info.cid) } " "
            button type="button" data-copy=(info.cid) hidden { "Copy the CID" } }
        @if let Some(pin) = &pin { (gateway_link(&view, pin, &info.cid, &name).await?) }
        (actions(&view, &href, &name, is_directory))
        @if let Some(pin) = &pin { (copies(pin)) }
        (policy(&view, &href, &explained))
    };
    Ok(view.page("Files", &body))
}

/// Renders a public gateway link if a gateway is configured and an IPFS backend holds a replica.
async fn gateway_link(view: &View, pin: &Pin, cid: &str, name: &str) -> Result<Markup, Problem> {
    let gateway = &view.provider.site.gateway;
    let is_stored = |state| matches!(state, CopyStatus::Claimed | CopyStatus::Verified);
    let good = pin.copies.iter().filter(|copy| is_stored(copy.state));
    let holders: Vec<&str> = good.filter_map(|copy| copy.backend.as_deref()).collect();
    let all = as_backends(&view.call(ListBackends {}).await?);
    let is_public = |one: &Backend| {
        crate::backends::kind_named(&one.kind).is_some_and(|kind| kind.is_on_ipfs)
            && holders.contains(&one.id.as_str())
    };
    if gateway.is_empty() || !all.iter().any(is_public) {
        return Ok(Markup::default());
    }
    let link = format!("{gateway}/ipfs/{cid}?filename={}", path_in_url(name.as_bytes()));
    Ok(html! {
        p { "Public link: " a href=(link) rel="noreferrer" { "IPFS gateway" } " "
            button type="button" data-copy=(link) hidden { "Copy the link" } }
    })
}

fn actions(view: &View, href: &str, name: &str, is_directory: bool) -> Markup {
    let archive = if name.is_empty() { "volume.car".to_owned() } else { format!("{name}.car") };
    html! {
        form.actions method="post" action="/file" {
            input type="hidden" name="path" value=(href);
            @if is_directory {
                a.button href={ "/files?path=" (href) } { "Open" }
            }
            @if view.may(Role::Operator) {
                @if !is_directory {
                    a.button href={ "/api/files/" (href) } download=(name) { "Download" }
                }
                a.button href={ "/api/files/" (href) "?format=car" } download=(archive) { "Export as CAR" }
                (button("replicate", "Replicate"))
                (button("verify", "Verify copies"))
            }
        }
    }
}

/// Renders the replicas of a pin and the reason any are missing.
pub(crate) fn copies(pin: &Pin) -> Markup {
    html! {
        h2 { "Copies" }
        @if !pin.missing.is_empty() { p.notice.warn { (pin.missing) } }
        @if let Some(row) = &pin.queue { p { (row.waits) } }
        table.narrow {
            (head(&["Backend", "State", "Since", "Verification", "Reason"]))
            tbody {
                @for copy in &pin.copies {
                    tr {
                        th scope="row" { (copy.backend.as_deref().unwrap_or("no backend")) }
                        (cell("State", copy_state(copy.state)))
                        (cell("Since", copy.at.as_deref().map(moment).unwrap_or_default()))
                        (cell("Verification", copy.method.map(method).unwrap_or_default()))
                        (cell("Reason", &copy.reason))
                    }
                }
            }
        }
    }
}

fn method(method: crate::metadata::VerifyMethod) -> &'static str {
    use crate::metadata::VerifyMethod;
    match method {
        VerifyMethod::None => "none yet",
        VerifyMethod::Written => "hashed on write",
        VerifyMethod::ReadBack => "read back and hashed",
        VerifyMethod::Service => "hashes checked by the backend",
        VerifyMethod::Audit => "sample read back",
    }
}

fn policy(view: &View, href: &str, explained: &PolicyExplanation) -> Markup {
    let bare = |path: &str| path.trim_matches('/').to_owned();
    let own = explained.rules.last().filter(|rule| bare(&rule.from) == bare(&explained.path));
    html! {
        h2 { "Policy" }
        p { code.whole { (explained.policy) } }
        p.quiet { (explained.wait.text) }
        details {
            summary { "Source of each setting" }
            table.narrow {
                (head(&["Setting", "Value", "Source"]))
                tbody {
                    @for part in &explained.parts {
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
            form.stack method="post" action="/file" {
                input type="hidden" name="path" value=(href);
                label for="text" { "Policy override" }
                input #text name="text" value=(own.map_or("", |rule| &rule.text))
                    placeholder="min=3,target=4" aria-describedby="text-hint";
                p.quiet #text-hint { "Comma-separated settings or a policy name. Leave empty to inherit from the parent directory." }
                p { (button("policy", "Set the policy")) }
            }
        }
    }
}

/// Handles `POST /file`: replicates, verifies or sets the policy of a path.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let path = fields.path("path");
    let back = format!("/file?path={}", path_in_url(&path));
    let of = vec![What::Path(path.clone())];
    let (role, label, request) = match fields.one("do") {
        "replicate" => {
            let request = ReplicatePins { of, to: None, wait: true };
            (Role::Operator, "replicate", request.into_message())
        }
        "verify" => (Role::Operator, "verify copies", VerifyPins::all_replicas(of).into_message()),
        "policy" => {
            let text = fields.one("text").to_owned();
            let request = SetPolicy { path: Some(path), text, dry_run: false };
            (Role::Admin, "set a policy", request.into_message())
        }
        _ => return Err(fields.unknown()),
    };
    view.change(role, (label, request?), &back).await
}
