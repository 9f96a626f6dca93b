//! `cairn policy`: shows, sets, defines and explains replication policies.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use super::client::Target;
use super::output::Output;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::policy::{
    DefinePolicy, ExplainPolicy, ListPolicies, Placement, PolicyChange, PolicyExplanation,
    PolicyPreview, RemovePolicy, SetPolicy, ShowPolicy,
};
use crate::replication::{ReplicationStatus, check_name};
use crate::types::{Timestamp, printable};

pub(super) fn policy(verb: PolicyVerb, output: &Output) -> Result<(), Failure> {
    match verb {
        PolicyVerb::Show { of, volume } => show(of, volume, output),
        PolicyVerb::Set { text, path, dry_run, volume } => set(text, path, dry_run, volume, output),
        PolicyVerb::Define { name, text, volume } => {
            let defined = Target::of_volume(volume)?.call(&DefinePolicy { name, text }, output)?;
            output.text(&defined, "policy");
            note_unknown(&defined.unknown_backends, output);
            Ok(())
        }
        PolicyVerb::Ls { volume } => {
            let list = Target::of_volume(volume)?.call(&ListPolicies {}, output)?;
            let lines = list
                .policies
                .iter()
                .map(|row| format!("{:16} {}", printable(&row.name), printable(&row.text)));
            output.lines(&list, &lines.collect::<Vec<_>>());
            for name in &list.undefined {
                output.note(&format!(
                    "policy `{}` is in use but not defined; the inherited policy applies",
                    printable(name)
                ));
            }
            if list.policies.is_empty() {
                output.note("no named policies; create one with `cairn policy define NAME TEXT`");
            }
            Ok(())
        }
        PolicyVerb::Rm { name, volume } => {
            let response = Target::of_volume(volume)?.call(&RemovePolicy { name }, output)?;
            output.fields(&response, &["name"]);
            Ok(())
        }
        PolicyVerb::Explain { path } => {
            let (target, path) = Target::of_path(&path)?;
            let response = target.call(&ExplainPolicy { path }, output)?;
            output.lines(&response, &explanation_lines(&response));
            Ok(())
        }
    }
}

fn show(of: Option<PathBuf>, volume: Option<PathBuf>, output: &Output) -> Result<(), Failure> {
    let name = of.as_deref().and_then(Path::to_str).filter(|text| check_name(text).is_ok());
    let (target, request) = match (&of, name) {
        // An existing path takes precedence over a policy name; `./archive` is always a path.
        (Some(path), None) => of_path(path)?,
        (Some(path), Some(_)) if path.exists() => of_path(path)?,
        (_, Some(name)) => {
            let request = ShowPolicy { path: None, name: Some(name.to_owned()) };
            (Target::of_volume(volume)?, request)
        }
        (None, None) => (Target::of_volume(volume)?, ShowPolicy { path: None, name: None }),
    };
    let response = target.call(&request, output)?;
    output.text(&response, "policy");
    Ok(())
}

fn of_path(path: &Path) -> Result<(Target, ShowPolicy), Failure> {
    let (target, path) = Target::of_path(path)?;
    Ok((target, ShowPolicy { path: Some(path), name: None }))
}

/// Returns the arguments as (TEXT, PATH), swapping them if only the first is an existing path.
fn in_order(text: OsString, path: Option<OsString>) -> (OsString, Option<PathBuf>) {
    match path {
        Some(path) if Path::new(&text).exists() && !Path::new(&path).exists() => {
            (path, Some(text.into()))
        }
        path => (text, path.map(PathBuf::from)),
    }
}

fn set(
    text: OsString,
    path: Option<OsString>,
    dry_run: bool,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<(), Failure> {
    let (text, path) = in_order(text, path);
    let text = text.into_string().map_err(|text| {
        Failure::new(ErrorCode::Usage, format!("{} is not a valid policy", text.display()))
    })?;
    let (target, path) = match path {
        Some(path) => {
            let (target, path) = Target::of_path(&path)?;
            (target, Some(path))
        }
        None => (Target::of_volume(volume)?, None),
    };
    let change = target.call(&SetPolicy { path, text, dry_run }, output)?;
    match &change {
        PolicyChange::Preview(preview) => {
            output.lines(preview, &preview_lines(preview));
            output.note("this was a dry run: nothing was changed");
        }
        PolicyChange::Path(change) => {
            output.text(change, "policy");
            note_unknown(&change.unknown_backends, output);
        }
        PolicyChange::Volume(change) => output.text(change, "policy"),
    }
    Ok(())
}

/// Formats the text output of `cairn policy set --dry-run`.
fn preview_lines(preview: &PolicyPreview) -> Vec<String> {
    let PolicyPreview { before, after, .. } = preview;
    let counts = [
        ("below_min", after.below_min, before.below_min),
        ("below_target", after.below_target, before.below_target),
        ("at_target", after.at_target, before.at_target),
        ("over_max", after.over_max, before.over_max),
    ];
    let counts = counts.map(|(state, after, before)| format!("{state} {after} (now {before})"));
    vec![
        format!("policy             {}", printable(&preview.policy)),
        format!("contents           {}: {}", preview.contents, counts.join(", ")),
        format!("copies to make     {}", preview.copies_to_make),
        format!("bytes to send      {}", preview.bytes_to_send),
        format!("copies to give up  {}", preview.copies_to_give_up),
    ]
}

fn note_unknown(backends: &[String], output: &Output) {
    for id in backends {
        output.note(&format!(
            "the volume has no backend `{}` (`cairn backend list` shows them)",
            printable(id)
        ));
    }
}

/// Formats the text output of `cairn policy explain`.
fn explanation_lines(explanation: &PolicyExplanation) -> Vec<String> {
    let mut lines = vec![format!("path      {}", printable(&explanation.path))];
    for rule in &explanation.rules {
        let (from, text) = (printable(&rule.from), printable(&rule.text));
        lines.push(format!("rule      {text}  (from {from})"));
        let Some(rule) = &rule.on_path else { continue };
        if let Some(definition) = &rule.definition {
            let name = printable(rule.name.as_deref().unwrap_or_default());
            lines.push(format!("            {name} is {definition}"));
        }
        if let Some(problem) = &rule.problem {
            lines.push(format!("            {problem}"));
        }
    }
    lines.push(format!("policy    {}", printable(&explanation.policy)));
    for part in explanation.parts.iter().filter(|part| part.from != "built in") {
        lines.push(format!(
            "            {}={}  (from {})",
            printable(&part.part),
            printable(&part.value),
            printable(&part.from)
        ));
    }
    lines.push(format!("fsync     {}", printable(&explanation.wait.text)));
    if let Some(content) = &explanation.content {
        lines.push(format!("content   {}", printable(&content.cid)));
        if content.asked_by.len() > 1 || content.files > 1 {
            lines.push(format!("            shared by {} files, resulting in", content.files));
            lines.push(format!("            {}", printable(&content.policy)));
        }
        lines.push(format!(
            "status    {}",
            explanation.status.map_or("", ReplicationStatus::as_str)
        ));
    }
    lines.extend(explanation.places.iter().map(placement_line));
    let cost = &explanation.cost;
    if cost.ceiling.is_some() || cost.per_month != "0" || cost.volume_forecast != "0" {
        lines.push(format!(
            "cost      {} a month, {} once; volume forecast {} this month{}{}",
            printable(&cost.per_month),
            printable(&cost.once),
            printable(&cost.volume_forecast),
            cost.ceiling.as_ref().map(|ceiling| format!(" of {ceiling}")).unwrap_or_default(),
            if cost.above { ": over budget, so cheaper backends are preferred" } else { "" },
        ));
    }
    for id in &explanation.unknown {
        lines.push(format!("            the policy names an unknown backend `{}`", printable(id)));
    }
    if !explanation.missing.is_empty() {
        lines.push(format!("missing   {}", explanation.missing));
    }
    lines
}

/// Describes a location's replica and the work planned for it.
fn placement_line(location: &Placement) -> String {
    let mut phrases = Vec::new();
    if location.preferred {
        phrases.push("preferred".to_owned());
    }
    if location.excluded {
        phrases.push("excluded".to_owned());
    }
    if let Some(copy) = &location.copy {
        let time = Timestamp { nanoseconds: 0, ..copy.at };
        let time = humantime::format_rfc3339_seconds(time.to_system());
        phrases.push(format!("{} {time} ({})", copy.state.as_str(), copy.method.as_str()));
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
    format!("place     {:16} {}", printable(&location.id), phrases.join(", "))
}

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
    #[command(
        after_help = "Examples:\n  cairn policy show ~/data/thesis\n  cairn policy show archive --volume ~/volume     (a named policy; ./archive is a path)"
    )]
    Show {
        /// Path in a mount, or a policy name (default: the volume's policy).
        of: Option<PathBuf>,
        /// Volume directory.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Set the policy of a path, or update parts of the volume's policy.
    #[command(
        after_long_help = POLICY_PARTS,
        after_help = "Examples:\n  cairn policy set min=2,target=3 --volume ~/volume\n  cairn policy set min=3,target=4 ~/data/thesis\n  cairn policy set archive ~/data/old            (a named policy)\n  cairn policy set archive,min=3 ~/data/old/tax  (with overrides)\n  cairn policy set '' ~/data/thesis              (inherits again)\n  cairn policy set target=4 --dry-run            (previews the change)\n--help lists the parts."
    )]
    Set {
        /// Policy text, or a policy NAME followed by overrides; empty to inherit.
        #[arg(value_name = "TEXT|NAME")]
        text: OsString,
        /// Path in a mount (default: the volume's policy). The order PATH TEXT is also accepted if
        /// only the first argument is an existing path.
        path: Option<OsString>,
        /// Report how many copies would be created and released without changing anything. Applies
        /// only to the volume's policy.
        #[arg(long)]
        dry_run: bool,
        /// Volume directory.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Create or update a named policy. Changes apply to every file that uses it.
    #[command(
        after_long_help = POLICY_PARTS,
        after_help = "Example:\n  cairn policy define archive min=3,target=3,distinct=site --volume ~/volume\n\nOmitted parts are taken from the volume's policy. --help lists the parts."
    )]
    Define {
        /// Policy name: a letter followed by a-z, 0-9, `-`, `_` or `.`.
        name: String,
        /// Policy text, as comma-separated parts.
        text: String,
        /// Volume directory.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// List the named policies.
    Ls {
        /// Volume directory.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Remove a named policy; fails if it is in use.
    Rm {
        /// Policy name.
        name: String,
        /// Volume directory.
        #[arg(long)]
        volume: Option<PathBuf>,
    },
    /// Explain where each rule originates, where the copies are, and why any are missing.
    #[command(after_help = "Example:\n  cairn policy explain ~/data/thesis/chapter-1.tex")]
    Explain {
        /// Path in a mount.
        path: PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_text_and_path_in_either_order() {
        let dir = tempfile::tempdir().unwrap();
        let (there, other) = (dir.path().join("archive"), dir.path().join("data"));
        std::fs::create_dir(&there).unwrap();
        std::fs::create_dir(&other).unwrap();
        let order = |a: &Path, b: &Path| {
            let (text, path) = in_order(a.as_os_str().to_owned(), Some(b.as_os_str().to_owned()));
            (PathBuf::from(text), path.unwrap())
        };
        let (text, none, gone) = (Path::new("min=3"), Path::new(""), dir.path().join("gone"));
        let wanted = |text: &Path, path: &Path| (text.to_owned(), path.to_owned());
        assert_eq!(order(text, &other), wanted(text, &other));
        assert_eq!(order(&other, text), wanted(text, &other));
        assert_eq!(order(&other, none), wanted(none, &other));
        assert_eq!(order(none, &other), wanted(none, &other));
        // If both paths exist, the documented order applies.
        assert_eq!(order(&there, &other), wanted(&there, &other));
        assert_eq!(order(text, &gone), wanted(text, &gone));
    }
}
