//! `cairn ignore`: adds, lists and removes the rules for the files that stay on this disk alone.

use std::path::{Path, PathBuf};

use cairnfs_admin::policy::ignore::{parse_patterns, shown_pattern};
use cairnfs_archive::backup::patterns::read_pattern_file;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{ByteSize, grouped};
use cairnfs_volume::protocol::operations::policy::ignore::{
    ChangeIgnoreRules, ChangedIgnoreRules, IgnoreRule, ListIgnoreRules,
};
use cairnfs_volume::protocol::outcome::Report;
use clap::{Args, Subcommand};

use crate::cli::client::{Target, TargetPath};
use crate::cli::output::{Output, ask, is_interactive, print_stderr};
use crate::cli::table::Table;

#[derive(Debug, Subcommand)]
pub(crate) enum IgnoreVerb {
    /// Keep the files that match on this disk alone: no copies, no history, no waiting.
    #[command(after_help = "\
            Examples:\n  \
            cairn ignore add node_modules/ .venv/ '*.part'\n  \
            cairn ignore add /build/ --in ~/data/project\n  \
            cairn ignore add --from ~/data/project/.gitignore\n\n\
            Patterns have the syntax of gitignore. Ignored files are lost with this disk. Their \
            names still reach the backends.")]
    Add {
        /// Patterns, such as `node_modules/` or `*.o`.
        #[arg(value_name = "PATTERN", required_unless_present = "from")]
        patterns: Vec<String>,
        /// Read patterns from a file, once. In a mount, they apply in the file's folder.
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        #[command(flatten)]
        scope: Scope,
    },
    /// List the rules, each with its files and bytes.
    Ls {
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// Remove rules, which protects their files.
    Rm {
        /// Patterns, as `cairn ignore ls` shows them.
        #[arg(value_name = "PATTERN", required = true)]
        patterns: Vec<String>,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Scope {
    /// The folder of the rules, instead of the whole volume.
    #[arg(long = "in", value_name = "FOLDER")]
    folder: Option<PathBuf>,
    /// Do not ask before the protection of existing files ends.
    #[arg(long, short)]
    yes: bool,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

/// The volume of a change, and the path of its folder there, if one is meant.
struct Selected {
    target: Target,
    folder: Option<Vec<u8>>,
}

impl Scope {
    /// Without `--in`, patterns that come `from` a file in the mount apply in its folder, as they do
    /// for git.
    fn select(&self, from: Option<&Path>) -> Result<Selected> {
        if let Some(folder) = &self.folder {
            let TargetPath { target, path } = Target::of_path_in(folder, self.volume.clone())?;
            return Ok(Selected { target, folder: Some(path) });
        }

        let file = from.map(std::path::absolute).transpose()?;
        if let Some(folder) = file.as_deref().and_then(Path::parent)
            && Target::try_of_path(folder)?.is_some()
        {
            let TargetPath { target, path } = Target::of_path_in(folder, self.volume.clone())?;
            return Ok(Selected { target, folder: Some(path) });
        }
        Ok(Selected { target: Target::of_volume(self.volume.clone())?, folder: None })
    }
}

/// Returns the `patterns` of a command line, after those of its pattern `file`.
pub(crate) fn collect_patterns(patterns: &[String], file: Option<&Path>) -> Result<Vec<String>> {
    let mut lines = file.map(read_pattern_file).transpose()?.unwrap_or_default();
    lines.extend_from_slice(patterns);
    parse_patterns(&lines)
}

/// Makes a change. If it ends the protection of files, and is not confirmed yet, the user is asked.
pub(crate) fn change_rules(
    target: &Target,
    mut request: ChangeIgnoreRules,
    output: &Output,
) -> Result<ChangedIgnoreRules> {
    if !request.confirmed {
        let preview = ChangeIgnoreRules { dry_run: true, ..request.clone() };
        if let Some(warning) = target.call(&preview, output)?.warning() {
            if !is_interactive() {
                let error = usage(format!("nothing was changed, because {warning}"));
                return Err(error.with_hint("add --yes to confirm that"));
            }
            print_stderr(format_args!("cairn: {warning}"));
            if !ask("Ignore these files?")? {
                return Err(failed("nothing was changed"));
            }
            request.confirmed = true;
        }
    }
    target.call(&request, output)
}

pub(crate) fn ignore(verb: IgnoreVerb, output: &Output) -> Result<()> {
    let (selected, request) = match verb {
        IgnoreVerb::Ls { volume } => return list(volume, output),
        IgnoreVerb::Add { patterns, from, scope } => {
            let add = collect_patterns(&patterns, from.as_deref())?;
            let request = ChangeIgnoreRules { add, confirmed: scope.yes, ..Default::default() };
            (scope.select(from.as_deref())?, request)
        }
        IgnoreVerb::Rm { patterns: remove, scope } => {
            let request = ChangeIgnoreRules { remove, confirmed: scope.yes, ..Default::default() };
            (scope.select(None)?, request)
        }
    };

    let Selected { target, folder } = selected;
    let change = change_rules(&target, ChangeIgnoreRules { folder, ..request }, output)?;
    let mut outcome = change.outcome();
    let changed_rules = [change.added.as_slice(), &change.removed].concat();
    if !changed_rules.is_empty() {
        outcome.lines.extend(table(&changed_rules));
    }
    output.outcome(&change, outcome)
}

fn list(volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let listing = Target::of_volume(volume)?.call(&ListIgnoreRules {}, output)?;
    if listing.rules.is_empty() {
        output.lines(&listing, &[]);
        output.note("no ignore rules; add one with `cairn ignore add node_modules/`");
    } else {
        output.lines(&listing, &table(&listing.rules));
    }
    Ok(())
}

fn table(rules: &[IgnoreRule]) -> Vec<String> {
    let mut table = Table::new(&["PATTERN", "IN", "FILES", "SIZE"]).right_align(&[2, 3]);
    for IgnoreRule { pattern, folder, files, bytes } in rules {
        let size = ByteSize(*bytes).to_string();
        table.row(vec![shown_pattern(pattern), folder.clone(), grouped(*files), size]);
    }
    table.lines()
}
