//! `cairn restore`, and the choice about newer names that `cairn backup restore` shares with it.

use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_archive::copy::rules::{NewerNames, mixture_of};
use cairnfs_base::runtime::Directory;
use cairnfs_base::types::Suggestion;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_volume::protocol::operations::restore_points::{
    ExportVersion, RestorePath, RestoredPath,
};
use cairnfs_volume::protocol::outcome::Report;
use clap::Args;

use super::args::path::expand_home;
use super::args::time::{check_time_zone, state_selector};
use super::client::{Target, TargetPath, is_same_directory, mount_containing};
use super::output::{Output, ask_for_text, is_interactive, shown};
use super::timeline::BackupKeys;

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn restore ~/data/thesis     (it was deleted)\n  \
        cairn restore ~/data/thesis.tex --at 2h --to ~/data/thesis-old.tex\n  \
        cairn restore ~/data --at '2026-11-22 09:00 +01:00' --delete\n\n\
        Without --to, files that differ are replaced. A restore point of the current state is \
        created first, so that this can be undone. `cairn diff TIME now PATH` shows what would \
        change.")]
pub(super) struct Restore {
    /// Path in a mount (with --volume, relative to the volume root); need not exist any more.
    path: PathBuf,
    /// A time, or a name from `cairn versions` [default: the last version of a deleted path].
    #[arg(long, value_name = "TIME|NAME")]
    at: Option<String>,
    /// Restore to this new path, and replace nothing. Without --volume, it may be outside the volume.
    #[arg(long, value_name = "DEST")]
    to: Option<PathBuf>,
    /// Also delete the files that did not exist then.
    #[arg(long, conflicts_with_all = ["to", "keep_newer", "only_deleted"], requires = "at")]
    delete: bool,
    /// Keep the files that did not exist then, even if others are replaced.
    #[arg(long, conflicts_with = "to")]
    keep_newer: bool,
    /// Bring back only what no longer exists, and replace nothing.
    #[arg(long, conflicts_with = "to")]
    only_deleted: bool,
    /// Replace only the files that were last changed before this time, and so keep later work.
    #[arg(long, value_name = "TIME", requires = "keep_newer")]
    changed_before: Option<String>,
    #[command(flatten)]
    keys: BackupKeys,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

/// Asks what becomes of the newer names that `mixture` describes, if there is a terminal.
pub(super) fn ask_about_newer(mixture: &str, output: &Output) -> Result<NewerNames> {
    if output.is_json() || !is_interactive() {
        return Ok(NewerNames::Undecided);
    }

    let question = format!("cairn: {mixture}\nDelete the newer names, keep them, or stop? [d/k/S]");
    let answer = ask_for_text(&question)?.unwrap_or_default();
    Ok(match answer.to_lowercase().as_str() {
        "d" | "delete" => NewerNames::Delete,
        "k" | "keep" => NewerNames::Keep,
        _ => NewerNames::Undecided,
    })
}

/// Returns the command that takes `path` back to the restore point `undo_point`.
pub(super) fn undo_command(path: &Path, undo_point: &str) -> Suggestion {
    Suggestion::cairn("restore").path(path).words("--at").arg(undo_point).words("--delete")
}

/// Resolves a second path argument, which must be in the same volume as the first.
pub(super) fn destination(
    source: &Target,
    to: Option<&Path>,
    volume: Option<PathBuf>,
) -> Result<Option<Vec<u8>>> {
    let Some(to) = to else { return Ok(None) };
    let TargetPath { target, path: to } = Target::of_destination(to, volume)?;
    if target.volume() != source.volume() {
        return Err(usage("the destination must be in the same volume; copy it from there"));
    }
    Ok(Some(to))
}

/// Has the volume copy a version to the path `to`, which is outside of it.
fn copy_out(
    target: &Target,
    request: RestorePath,
    to: &Path,
    output: &Output,
) -> Result<RestoredPath> {
    let destination = shown(to);
    if to.symlink_metadata().is_ok() {
        return Err(usage(format!(
            "{destination} already exists and is not replaced; choose a new path"
        )));
    }

    let open_parent = || Directory::open(std::path::absolute(to)?.parent().unwrap_or(to));
    let parent = open_parent()
        .map_err(|error| failed(format!("cannot restore to {destination}: {error}")))?;
    let RestorePath { path, at, keys, .. } = request;
    let to = to.as_os_str().as_bytes().to_vec();
    target.call(
        &ExportVersion { path, at, directory_fd: parent.as_fd().as_raw_fd(), to, keys },
        output,
    )
}

/// Restores within the volume. If that needs a choice about newer names, a terminal asks for it.
fn restore_in_volume(
    target: &Target,
    request: RestorePath,
    output: &Output,
) -> Result<RestoredPath> {
    let refusal = match target.call(&request, output) {
        Err(refusal) => refusal,
        restored => return restored,
    };
    match mixture_of(&refusal).map(|mixture| ask_about_newer(mixture, output)).transpose()? {
        Some(NewerNames::Delete) => target.call(&RestorePath { delete: true, ..request }, output),
        Some(NewerNames::Keep) => target.call(&RestorePath { keep_newer: true, ..request }, output),
        Some(NewerNames::Undecided) | None => Err(refusal),
    }
}

/// Returns `to` if it is outside the volume of `target`.
fn outside_path(target: &Target, to: &Path) -> Result<Option<PathBuf>> {
    let to = expand_home(to.to_owned()).map_err(usage)?;
    let is_outside = mount_containing(&to)?
        .is_none_or(|mounted| !is_same_directory(&mounted.volume, target.volume()));
    Ok(is_outside.then_some(to))
}

pub(super) fn restore(arguments: Restore, output: &Output) -> Result<()> {
    let Restore {
        path: path_argument,
        at,
        to,
        delete,
        keep_newer,
        only_deleted,
        changed_before,
        keys,
        volume,
    } = arguments;
    let TargetPath { target, path } = Target::of_destination(&path_argument, volume.clone())?;
    let at = at.map(|at| state_selector(&target, &at, output)).transpose()?;
    check_time_zone(changed_before.as_deref())?;
    let request = RestorePath {
        path,
        at,
        to: None,
        delete,
        keep_newer,
        only_deleted,
        changed_before,
        keys: keys.read()?,
    };

    // With `--volume`, the destination is always a path in that volume.
    let outside = to.as_deref().filter(|_| volume.is_none()).map(|to| outside_path(&target, to));
    let restored = if let Some(to) = outside.transpose()?.flatten() {
        copy_out(&target, request, &to, output)?
    } else {
        let to = destination(&target, to.as_deref(), volume.clone())?;
        restore_in_volume(&target, RestorePath { to, ..request }, output)?
    };

    let mut outcome = restored.outcome();
    if let Some(undo_point) = restored.undo_point() {
        let undo = undo_command(&path_argument, undo_point);
        let undo = if volume.is_some() { undo.on(target.volume()) } else { undo };
        outcome.lines.push(format!("To undo this: {}", undo.line()));
    }
    output.outcome(&restored, outcome)
}
