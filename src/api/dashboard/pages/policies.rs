//! The page that edits the volume's policy, its replication settings and named policies.
//!
//! A policy says how many copies a file must have, where they go, and when a write counts as
//! durable. A named policy can be assigned to a file or folder to override the volume's.
//!
//! The page has one form for each of the three, and all post to [`change`]. The policy form is
//! converted to the text that `cairn policy` accepts, such as `min=2,target=3`. A form that is
//! rejected is shown again as it was submitted, while the others show the current values.

use axum::response::IntoResponse;
use cairnfs_base::types::input::number::parse_count;
use cairnfs_replication::{Policy, check_name};
use cairnfs_volume::protocol::operations::policy::{
    DefinePolicy, ListPolicies, Policies, PolicyScope, PreviewPolicy, RemovePolicy, SetPolicy,
};
use cairnfs_volume::protocol::operations::settings::GetSettings;
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use maud::{Markup, html};

use crate::api::auth::Role;
use crate::api::dashboard::components::{button, cell, head, primary_button};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::dashboard::{confirm_policy, outcome, settings_form};

/// The highest number of copies that a policy accepts.
const MAX_COPIES: u8 = 100;

/// Value and label of a select option.
type Choice = (&'static str, &'static str);

const DURABILITY_LEVELS: &[Choice] = &[
    ("LOCAL_DURABILITY", "Local disk"),
    ("SINGLE", "One backend"),
    ("QUORUM", "Quorum: more than half"),
    ("ALL", "All copies"),
    ("TIERED", "All copies of the first tier"),
    ("PROGRESSIVE", "First copy"),
];
const WAIT_ON_CHOICES: &[Choice] = &[("close", "close and fsync"), ("fsync", "fsync only")];
const ON_DEGRADED_CHOICES: &[Choice] =
    &[("queue", "Store locally, replicate later"), ("fail", "Fail the write")];
const FAILURE_DOMAINS: &[Choice] =
    &[("device", "Disk"), ("host", "Host"), ("site", "Site"), ("provider", "Provider")];
const STRATEGIES: &[Choice] = &[
    ("balanced", "Balanced usage"),
    ("performance", "Fastest first"),
    ("cost", "Cheapest first"),
    ("priority", "By priority"),
    ("size", "By file size"),
    ("custom", "Custom weights"),
];

const COPY_COUNTS: [Input; 3] = [
    Input::new("min", "Minimum copies", "Fewer copies raise an alarm.").required(),
    Input::new("target", "Target copies", "Cairn creates copies until it has this many.")
        .required(),
    Input::new("max", "Maximum copies", "Copies beyond this number are released.").required(),
];

/// A drop-down list of the policy form.
#[derive(Clone, Copy)]
struct Select {
    input: Input<'static>,
    choices: &'static [Choice],
}

const SELECTS: [Select; 5] = [
    Select {
        input: Input::new(
            "level",
            "Write durability",
            "Where data must be stored before a write succeeds.",
        ),
        choices: DURABILITY_LEVELS,
    },
    Select {
        input: Input::new("wait_on", "Wait on", "The system calls that wait for that durability."),
        choices: WAIT_ON_CHOICES,
    },
    Select {
        input: Input::new(
            "on_degraded",
            "During an outage",
            "What a write does if too few backends are reachable.",
        ),
        choices: ON_DEGRADED_CHOICES,
    },
    Select {
        input: Input::new(
            "distinct",
            "Failure domain",
            "Copies that share one count as a single copy.",
        ),
        choices: FAILURE_DOMAINS,
    },
    Select {
        input: Input::new(
            "strategy",
            "Placement strategy",
            "How backends are chosen for new copies.",
        ),
        choices: STRATEGIES,
    },
];
const BACKEND_LISTS: [Input; 2] = [
    Input::new("prefer", "Preferred backends", "These receive copies first."),
    Input::new("exclude", "Excluded backends", "These receive no copies."),
];
const NAME: Input =
    Input::new("name", "Name", "Lower-case letters, digits, dots, dashes and underscores.")
        .example("archive")
        .required();
const DEFINITION: Input =
    Input::new("text", "Definition", "Comma-separated settings. The others are inherited.")
        .example("min=3,target=3,distinct=site")
        .required();

/// Returns the names of the policy's fields that have one value.
fn single_valued_names() -> impl Iterator<Item = &'static str> {
    COPY_COUNTS.into_iter().chain(SELECTS.map(|select| select.input)).map(|input| input.name)
}

/// Returns the names of the fields under "Advanced policy settings".
fn advanced_names() -> impl Iterator<Item = &'static str> {
    SELECTS.map(|select| select.input).into_iter().chain(BACKEND_LISTS).map(|input| input.name)
}

/// Returns the form's values for a policy.
fn policy_values(policy: &Policy) -> Fields {
    let single_valued = policy
        .parts()
        .into_iter()
        .filter(|(key, _)| single_valued_names().any(|name| name == *key));
    let prefer = policy.prefer.iter().map(|id| ("prefer", id.to_string()));
    let exclude = policy.exclude.iter().map(|id| ("exclude", id.to_string()));
    Fields::of(single_valued.chain(prefer).chain(exclude))
}

/// A valid number of copies, which is the lower bound for the following ones.
#[derive(Clone, Copy)]
struct LowerBound {
    count: u64,
    /// The word for its field in a message.
    noun: &'static str,
}

/// Marks each number of copies that is out of range or smaller than the one before it.
fn check_counts(fields: &mut Fields) {
    let mut bound: Option<LowerBound> = None;
    for (Input { name, .. }, noun) in COPY_COUNTS.into_iter().zip(["minimum", "target", "maximum"])
    {
        let count = parse_count(fields.value(name)).ok();
        let Some(count) = count.filter(|count| (1..=u64::from(MAX_COPIES)).contains(count)) else {
            fields.reject(name, format!("enter a whole number from 1 to {MAX_COPIES}"));
            continue;
        };

        if let Some(lower) = bound
            && count < lower.count
        {
            let message =
                format!("the {noun} must be at least the {}, {}", lower.noun, lower.count);
            fields.reject(name, message);
        } else {
            bound = Some(LowerBound { count, noun });
        }
    }
}

/// Returns the policy text for what the user has changed from `saved`, and marks the invalid fields.
fn changed_policy_text(fields: &mut Fields, saved: &Fields) -> String {
    let names = || single_valued_names().chain(BACKEND_LISTS.map(|input| input.name));
    fields.rebase(saved, names());

    check_counts(fields);
    for name in single_valued_names() {
        if fields.error(name).is_none()
            && let Err(error) = Policy::check_option(name, fields.value(name))
        {
            fields.reject(name, error);
        }
    }

    let changed = names().filter(|name| fields.differs_from(saved, name));
    let parts = changed.map(|name| format!("{name}={}", fields.values_of(name).join("/").trim()));
    parts.collect::<Vec<_>>().join(",")
}

/// The form that was submitted and is shown again. The others show the current values.
#[derive(Default)]
struct Submitted {
    policy: Option<Fields>,
    settings: Option<Fields>,
    named_policy: Fields,
    /// The result of the submission, which is shown at the top of the page.
    notice: Markup,
}

/// Serves `GET /policies`.
pub(crate) async fn policies(view: View) -> Page {
    page(&view, Submitted::default()).await
}

async fn page(view: &View, submitted: Submitted) -> Page {
    let current = view.call(GetSettings {}).await?;
    let policies = view.call(ListPolicies {}).await?;
    let backends = view.call(ListBackends {}).await?;
    let backend_ids: Vec<&str> =
        backends.iter().map(|backend| backend.id.as_str()).filter(|id| *id != "local").collect();
    let saved = policy_values(&current.values);
    let policy = submitted.policy.as_ref().unwrap_or(&saved);

    let settings = submitted.settings.unwrap_or_else(|| settings_form::values(&current));
    let is_admin = view.may(Role::Admin);
    let body = html! {
        h1 { "Policies" }
        (submitted.notice)
        section #policy data-live aria-labelledby="own" {
            h2 #own { "Volume policy" }
            @if is_admin {
                (policy_form(policy, &saved, &backend_ids))
            } @else {
                p { code.whole { (policies.volume) } }
            }
        }
        @if is_admin {
            section #settings data-live aria-labelledby="maintenance" {
                h2 #maintenance { "Maintenance and alarms" }
                (settings_form::form(&settings))
            }
        }
        section aria-labelledby="ignored" {
            h2 #ignored { "Ignored files" }
            p {
                a href="/policies/ignore" { "Ignore rules" }
                " keep files such as " code { "node_modules" } " on this disk alone."
            }
        }
        section aria-labelledby="named" {
            h2 #named { "Named policies" }
            p.quiet { "To assign one, open a file or folder under " a href="/files" { "Files" } "." }
            div #definitions data-live { (named_policies(&policies, is_admin)) }
            @if is_admin {
                form method="post" action="/policies" {
                    div.grid { (NAME.text(&submitted.named_policy)) (DEFINITION.text(&submitted.named_policy)) }
                    p.actions { (button("define", "Define policy")) }
                }
            }
        }
    };
    Ok(view.page("Policies", &body))
}

/// Returns the choices for a list of backends. It starts with those that it has, which keeps their
/// order, and any that are not backends at present.
fn backend_choices(mut listed: Vec<String>, backends: &[&str]) -> Vec<String> {
    for id in backends {
        if !listed.iter().any(|other| other == id) {
            listed.push((*id).to_owned());
        }
    }
    listed
}

/// Renders the policy form. Its advanced part is open if it has an error or differs from `saved`.
fn policy_form(fields: &Fields, saved: &Fields, backends: &[&str]) -> Markup {
    let is_open = fields.has_error_in(advanced_names())
        || advanced_names().any(|name| fields.differs_from(saved, name));
    html! {
        form method="post" action="/policies" {
            (fields.loaded_input())
            div.grid { @for input in COPY_COUNTS { (input.count(fields, MAX_COPIES)) } }
            details open[is_open] {
                summary { "Advanced policy settings" }
                div.grid {
                    @for Select { input, choices } in SELECTS { (input.select(fields, choices)) }
                }
                @for input in BACKEND_LISTS {
                    @let choices = backend_choices(saved.values_of(input.name), backends);
                    @if !choices.is_empty() { (input.checkboxes(fields, &choices)) }
                }
            }
            p.actions {
                (button("preview", "Preview changes"))
                (primary_button("apply", "Save policy"))
            }
        }
    }
}

fn named_policies(policies: &Policies, can_remove: bool) -> Markup {
    html! {
        @for name in &policies.undefined {
            p.notice.warn {
                code { (name) }
                " is in use but not defined, so the inherited policy applies. Define it below."
            }
        }
        @if policies.policies.is_empty() {
            p.empty { "No named policies yet." }
        } @else {
            table {
                (head(&["Name", "Definition", "Effective policy", "Actions"]))
                tbody {
                    @for policy in &policies.policies {
                        tr id={ "policy-" (policy.name) } {
                            th scope="row" { (policy.name) }
                            (cell("Definition", html! { code { (policy.text) } }))
                            (cell("Effective policy", html! { code { (policy.policy) } }))
                            (cell("", html! { @if can_remove { (remove_form(&policy.name)) } }))
                        }
                    }
                }
            }
        }
    }
}

fn remove_form(name: &str) -> Markup {
    html! {
        form method="post" action="/policies" {
            input type="hidden" name="name" value=(name);
            button.danger type="submit" name="do" value="remove" aria-label={ "Remove " (name) } {
                "Remove"
            }
        }
    }
}

/// Handles `POST /policies`: previews or applies changes to policies and settings.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    match fields.value("do") {
        "preview" | "apply" => set_policy(&view, fields).await,
        "settings" => set_settings(&view, fields).await,
        "define" => define_policy(&view, fields).await,
        "remove" => {
            let request = RemovePolicy { name: fields.value("name").to_owned() };
            view.change(request, "/policies").await
        }
        _ => Err(fields.unknown()),
    }
}

/// Saves or previews the volume's policy, as the button says. A saved policy redirects; a preview or
/// an error shows the form again with the submitted values.
async fn set_policy(view: &View, mut fields: Fields) -> FormResult {
    let saved = policy_values(&view.call(GetSettings {}).await?.values);
    let text = changed_policy_text(&mut fields, &saved);
    let dry_run = fields.value("do") == "preview";
    let mut notice = html! {};
    let mut is_accepted = false;
    if fields.is_valid() && text.is_empty() {
        notice = html! { p.notice role="status" { "The policy has these values already." } };
        is_accepted = true;
    } else if fields.is_valid() {
        let change = PreviewPolicy { scope: PolicyScope::Volume, text: text.clone() };
        if !dry_run
            && let Some(page) = confirm_policy::question(view, change, &fields, "/policies").await?
        {
            return Ok(page);
        }

        let job = view.run(SetPolicy { path: None, text, dry_run }).await?;
        is_accepted = job.problem.is_none();
        if is_accepted && !dry_run {
            return Ok(View::redirect("/policies", &[job]));
        }
        notice = outcome::notice(&job);
    }

    let page =
        page(view, Submitted { policy: Some(fields), notice, ..Submitted::default() }).await?;
    Ok(if is_accepted { page.into_response() } else { rejected(page) })
}

/// Saves the maintenance and alarm settings, or shows the form again with its errors.
async fn set_settings(view: &View, mut fields: Fields) -> FormResult {
    let current = view.call(GetSettings {}).await?;
    let request = settings_form::parse_form(&mut fields, &current);
    let mut notice = html! {};
    if fields.is_valid() {
        let job = view.run(request).await?;
        if job.problem.is_none() {
            return Ok(View::redirect("/policies", &[job]));
        }
        notice = outcome::notice(&job);
    }

    let submitted = Submitted { settings: Some(fields), notice, ..Submitted::default() };
    Ok(rejected(page(view, submitted).await?))
}

/// Saves a named policy, or shows the form again with its error.
async fn define_policy(view: &View, mut fields: Fields) -> FormResult {
    let name = fields.value("name").to_owned();
    let text = fields.value("text").to_owned();
    if let Err(error) = check_name(&name) {
        fields.reject("name", error.to_string());
    } else {
        let change = PreviewPolicy { scope: PolicyScope::Name(name.clone()), text: text.clone() };
        if let Some(page) = confirm_policy::question(view, change, &fields, "/policies").await? {
            return Ok(page);
        }

        let job = view.run(DefinePolicy { name, text }).await?;
        let Some(problem) = job.problem else { return Ok(View::redirect("/policies", &[job])) };
        fields.reject("text", problem);
    }
    Ok(rejected(page(view, Submitted { named_policy: fields, ..Submitted::default() }).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_limit_matches_the_policy_parser() {
        assert!(format!("max={MAX_COPIES}").parse::<Policy>().is_ok());
        assert!(format!("max={}", MAX_COPIES + 1).parse::<Policy>().is_err());
    }

    #[test]
    fn form_values_round_trip() {
        let mut policy: Policy = "min=1,target=4,max=6,level=ALL,distinct=site".parse().unwrap();
        policy.exclude.insert("b".parse().unwrap());
        policy.exclude.insert("c".parse().unwrap());
        let text =
            changed_policy_text(&mut policy_values(&policy), &policy_values(&Policy::default()));
        assert_eq!(text.parse::<Policy>().unwrap(), policy, "{text}");

        let shown = serde_json::to_value(&policy).unwrap();
        for (name, choices) in [
            ("level", DURABILITY_LEVELS),
            ("wait_on", WAIT_ON_CHOICES),
            ("on_degraded", ON_DEGRADED_CHOICES),
            ("distinct", FAILURE_DOMAINS),
            ("strategy", STRATEGIES),
        ] {
            assert!(choices.iter().any(|(value, _)| shown[name] == *value), "{name}");
        }
    }
}
