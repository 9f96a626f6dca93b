//! `cairn policy`: shows, sets, defines and explains replication policies.
//!
//! A policy is text such as `min=2,target=3`. The volume has one, a path may override parts of it
//! for everything below, and a named policy can stand in for such a text. The volume parses and
//! stores policies; this module resolves the arguments and formats the responses.

pub(crate) mod ignore;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{Timestamp, grouped, printable};
use cairnfs_replication::{ReplicationStatus, check_name};
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::protocol::operations::policy::{
    DefinePolicy, ExplainPolicy, ListPolicies, Placement, Policies, PolicyChange,
    PolicyExplanation, PolicyPreview, PolicyScope, PreviewPolicy, RemovePolicy, SetPolicy,
    ShowPolicy,
};
use cairnfs_volume::protocol::outcome::Report;
use clap::Subcommand;

use super::args::target::MountOrVolume;
use super::client::{Target, TargetPath};
use super::output::{Output, ask, is_interactive, print_stderr};
use super::pins::select::{Scope, is_volume_directory};
use super::pins::text::{copies, files};
use super::table::Table;

/// Runs a subcommand of `cairn policy`.
pub(super) fn policy(verb: PolicyVerb, output: &Output) -> Result<()> {
    match verb {
        PolicyVerb::Show { of, target } => show(of, target, output)?,
        PolicyVerb::Set { text, path, dry_run, volume } => {
            set(text, path, dry_run, volume, output)?;
        }
        PolicyVerb::Define { name, text, volume } => {
            let target = Target::of_volume(volume)?;
            confirm_change(&target, PolicyScope::Name(name.clone()), &text, output)?;
            let defined = target.call(&DefinePolicy { name, text }, output)?;
            output.report(&defined)?;
            if !defined.changed {
                output.note(&format!("apply it with `cairn policy set {} PATH`", defined.name));
            }
        }
        PolicyVerb::Ls { volume } => {
            print_policies(&Target::of_volume(volume)?.call(&ListPolicies {}, output)?, output);
        }
        PolicyVerb::Rm { name, volume } => {
            output.report(&Target::of_volume(volume)?.call(&RemovePolicy { name }, output)?)?;
        }
        PolicyVerb::Explain { path, volume } => {
            let TargetPath { target, path } = Target::of_path_in(&path, volume)?;
            let response = target.call(&ExplainPolicy { path }, output)?;
            output.lines(&response, &explanation_lines(&response));
        }
    }

    Ok(())
}

fn print_policies(list: &Policies, output: &Output) {
    let mut table = Table::new(&["NAME", "DEFINITION"]);
    for row in &list.policies {
        table.row(vec![printable(&row.name), printable(&row.text)]);
    }

    let lines = if list.policies.is_empty() { Vec::new() } else { table.lines() };
    output.lines(list, &lines);
    for name in &list.undefined {
        output.note(&format!(
            "policy `{}` is in use but not defined; the inherited policy applies",
            printable(name)
        ));
    }

    if list.policies.is_empty() {
        output.note(
            "no named policies; create one with `cairn policy define NAME TEXT`, or see the \
             volume's policy with `cairn policy show`",
        );
    }
}

/// Resolves the path whose policy is meant. No path, or a volume directory, stands for the volume's
/// own policy. The root of a mount does not: it is the path `/`, which can have a rule of its own.
fn policy_scope(path: Option<PathBuf>, volume: Option<PathBuf>) -> Result<Scope> {
    match path {
        Some(dir) if is_volume_directory(&dir) => {
            Ok(Scope::whole_volume(Target::of_volume_or_path(Some(dir), volume)?))
        }
        Some(path) => {
            let TargetPath { target, path } = Target::of_path_in(&path, volume)?;
            Ok(Scope { target, path: Some(path) })
        }
        None => Ok(Scope::whole_volume(Target::of_volume(volume)?)),
    }
}

fn show(path_or_name: Option<PathBuf>, selection: MountOrVolume, output: &Output) -> Result<()> {
    // An existing path takes precedence over a policy name, unless a mount follows it;
    // `./archive` is always a path.
    let is_name = |text: &&str| {
        check_name(text).is_ok() && (selection.mountpoint.is_some() || !Path::new(text).exists())
    };
    let name = path_or_name.as_deref().and_then(Path::to_str).filter(is_name).map(str::to_owned);
    let volume = match selection.mountpoint {
        None => selection.volume,
        mount => Some(Target::of_volume_or_path(mount, selection.volume)?.volume().to_owned()),
    };

    let path = if name.is_some() { None } else { path_or_name };
    let Scope { target, path } = policy_scope(path, volume)?;
    output.text(&target.call(&ShowPolicy { path, name }, output)?, "policy");
    Ok(())
}

/// Prefixes a path from a response with one slash. The path is already escaped for printing.
fn with_leading_slash(path: &str) -> String {
    format!("/{}", path.trim_start_matches('/'))
}

/// The positional arguments of `cairn policy set`.
struct SetArguments {
    text: OsString,
    path: Option<PathBuf>,
}

/// Assigns the arguments, swapping them if only the first is an existing path.
fn order_arguments(text: OsString, path: Option<OsString>) -> SetArguments {
    match path {
        Some(path) if Path::new(&text).exists() && !Path::new(&path).exists() => {
            SetArguments { text: path, path: Some(text.into()) }
        }
        path => SetArguments { text, path: path.map(PathBuf::from) },
    }
}

fn set(
    text: OsString,
    path: Option<OsString>,
    dry_run: bool,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let SetArguments { text, path } = order_arguments(text, path);
    let text = text
        .into_string()
        .map_err(|text| usage(format!("{} is not a valid policy", text.display())))?;
    let Scope { target, path } = policy_scope(path, volume)?;
    // Only the volume's policy can be previewed, so in a dry run the root of a mount stands for it.
    let path = path.filter(|path| !(dry_run && path.is_empty()));

    if !dry_run {
        let scope = path.clone().map_or(PolicyScope::Volume, PolicyScope::Path);
        confirm_change(&target, scope, &text, output)?;
    }
    let change = target.call(&SetPolicy { path, text, dry_run }, output)?;
    let mut outcome = change.outcome();
    if let PolicyChange::Preview(preview) = &change {
        outcome.lines.push(String::new());
        outcome.lines.extend(preview_table(preview));
    }
    output.outcome(&change, outcome)
}

/// At a terminal, asks before a change that takes the last copy on a backend from any file.
fn confirm_change(target: &Target, scope: PolicyScope, text: &str, output: &Output) -> Result<()> {
    if !is_interactive() {
        return Ok(());
    }

    let preview = target.call(&PreviewPolicy { scope, text: text.to_owned() }, output)?;
    let Some(warning) = preview.last_copy_warning() else { return Ok(()) };
    print_stderr(format_args!("{warning}. Among them:"));
    for path in &preview.paths_leaving_backends {
        print_stderr(format_args!("  {}", printable_once(path)));
    }
    confirm_release()
}

/// Asks whether the copies that were just described may be released, and fails if not.
pub(super) fn confirm_release() -> Result<()> {
    if ask("Release these copies?")? {
        return Ok(());
    }
    Err(failed("nothing was changed"))
}

/// Formats the number of files in each state, before and after a change.
fn preview_table(preview: &PolicyPreview) -> Vec<String> {
    let PolicyPreview { before, after, .. } = preview;
    let mut table = Table::new(&["DISTINCT FILES", "NOW", "AFTER THE CHANGE"]).right_align(&[1, 2]);
    for (state, before, after) in [
        ("below minimum", before.below_min, after.below_min),
        ("below target", before.below_target, after.below_target),
        ("at target", before.at_target, after.at_target),
        ("above maximum", before.over_max, after.over_max),
    ] {
        table.row(vec![state.into(), grouped(before), grouped(after)]);
    }
    table.lines()
}

/// Formats the text output of `cairn policy explain`.
fn explanation_lines(explanation: &PolicyExplanation) -> Vec<String> {
    let sections =
        [summary_lines(explanation), rule_lines(explanation), placement_lines(explanation)];
    let blank_line = String::new();
    sections.join(&blank_line)
}

/// Formats the state of the path, its effective policy and its cost.
fn summary_lines(explanation: &PolicyExplanation) -> Vec<String> {
    let mut lines = vec![format!("Path:     {}", with_leading_slash(&explanation.path))];
    if let Some(content) = &explanation.content {
        lines.push(format!("CID:      {}", content.cid));
        let status = explanation.status.map_or("", ReplicationStatus::as_str);
        let (copy_count, target) = explanation.copies.unwrap_or_default();
        lines.push(format!("Status:   {status}, {copy_count} of {}", copies(target)));
        if !explanation.missing.is_empty() && copy_count < target {
            lines.push(format!("Problem:  {}", printable(&explanation.missing)));
        }
    }

    lines.push(format!("Policy:   {}", printable(&explanation.policy)));
    if let Some(content) = &explanation.content
        && content.policy != explanation.policy
    {
        lines.push(format!("Applied:  {}", printable(&content.policy)));
        lines.push(format!("          (combined for {} with this content)", files(content.files)));
    }

    lines.push(format!("Fsync:    waits for {}", printable(&explanation.wait.text)));
    let cost = &explanation.cost;
    let has_cost = cost.per_month != "0" || cost.volume_forecast != "0";
    if cost.ceiling.is_some() || has_cost {
        let ceiling = cost.ceiling.as_ref().map(|limit| format!(" of {limit}")).unwrap_or_default();
        let remark =
            if cost.above { ": over budget, so cheaper backends are preferred" } else { "" };
        lines.push(format!(
            "Cost:     {} a month, {} once; volume forecast {} this month{ceiling}{remark}",
            cost.per_month, cost.once, cost.volume_forecast,
        ));
    }

    for id in &explanation.unknown {
        lines.push(format!("Warning:  the policy names an unknown backend `{}`", printable(id)));
    }

    lines
}

/// Formats the rules that apply to the path and, if there are several, the source of each setting.
fn rule_lines(explanation: &PolicyExplanation) -> Vec<String> {
    let mut lines = vec!["Rules, where later ones override earlier ones:".to_owned()];
    for rule in &explanation.rules {
        lines.push(format!("  {}  (from {})", printable(&rule.text), printable(&rule.from)));
        let Some(rule) = &rule.on_path else { continue };
        if let Some(definition) = &rule.definition {
            let name = printable(rule.name.as_deref().unwrap_or_default());
            lines.push(format!("    {name} is {}", printable(definition)));
        }
        lines.extend(rule.problem.iter().map(|problem| format!("    {}", printable(problem))));
    }

    let parts: Vec<_> = explanation.parts.iter().filter(|part| part.from != "built in").collect();
    if explanation.rules.len() > 1 && !parts.is_empty() {
        let mut table = Table::new(&["SETTING", "VALUE", "FROM"]);
        for part in parts {
            table.row(vec![printable(&part.part), printable(&part.value), printable(&part.from)]);
        }
        lines.push(String::new());
        lines.extend(table.lines());
    }

    lines
}

/// Formats the table of locations.
fn placement_lines(explanation: &PolicyExplanation) -> Vec<String> {
    let is_new = explanation.content.is_none();
    let mut table = Table::new(&["LOCATION", if is_new { "FOR A NEW FILE" } else { "COPY" }]);
    for location in &explanation.places {
        table.row(vec![printable(&location.id), describe_placement(location)]);
    }
    table.lines()
}

/// Describes a location's replica and the work planned for it.
fn describe_placement(location: &Placement) -> String {
    let mut phrases = Vec::new();
    if location.preferred {
        phrases.push("preferred".to_owned());
    }

    if location.excluded {
        phrases.push("excluded".to_owned());
    }

    if let Some(copy) = &location.copy {
        let time = Timestamp { nanoseconds: 0, ..copy.at };
        let time = local_time(&humantime::format_rfc3339_seconds(time.to_system()).to_string());
        let method = copy.method.as_str().replace('_', " ");
        phrases.push(format!("{} {time} ({method})", copy.state.as_str()));
    } else if location.chosen {
        phrases.push("chosen".into());
    }

    for step in &location.steps {
        let action = match step.job.as_str() {
            "send" => "gets a copy",
            "repair" => "is repaired",
            "verify" => "is read back",
            "audit" => "is audited",
            _ => "releases its copy",
        };
        phrases.push(match step.round {
            0 => format!("{action} now"),
            round => format!("{action} in round {}", round + 1),
        });
    }

    if !location.why_not.is_empty() {
        phrases.push(format!("no copy: {}", location.why_not));
    }
    phrases.join(", ")
}

/// The syntax of a policy text, for the long help of `set` and `define`.
const POLICY_PARTS: &str = "\
TEXT is a comma-separated list of these parts; omitted parts are inherited:
  min=2,target=3,max=5        copies: alarm below min, replicate to target, trim above max
  level=QUORUM                what fsync waits for: LOCAL_DURABILITY, SINGLE, QUORUM, ALL, TIERED, PROGRESSIVE
  wait_on=close               close or fsync
  on_degraded=queue           queue or fail when too few locations are reachable
  distinct=device             device, host, site or provider: what two copies must not share
  strategy=balanced           balanced, performance, cost, priority, size, custom
  weights=a:3/b:1             with strategy=custom
  prefer=a/b  exclude=c       backends; an empty list clears the inherited one
  tiers=ssd:1:until=30d/disk:2/archive:1:after=90d:by=access";

#[derive(Debug, Subcommand)]
pub(super) enum PolicyVerb {
    /// Show the effective policy.
    #[command(after_help = "\
            Examples:\n  \
            cairn policy show ~/data/thesis\n  \
            cairn policy show archive ~/data     (a named policy; ./archive is a path)")]
    Show {
        /// Path in a mount, or a policy name (default: the volume's policy).
        #[arg(value_name = "PATH|NAME")]
        of: Option<PathBuf>,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Set the policy of a path or of the volume.
    #[command(
        after_long_help = POLICY_PARTS,
        after_help = "Examples:\n  cairn policy set min=2,target=3 ~/volume       (the volume's policy)\n  cairn policy set min=3,target=4 ~/data/thesis\n  cairn policy set archive ~/data/old            (a named policy)\n  cairn policy set archive,min=3 ~/data/old/tax  (with overrides)\n  cairn policy set '' ~/data/thesis              (inherits again)\n  cairn policy set target=4 --dry-run            (previews the change)\nThe parts are listed by --help, and in the manual (reference/policies)."
    )]
    Set {
        /// Policy text, or a policy NAME followed by overrides; empty to inherit.
        #[arg(value_name = "TEXT|NAME")]
        text: OsString,
        /// Path in a mount, or a volume directory (default: the volume's policy). It may also come
        /// first.
        path: Option<OsString>,
        /// Report how many copies would be created and released without changing anything. Applies
        /// only to the volume's policy.
        #[arg(long)]
        dry_run: bool,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Create or update a named policy. Changes apply to every file that uses it.
    #[command(
        after_long_help = POLICY_PARTS,
        after_help = "Example:\n  cairn policy define archive min=3,target=3,distinct=site ~/data\n\nOmitted parts are taken from the volume's policy. The parts are listed by --help, and in the manual (reference/policies)."
    )]
    Define {
        /// Policy name: a letter followed by a-z, 0-9, `-`, `_` or `.`.
        name: String,
        /// Policy text, as comma-separated parts.
        text: String,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// List the named policies.
    Ls {
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Remove a named policy; fails if it is in use.
    Rm {
        /// Policy name.
        name: String,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Explain the policy of a path and the placement of its copies.
    #[command(after_help = "Example:\n  cairn policy explain ~/data/thesis/chapter-1.tex")]
    Explain {
        /// Path in a mount, or a path from the root of --volume.
        path: PathBuf,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_text_and_path_in_either_order() {
        let dir = tempfile::tempdir().unwrap();
        let archive = dir.path().join("archive");
        let other = dir.path().join("data");
        std::fs::create_dir(&archive).unwrap();
        std::fs::create_dir(&other).unwrap();
        let order = |a: &Path, b: &Path| {
            let SetArguments { text, path } =
                order_arguments(a.as_os_str().to_owned(), Some(b.as_os_str().to_owned()));
            (PathBuf::from(text), path.unwrap())
        };

        let text = Path::new("min=3");
        let none = Path::new("");
        let missing = dir.path().join("gone");
        let expected = |text: &Path, path: &Path| (text.to_owned(), path.to_owned());
        assert_eq!(order(text, &other), expected(text, &other));
        assert_eq!(order(&other, text), expected(text, &other));
        assert_eq!(order(&other, none), expected(none, &other));
        assert_eq!(order(none, &other), expected(none, &other));
        // If both paths exist, the documented order applies.
        assert_eq!(order(&archive, &other), expected(&archive, &other));
        assert_eq!(order(text, &missing), expected(text, &missing));
    }
}
