//! `cairn car extract` and `cairn car ls --paths`: use an archive like a tar file.
//!
//! Neither command needs a volume. Both tolerate a damaged archive: they process every intact file,
//! name the paths that the damage affects, and then fail.

use std::path::PathBuf;

use cairnfs_archive::extract::{self, Options};
use cairnfs_archive::{Archive, Step, Tolerance, Tree};
use cairnfs_base::types::error::{Error, Result, damaged, failed, not_found, usage};
use cairnfs_base::types::{ByteSize, FileKind, counted, printable, printable_path};
use cairnfs_volume::protocol::outcome::restores::require_attributes;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde::Serialize;

use super::files::{print_problems, salvage_outcome};
use super::read::Inputs;
use crate::cli::args::path::expand_home;
use crate::cli::backup::args::path_in_backup;
use crate::cli::backup::command::with_progress;
use crate::cli::exit::termination_flag;
use crate::cli::output::{Output, line, print_stderr, shown};

#[derive(Debug, Args)]
#[command(
    override_usage = "cairn car extract [OPTIONS] <FILE>... --to <DIR> [PATH]...",
    after_help = "Examples:\n  cairn car extract backup.car --to restored\n  cairn car extract \
                  backup.car --to restored photos/2020 notes.txt\n  ssh host cat backup.car.zst | \
                  cairn car extract - --to restored"
)]
struct ClapArguments {
    /// Archives to read as one, or directories of them; `-` for standard input. They may be
    /// compressed with zstd or gzip. After --to: the only paths to extract.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Directory to extract into; created if it does not exist.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Extract this CID instead of the roots that the archives name. May be repeated.
    #[arg(long, value_name = "CID")]
    root: Vec<String>,
    /// Replace existing files, instead of keeping and naming them.
    #[arg(long)]
    overwrite: bool,
}

/// The positional arguments before `--to` are archives, and those after it paths. The first is always
/// an archive.
#[derive(Debug)]
pub(in crate::cli) struct ExtractArguments {
    /// The arguments as clap has parsed them, except that `files` holds only the archives.
    flags: ClapArguments,
    /// The paths to extract, or empty for all of them.
    paths: Vec<PathBuf>,
}

impl FromArgMatches for ExtractArguments {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = ClapArguments::from_arg_matches(matches)?;
        let positions = matches.indices_of("files").into_iter().flatten();
        let files_before_to =
            positions.filter(|position| Some(*position) < matches.index_of("to")).count();
        let archive_count = files_before_to.max(1).min(flags.files.len());
        let paths = flags.files.split_off(archive_count);
        Ok(Self { flags, paths })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|arguments| *self = arguments)
    }
}

impl Args for ExtractArguments {
    fn augment_args(command: Command) -> Command {
        ClapArguments::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        ClapArguments::augment_args_for_update(command)
    }
}

fn print_warning(archive: &Archive, output: &Output) {
    if let Some(warning) = archive.warning() {
        output.note(&format!("warning: {}", printable(&warning)));
    }
}

pub(super) fn extract(arguments: &ExtractArguments, output: &Output) -> Result<()> {
    let ExtractArguments { flags, paths } = arguments;
    let destination = expand_home(flags.to.clone()).map_err(usage)?;
    let inputs = Inputs { files: &flags.files, roots: &flags.root };

    // A compressed archive is first decompressed to a temporary copy, which is as large as the
    // extracted files. It is therefore put on the destination's disk.
    let absolute = std::path::absolute(&destination).map_err(usage)?;
    let copy_dir = absolute.ancestors().find(|ancestor| ancestor.is_dir());
    let loaded = inputs.read(Tolerance::Damage, copy_dir, output)?;
    let tree = Tree::of(&loaded.archive).map_err(|error| inputs.failure(&error))?;
    print_warning(&loaded.archive, output);

    let paths = paths.iter().map(|path| path_in_backup(path)).collect();
    let options = Options { destination, paths, overwrite: flags.overwrite };
    // A signal ends the extraction by an error, so that the incomplete file is deleted.
    let terminated = termination_flag()?;
    let extracted = with_progress(output, Some(&terminated), |progress| {
        extract::extract(&tree, &options, progress)
    })?;

    let files = counted(extracted.files, "file", "files");
    let to = shown(&options.destination);
    let mut lines = vec![format!("Extracted {files} ({}) to {to}.", ByteSize(extracted.bytes))];
    if extracted.unchanged > 0 {
        lines.push(format!(
            "{} already right.",
            counted(extracted.unchanged, "file was", "files were")
        ));
    }
    output.lines(&extracted, &lines);
    print_problems("warning:", &extracted.warnings, output);
    print_problems("cannot create", &extracted.failed, output);

    let not_found_error = absent_paths_error(&extracted.not_found);
    // Only one error is returned, so absent paths become a note if there is a worse one.
    let has_worse_error = extracted.damaged.count > 0 || extracted.failed.count > 0;
    if has_worse_error && let Some(error) = &not_found_error {
        output.note(&error.to_string());
    }

    let state_of_other_files = if extracted.failed.count > 0 { "intact" } else { "extracted" };
    salvage_outcome(&extracted.damaged, state_of_other_files, output)?;

    if extracted.failed.count > 0 {
        return Err(failed(format!(
            "{} not created",
            counted(extracted.failed.count, "path was", "paths were")
        )));
    }
    not_found_error.map_or_else(|| require_attributes(extracted.unset_attributes), Err)
}

/// Returns the error for the requested `paths` that the archive lacks, if there are any.
fn absent_paths_error(paths: &[String]) -> Option<Error> {
    if paths.is_empty() {
        return None;
    }
    let error = not_found(format!("the archive has no `{}`", paths.join("`, no `")));
    Some(error.with_hint("`cairn car ls --paths` lists what it has"))
}

/// A row of `cairn car ls --paths --json`. The fields are sorted, like the keys of all JSON output.
#[derive(Serialize)]
struct PathRow {
    /// The CID of a file that is not empty.
    cid: Option<String>,
    kind: &'static str,
    path: String,
    size: u64,
}

/// Prints one path on each line, or one JSON object.
pub(super) fn list_paths(inputs: &Inputs<'_>, output: &Output) -> Result<()> {
    let loaded = inputs.read(Tolerance::Damage, None, output)?;
    let tree = Tree::of(&loaded.archive).map_err(|error| inputs.failure(&error))?;
    print_warning(&loaded.archive, output);

    let mut damaged_paths = 0;
    // The visitor must return an id for each entry that it creates. A listing creates none, so it
    // always returns 0.
    let walk_result = tree.walk_files(&mut |step| {
        let (path, node, dag) = match step {
            Step::Make { path, node, dag, .. } | Step::Link { path, original: node, dag, .. } => {
                (path, node, dag)
            }
            Step::Lost { path, reason } => {
                let path = printable_path(&path.to_bytes());
                let path = if path.is_empty() { "." } else { path.as_str() };
                print_stderr(format_args!("cairn: damaged: {path}: {}", printable(&reason)));
                damaged_paths += 1;
                return Ok(0);
            }
            Step::Filled { .. } => return Ok(0),
        };

        let path = printable_path(&tree.file_path(&path, node.kind));
        let link = node.content.map(|content| content.link);
        let row = PathRow {
            cid: dag.or(link.map(|link| link.cid)).map(|id| id.to_string()),
            kind: node.kind.as_str(),
            path,
            size: link.map_or(0, |link| link.size),
        };

        if !row.path.is_empty() && !output.printed_json(&row) {
            let slash = if node.kind == FileKind::Directory { "/" } else { "" };
            line(&format!("{}{slash}", row.path));
        }
        Ok(0)
    });
    walk_result.map_err(|error| inputs.failure(&error))?;

    if damaged_paths > 0 {
        let paths = counted(damaged_paths, "path", "paths");
        return Err(damaged(format!("damage affects {paths}; the listed ones are intact")));
    }
    Ok(())
}
