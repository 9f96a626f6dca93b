//! The page that edits the volume's policy, its replication settings and named policies.

use std::collections::BTreeMap;

use axum::response::IntoResponse;
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{button, cell, head};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::dashboard::{outcome, settings_form};
use crate::api::error::Problem;
use crate::protocol::operations::policy::{
    DefinePolicy, ListPolicies, Policies, RemovePolicy, SetPolicy,
};
use crate::protocol::operations::settings::{GetSettings, VolumeSettings};
use crate::protocol::operations::status::report::ListBackends;
use crate::protocol::operations::status::volume::Location;
use crate::protocol::request::IntoMessage;
use crate::replication::Policy;

/// Value and label of a select option.
type Choice = (&'static str, &'static str);

const LEVELS: &[Choice] = &[
    ("LOCAL_DURABILITY", "the local disk"),
    ("SINGLE", "one backend"),
    ("QUORUM", "more than half of the copies"),
    ("ALL", "all copies"),
    ("TIERED", "the copies of the first tier"),
    ("PROGRESSIVE", "the first copy"),
];
const WAITS: &[Choice] = &[("close", "each close and fsync"), ("fsync", "fsync only")];
const DEGRADED: &[Choice] =
    &[("queue", "store locally, replicate later"), ("fail", "fail the write")];
const DOMAINS: &[Choice] =
    &[("device", "disk"), ("host", "machine"), ("site", "building"), ("provider", "company")];
const STRATEGIES: &[Choice] = &[
    ("balanced", "balanced usage"),
    ("performance", "fastest first"),
    ("cost", "cheapest first"),
    ("priority", "by priority"),
    ("size", "by file size"),
    ("custom", "custom weights"),
];

/// The volume's policy as form values.
struct PolicyForm {
    numbers: [String; 3],
    level: String,
    wait_on: String,
    on_degraded: String,
    distinct: String,
    strategy: String,
    prefer: Vec<String>,
    exclude: Vec<String>,
}

impl PolicyForm {
    /// Builds the form from a policy.
    fn of(policy: &Policy) -> Self {
        let parts = BTreeMap::from(policy.parts());
        let text = |name: &str| parts.get(name).cloned().unwrap_or_default();
        Self {
            numbers: ["min", "target", "max"].map(text),
            level: text("level"),
            wait_on: text("wait_on"),
            on_degraded: text("on_degraded"),
            distinct: text("distinct"),
            strategy: text("strategy"),
            prefer: policy.prefer.iter().map(ToString::to_string).collect(),
            exclude: policy.exclude.iter().map(ToString::to_string).collect(),
        }
    }

    fn parse_form(fields: &Fields) -> Self {
        let text = |name: &str| fields.one(name).to_owned();
        Self {
            numbers: ["min", "target", "max"].map(text),
            level: text("level"),
            wait_on: text("wait_on"),
            on_degraded: text("on_degraded"),
            distinct: text("distinct"),
            strategy: text("strategy"),
            prefer: fields.all("prefer"),
            exclude: fields.all("exclude"),
        }
    }

    /// Formats the form as policy text.
    fn text(&self) -> String {
        let [min, target, max] = &self.numbers;
        let Self { level, wait_on, on_degraded, distinct, strategy, prefer, exclude, .. } = self;
        let (prefer, exclude) = (prefer.join("/"), exclude.join("/"));
        format!(
            "min={min},target={target},max={max},level={level},wait_on={wait_on},\
             on_degraded={on_degraded},distinct={distinct},strategy={strategy},\
             prefer={prefer},exclude={exclude}"
        )
    }
}

/// Serves `GET /policies`.
pub(crate) async fn policies(view: View) -> Page {
    let current = view.call(GetSettings {}).await?;
    Ok(page(&view, &PolicyForm::of(&current.values), &current, &html! {}).await?)
}

async fn page(
    view: &View,
    settings: &PolicyForm,
    current: &VolumeSettings,
    notice: &Markup,
) -> Result<Markup, Problem> {
    let policies = view.call(ListPolicies {}).await?;
    let backends = view.call(ListBackends {}).await?;
    let is_admin = view.may(Role::Admin);
    let body = html! {
        h1 { "Policies" }
        (notice)
        section aria-labelledby="own" {
            h2 #own { "Volume policy" }
            @if is_admin { (form(settings, &backends)) } @else { p { code.whole { (policies.volume) } } }
        }
        @if is_admin {
            section aria-labelledby="kept" {
                h2 #kept { "Maintenance settings" }
                (settings_form::form(current))
            }
        }
        section aria-labelledby="named" {
            h2 #named { "Named policies" }
            p.quiet { "To assign one, open a file or directory under " a href="/files" { "Files" } "." }
            (named(&policies, is_admin))
        }
    };
    Ok(view.page("Policies", &body))
}

fn select(name: &str, label: &str, choices: &[Choice], now: &str) -> Markup {
    html! {
        div {
            label for=(name) { (label) }
            select id=(name) name=(name) {
                @for (value, words) in choices {
                    option value=(value) selected[*value == now] { (words) }
                }
            }
        }
    }
}

fn choose(name: &str, legend: &str, backends: &[Location], chosen: &[String]) -> Markup {
    html! {
        fieldset {
            legend { (legend) }
            @for backend in backends.iter().filter(|backend| backend.id != "local") {
                label.choice {
                    input type="checkbox" name=(name) value=(backend.id) checked[chosen.contains(&backend.id)];
                    " " (backend.id)
                }
            }
        }
    }
}

fn form(settings: &PolicyForm, backends: &[Location]) -> Markup {
    let numbers =
        [("min", "Minimum copies"), ("target", "Target copies"), ("max", "Maximum copies")];
    html! {
        form.grid method="post" action="/policies" {
            @for ((name, label), value) in numbers.iter().zip(&settings.numbers) {
                div {
                    label for=(name) { (label) }
                    input id=(name) name=(name) type="number" min="1" max="32" value=(value) required;
                }
            }
            (select("level", "Acknowledge a write once it reaches", LEVELS, &settings.level))
            (select("wait_on", "Applications wait on", WAITS, &settings.wait_on))
            (select("on_degraded", "When too few backends are reachable", DEGRADED, &settings.on_degraded))
            (select("distinct", "No two copies on the same", DOMAINS, &settings.distinct))
            (select("strategy", "Placement strategy", STRATEGIES, &settings.strategy))
            @if backends.len() > 1 {
                (choose("prefer", "Preferred backends", backends, &settings.prefer))
                (choose("exclude", "Excluded backends", backends, &settings.exclude))
            }
            p.actions { (button("look", "Preview changes")) (button("apply", "Apply")) }
        }
    }
}

fn named(policies: &Policies, is_admin: bool) -> Markup {
    html! {
        @for name in &policies.undefined {
            p.notice.warn { "`" (name) "` is in use but not defined, so the inherited policy applies. Define it below." }
        }
        @if policies.policies.is_empty() { p.empty { "No named policies yet." } } @else {
            table {
                (head(&["Name", "Definition", "Effective policy", "Change"]))
                tbody {
                    @for policy in &policies.policies {
                        tr {
                            th scope="row" { (policy.name) }
                            (cell("Definition", html! { code { (policy.text) } }))
                            (cell("Effective policy", html! { code { (policy.policy) } }))
                            (cell("", html! {
                                @if is_admin {
                                    form method="post" action="/policies" {
                                        input type="hidden" name="name" value=(policy.name);
                                        button type="submit" name="do" value="remove" aria-label={ "Remove " (policy.name) } { "Remove" }
                                    }
                                }
                            }))
                        }
                    }
                }
            }
        }
        @if is_admin {
            form.stack method="post" action="/policies" {
                label for="name" { "Name" }
                input #name name="name" placeholder="archive" required pattern="[a-z][a-z0-9._\\-]*" autocomplete="off";
                label for="text" { "Definition" }
                input #text name="text" placeholder="min=3,target=3,distinct=site" required autocomplete="off";
                p { (button("define", "Define policy")) }
            }
        }
    }
}

/// Handles `POST /policies`: previews or applies changes to policies and settings.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let name = fields.one("name").to_owned();
    let (label, message) = match fields.one("do") {
        "look" => {
            view.caller.need(Role::Admin)?;
            let settings = PolicyForm::parse_form(&fields);
            let request = SetPolicy { path: None, text: settings.text(), dry_run: true };
            let job = view.provider.run_job(&view.caller, ("preview a policy", request)).await?;
            let current = view.call(GetSettings {}).await?;
            // Show the form again with the submitted values.
            let page = page(&view, &settings, &current, &outcome::notice(&job)).await?;
            return Ok(page.into_response());
        }
        "apply" => {
            let text = PolicyForm::parse_form(&fields).text();
            let request = SetPolicy { path: None, text, dry_run: false };
            ("change the volume's policy", request.into_message())
        }
        "keep" => ("change settings", settings_form::parse_form(&fields)?.into_message()),
        "define" => {
            let text = fields.one("text").to_owned();
            ("define a policy", DefinePolicy { name, text }.into_message())
        }
        "remove" => ("remove a policy", RemovePolicy { name }.into_message()),
        _ => return Err(fields.unknown()),
    };
    let message = message?;
    view.change(Role::Admin, (label, message), "/policies").await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_values_round_trip() {
        let mut policy: Policy = "min=1,target=4,max=6,level=ALL,distinct=site".parse().unwrap();
        policy.exclude.insert("b".parse().unwrap());
        policy.exclude.insert("c".parse().unwrap());
        let text = PolicyForm::of(&policy).text();
        assert_eq!(text.parse::<Policy>().unwrap(), policy, "{text}");
        let shown = serde_json::to_value(&policy).unwrap();
        for (name, choices) in [
            ("level", LEVELS),
            ("wait_on", WAITS),
            ("on_degraded", DEGRADED),
            ("distinct", DOMAINS),
            ("strategy", STRATEGIES),
        ] {
            assert!(choices.iter().any(|(value, _)| shown[name] == *value), "{name}");
        }
    }
}
