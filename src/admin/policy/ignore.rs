//! `cairn ignore`: lists and changes the rules for the files that stay on this disk alone.

use std::path::Path;

use cairnfs_base::types::error::{Error, Result, failed, not_found, usage};
use cairnfs_base::types::{FileKind, Ino, Name, printable, printable_path};
use cairnfs_metadata::{EventKind, IgnoreRule, Patterns, PointKind, RuleSet, Selection};
use cairnfs_volume::follow::cluster::RememberedCluster;
use cairnfs_volume::lookup::{resolve, split_path, vfs_failure};
use cairnfs_volume::protocol::operations::policy::ignore::{
    ChangeIgnoreRules, ChangedIgnoreRules, IgnoreRule as ShownRule, IgnoreRules, ListIgnoreRules,
};
use cairnfs_volume::{Volume, record_event};

use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<ListIgnoreRules>(), register::<ChangeIgnoreRules>()];

/// Maximum number of rules of a volume, and maximum length of a pattern in bytes.
pub(crate) const MAX_RULES: usize = 4096;
const MAX_PATTERN_BYTES: usize = 1024;

/// Returns the patterns among `lines`, as they take effect. Fails at the first invalid one.
pub fn parse_patterns(lines: &[String]) -> Result<Vec<String>> {
    let mut patterns = Vec::new();
    for line in lines.iter().filter(|line| Patterns::is_pattern(line)) {
        if line.len() > MAX_PATTERN_BYTES || line.contains(['\n', '\0']) {
            let problem =
                format!("a pattern must be one line of at most {MAX_PATTERN_BYTES} bytes");
            return Err(usage(problem));
        }
        if line.starts_with("../") || line.starts_with("~/") {
            return Err(not_relative(line));
        }
        Patterns::refuse_foreign(line).map_err(usage)?;
        Patterns::parse([line.as_str()]).map_err(usage)?;
        patterns.push(Patterns::normalize(line).to_owned());
    }
    Ok(patterns)
}

/// Returns a pattern for a terminal. Its backslashes stay single, so that it can be typed again.
pub fn shown_pattern(pattern: &str) -> String {
    pattern.split('\\').map(printable).collect::<Vec<_>>().join("\\")
}

fn not_relative(pattern: &str) -> Error {
    usage(format!("`{}` would match nothing", shown_pattern(pattern)))
        .with_hint("a pattern's path begins at the top of the volume, or at the folder after --in")
}

/// Returns whether a path exists, and is ignored.
pub(crate) fn is_ignored_path(volume: &Volume, names: &[Name]) -> Result<bool> {
    let now = volume.namespace.views.now()?;
    let Some(ino) = now.resolve(Ino::ROOT, names)? else { return Ok(false) };
    Ok(now.inode(ino)?.is_ignored)
}

fn path_of(volume: &Volume, folder: Ino) -> Result<String> {
    Ok(printable_path(&volume.namespace.path_of(folder)?.unwrap_or_default()))
}

/// Returns the rule that makes a path ignored, as in "`*.o` in /src".
pub(crate) fn describe_rule_for(volume: &Volume, path: &[u8]) -> Result<String> {
    let (names, _) = split_path(path)?;
    Ok(match volume.namespace.ignored.rule_for(&names)? {
        Some(IgnoreRule { folder, pattern, .. }) => {
            format!("`{}` in {}", shown_pattern(&pattern), path_of(volume, folder)?)
        }
        None => "a rule that no longer applies; the file is about to be protected".to_owned(),
    })
}

/// Returns what each of `rules` selects in the present tree.
fn survey(volume: &Volume, rules: &[IgnoreRule]) -> Result<Vec<Selection>> {
    let compiled = RuleSet::new(rules.to_vec()).map_err(usage)?;
    volume.namespace.ignored.survey(&compiled).map_err(failed)
}

/// Describes those of `rules` that are not among `except`.
fn describe(
    volume: &Volume,
    rules: &[IgnoreRule],
    selections: &[Selection],
    except: &[IgnoreRule],
) -> Result<Vec<ShownRule>> {
    let mut shown = Vec::new();
    for (rule, selection) in rules.iter().zip(selections).filter(|(rule, _)| !except.contains(rule))
    {
        shown.push(ShownRule {
            pattern: rule.pattern.clone(),
            folder: path_of(volume, rule.folder)?,
            files: selection.all.files,
            bytes: selection.all.bytes,
        });
    }
    Ok(shown)
}

impl Operation for ListIgnoreRules {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<IgnoreRules> {
        volume.vfs.settle_ignored()?;
        let rules = volume.namespace.ignored.rules()?;
        Ok(IgnoreRules { rules: describe(volume, &rules, &survey(volume, &rules)?, &[])? })
    }
}

fn resolve_folder(volume: &Volume, path: &[u8]) -> Result<Ino> {
    let (ino, path) = resolve(volume, path)?;
    if ino.is_frozen() || volume.namespace.inode(ino)?.kind != FileKind::Directory {
        return Err(usage(format!("{path} is not a directory of the present tree")));
    }
    Ok(ino)
}

/// Removes the rule with this `pattern`, and returns its directory.
fn remove_rule(rules: &mut Vec<IgnoreRule>, folder: Option<Ino>, pattern: &str) -> Result<Ino> {
    let pattern = Patterns::normalize(pattern);
    let is_meant = |rule: &IgnoreRule| {
        rule.pattern == pattern && folder.is_none_or(|folder| folder == rule.folder)
    };
    let found: Vec<usize> = (0..rules.len()).filter(|index| is_meant(&rules[*index])).collect();
    let problem = |text: &str| format!("{text} the ignore rule `{}`", shown_pattern(pattern));
    match found.as_slice() {
        [index] => Ok(rules.remove(*index).folder),
        [] => Err(not_found(problem("cannot find")).with_hint("`cairn ignore ls` lists the rules")),
        _ => Err(usage(problem("several folders have")).with_hint("name one with --in")),
    }
}

/// Returns whether the volume is a cluster's node, or will be one again at its next mount.
fn is_in_cluster(volume: &Volume) -> Result<bool> {
    Ok(volume.registry.peers().is_some() || RememberedCluster::load(&volume.dir)?.is_some())
}

fn cluster_refusal() -> Error {
    usage("a cluster cannot have ignore rules, because its other nodes could not read such files")
        .with_hint("keep those files outside the mount, and link to them")
}

/// The rules after a change.
struct NewRules {
    rules: Vec<IgnoreRule>,
    /// The directory below which they differ from the old ones. `None` if they do not.
    top: Option<Ino>,
}

impl NewRules {
    fn of(volume: &Volume, request: &ChangeIgnoreRules, old: &[IgnoreRule]) -> Result<Self> {
        let folder =
            request.folder.as_deref().map(|path| resolve_folder(volume, path)).transpose()?;
        let mut rules = old.to_vec();
        let mut folders = Vec::new();
        for pattern in &request.remove {
            folders.push(remove_rule(&mut rules, folder, pattern)?);
        }

        let folder = folder.unwrap_or(Ino::ROOT);
        let patterns = parse_patterns(&request.add)?;
        if patterns.is_empty() && request.remove.is_empty() {
            return Err(usage("no pattern was given; comments and empty lines are skipped"));
        }
        for pattern in patterns {
            // The last matching rule decides, so one that is given again moves to the end.
            rules.retain(|other| other.folder != folder || other.pattern != pattern);
            rules.push(IgnoreRule { folder, pattern, levels_up: 0 });
            folders.push(folder);
            if rules.len() > MAX_RULES {
                return Err(usage(format!("a volume can have at most {MAX_RULES} ignore rules")));
            }
        }

        let common = folders.into_iter().reduce(|a, b| if a == b { a } else { Ino::ROOT });
        Ok(Self { top: common.filter(|_| rules != old), rules })
    }
}

/// Stores and applies new rules.
fn apply(volume: &Volume, rules: Vec<IgnoreRule>, top: Ino, ends_protection: bool) -> Result<()> {
    let vfs = &volume.vfs;
    let failure = |error| vfs_failure(error, "the ignore rules");
    // Files that the user has chosen to ignore are not reported as a mass change.
    let _intended_losses = vfs.bursts().intend_losses();
    if ends_protection
        && volume.restore_points.interval().is_some()
        && vfs.unchanged_point_state().map_err(failure)?.is_none()
    {
        vfs.create_restore_point(PointKind::BeforeBurst).map_err(failure)?;
    }

    let applied = vfs.set_ignore_rules(rules, top);
    if ends_protection {
        let points = &volume.namespace.points;
        points.mark_judged(points.list().last_number)?;
    }
    applied.map_err(failure)?;
    volume.checkpointer.write_local().map(drop).map_err(failed)
}

impl Operation for ChangeIgnoreRules {
    fn run(self, Context { volume, mountpoint, .. }: Context<'_>) -> Result<ChangedIgnoreRules> {
        // Below a mountpoint such as /data, `/data/…` may well be meant as it is.
        let mountpoint = mountpoint.filter(|path| path.components().count() > 2);
        let is_full_path =
            |line: &&String| mountpoint.is_some_and(|top| Path::new(line).starts_with(top));
        if let Some(line) = self.add.iter().find(is_full_path) {
            return Err(not_relative(line));
        }
        if !self.add.is_empty() && is_in_cluster(volume)? {
            return Err(cluster_refusal());
        }

        let _exclusive = volume.vfs.lock_ignore_rules();
        volume.vfs.settle_ignored()?;
        let old = volume.namespace.ignored.rules()?;
        let NewRules { rules, top } = NewRules::of(volume, &self, &old)?;

        let selections = survey(volume, &rules)?;
        let old_selections =
            if self.remove.is_empty() { Vec::new() } else { survey(volume, &old)? };
        let unprotected = || selections.iter().filter(|_| top.is_some()).map(|each| each.protected);
        let change = ChangedIgnoreRules {
            added: describe(volume, &rules, &selections, &old)?,
            removed: describe(volume, &old, &old_selections, &rules)?,
            unprotected_files: unprotected().map(|tally| tally.files).sum(),
            unprotected_bytes: unprotected().map(|tally| tally.bytes).sum(),
            dry_run: self.dry_run,
        };
        let Some(top) = top.filter(|_| !self.dry_run) else { return Ok(change) };
        if let Some(warning) = change.warning().filter(|_| !self.confirmed) {
            return Err(usage(format!("nothing was changed, because {warning}"))
                .with_hint("to confirm that, repeat the request with --yes, or with `confirmed`"));
        }

        apply(volume, rules, top, change.unprotected_files > 0)?;
        for (verb, rules) in [("ignore", &change.added), ("no longer ignore", &change.removed)] {
            for ShownRule { pattern, folder, .. } in rules {
                record_event(volume, EventKind::PolicySet, folder, &format!("{verb} {pattern}"));
            }
        }
        Ok(change)
    }
}
