//! `cairn versions`, `cairn diff` and `cairn restore`: go back to an earlier state.
//!
//! The volume keeps earlier states of its tree as restore points, which it creates
//! automatically, and as snapshots. The commands select one by its name or by a time. A restore
//! within the volume is done by the volume; one to a path outside is copied out by this process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{ErrorCode, Result, damaged, usage};
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::input::time::{exact_local_time, local_time, parse_time};
use cairnfs_base::types::{ByteSize, Suggestion, counted, grouped};
use cairnfs_volume::protocol::operations::restore_points::{
    ChangeKind, ChangedPath, CompareTrees, ListVersions, LocateVersion, MAX_CHANGES, Moment,
    PathVersion, RestorePath, RestoredPath,
};
use clap::Args;

use super::args::path::expand_home;
use super::args::time::state_selector;
use super::client::{Target, TargetPath, is_same_directory, mount_containing};
use super::output::{Output, or_dash};
use super::restore_outside::copy_out;
use super::table::Table;

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn versions ~/data/thesis.tex\n  \
        cairn versions ~/data     (every restore point and snapshot)\n\n\
        The path need not exist any more. Pass a name from the column AT to `cairn restore` or \
        `cairn diff`.")]
pub(super) struct Versions {
    /// Path in a mount (with --volume, relative to the volume root) [default: the root].
    path: Option<PathBuf>,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn diff 2h now ~/data\n  \
        cairn diff before-upgrade daily-17 ~/data/thesis\n\n\
        + is added, - removed, M modified, and A has other attributes. A time needs an offset \
        if UTC and local time select different states.")]
pub(super) struct Diff {
    /// A time (2h, 2026-11-22T08:00Z), or the name of a restore point or snapshot.
    from: String,
    /// The same for the later side, or `now`.
    to: String,
    /// Path in a mount (with --volume, relative to the volume root) [default: the root].
    path: Option<PathBuf>,
    /// Maximum number of paths to list.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_CHANGES)))]
    limit: u32,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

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
    /// A time, or the name of a restore point or snapshot [default: the last one that has the path].
    #[arg(long, value_name = "TIME|NAME")]
    at: Option<String>,
    /// Restore to this new path, which may be outside the volume, and replace nothing.
    #[arg(long, value_name = "DEST")]
    to: Option<PathBuf>,
    /// Also delete the files that did not exist then.
    #[arg(long, conflicts_with = "to", requires = "at")]
    delete: bool,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

fn describe_moment(moment: &Moment) -> String {
    format!("{} ({})", exact_local_time(&moment.time), moment.name)
}

/// Returns the cells of one version in the table of `cairn versions`.
fn version_row(version: &PathVersion) -> Vec<String> {
    let content = match (&version.cid, version.kind.as_str()) {
        (Some(_), _) if !version.restorable => "no longer stored",
        (Some(cid), _) => cid,
        (None, "file") => "empty",
        (None, _) if version.incomplete => "directory; some files may no longer be stored",
        (None, kind) => kind,
    };

    vec![
        version.at.name.clone(),
        exact_local_time(&version.at.time),
        or_dash(version.modified.as_deref().map(local_time)),
        or_dash(version.size.map(ByteSize)),
        content.to_owned(),
    ]
}

pub(super) fn versions(arguments: Versions, output: &Output) -> Result<()> {
    let TargetPath { target, path } =
        Target::of_path_or_root(arguments.path.as_deref(), arguments.volume)?;
    let listing = target.call(&ListVersions { path }, output)?;
    let mut table = Table::new(&["AT", "TIME", "MODIFIED", "SIZE", "CONTENT"]).right_align(&[3]);
    for version in &listing.versions {
        table.row(version_row(version));
    }
    output.lines(&listing, &table.lines());

    if listing.interval_s == 0 {
        output.note(
            "automatic restore points are off; turn them on with `cairn config set \
             restore_points.interval_s=5m`",
        );
    } else if listing.versions.len() == 1 {
        let interval = format_duration(Duration::from_secs(listing.interval_s));
        output.note(&format!("no earlier version; restore points are {interval} apart"));
    }

    Ok(())
}

fn change_line(changed: &ChangedPath) -> String {
    let mark = match changed.change {
        ChangeKind::Added => '+',
        ChangeKind::Removed => '-',
        ChangeKind::Modified => 'M',
        ChangeKind::Attributes => 'A',
    };
    format!("{mark} {}", changed.path)
}

/// Returns the name of the oldest saved state, if `text` is a time before it.
fn oldest_state_after(target: &Target, text: &str, output: &Output) -> Result<Option<String>> {
    let now = SystemClock.now();
    let Ok(time) = parse_time(text, now) else { return Ok(None) };
    let versions = target.call(&ListVersions { path: Vec::new() }, output)?.versions;
    // The last version is the current tree.
    let [oldest, _, ..] = versions.as_slice() else { return Ok(None) };
    let is_later = parse_time(&oldest.at.time, now).is_ok_and(|oldest| oldest > time);
    Ok(is_later.then(|| oldest.at.name.clone()))
}

pub(super) fn diff(arguments: Diff, output: &Output) -> Result<()> {
    let Diff { from, to, path, limit, volume } = arguments;
    // A snapshot may be named like a directory, so a bare name is a path only if nothing else
    // selects a volume.
    let is_path = || to.contains('/') || Target::of_volume(volume.clone()).is_err();
    if path.is_none() && Path::new(&to).exists() && is_path() {
        let command = Suggestion::cairn("diff").arg(&from).words("now").path(&to);
        return Err(usage("the second time is missing").with_hint(format!("run {command}")));
    }

    let TargetPath { target, path } = Target::of_path_or_root(path.as_deref(), volume)?;
    let from = state_selector(&target, &from, output)?;
    let to = state_selector(&target, &to, output)?;
    let request = CompareTrees { from, to, path, limit };
    // A time before the oldest restore point is not found, and is replaced by that point.
    let comparison = match target.call(&request, output) {
        Err(failure) if failure.code == ErrorCode::NotFound => {
            let from = oldest_state_after(&target, &request.from, output)?.ok_or(failure)?;
            let comparison = target.call(&CompareTrees { from, ..request }, output)?;
            output.note("no restore point is that old, so the comparison starts at the oldest one");
            comparison
        }
        comparison => comparison?,
    };

    output.lines(&comparison, &comparison.changes.iter().map(change_line).collect::<Vec<_>>());
    let added = grouped(comparison.added);
    let removed = grouped(comparison.removed);
    let modified = grouped(comparison.modified);
    let attributes = grouped(comparison.attributes);
    output.note(&format!(
        "from {} to {}: {added} added, {removed} removed, {modified} modified, {attributes} with \
         other attributes",
        describe_moment(&comparison.from),
        describe_moment(&comparison.to)
    ));

    let change_count =
        comparison.added + comparison.removed + comparison.modified + comparison.attributes;
    if change_count > u64::from(limit) {
        output.note("not all of them are listed; raise --limit, or name a subdirectory");
    }
    Ok(())
}

/// Describes a restore, except for how to undo it.
pub(super) fn restored_lines(restored: &RestoredPath) -> Vec<String> {
    let path = &restored.path;
    let from = describe_moment(&restored.from);
    let is_unchanged =
        restored.files + restored.directories + restored.removed + restored.lost_files == 0;
    let summary = if is_unchanged && restored.blocked == 0 {
        format!("{path} already has every file that it had at {from}.")
    } else {
        let files = counted(restored.files, "file", "files");
        format!("Restored {path} as of {from}: {files}, {}.", ByteSize(restored.bytes))
    };

    let mut lines = vec![summary];
    if restored.replaced > 0 {
        let files = counted(restored.replaced, "existing file", "existing files");
        lines.push(format!("Replaced {files}."));
    }
    if restored.removed > 0 {
        let names = counted(restored.removed, "newer name", "newer names");
        lines.push(format!("Deleted {names}."));
    }
    if restored.kept > 0 {
        let names = counted(restored.kept, "newer name", "newer names");
        lines.push(format!("Kept {names}; --delete removes them."));
    }
    if restored.blocked > 0 {
        let directories = counted(restored.blocked, "directory", "directories");
        lines.push(format!("Kept {directories} in place of a file; --delete replaces them."));
    }
    lines
}

/// Fails if a restore had to leave out files.
pub(super) fn restore_outcome(restored: &RestoredPath) -> Result<()> {
    if restored.lost_files == 0 {
        return Ok(());
    }

    let hint = match restored.unreachable_files {
        0 => "look for them in a backup",
        _ => "attach that backend, and restore again",
    };
    let outcome = match restored.files {
        0 => "no file was restored",
        _ => "everything else was restored",
    };

    let problem = format!("{}; {outcome}\n  {}", restored.omission(), restored.lost.join("\n  "));
    Err(damaged(problem).with_hint(hint))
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

pub(super) fn restore(arguments: Restore, output: &Output) -> Result<()> {
    let Restore { path: path_argument, at, to, delete, volume } = arguments;
    let TargetPath { target, path } = Target::of_destination(&path_argument, volume.clone())?;
    let at = at.map(|at| state_selector(&target, &at, output)).transpose()?;

    // With `--volume`, the destination is always a path in that volume. Without it, it may be
    // outside, and this process then copies the files there.
    if volume.is_none()
        && let Some(to) = to.as_deref()
    {
        let to = expand_home(to.to_owned()).map_err(usage)?;
        let mounted = mount_containing(&to)?;
        let is_outside =
            mounted.is_none_or(|mounted| !is_same_directory(&mounted.volume, target.volume()));
        if is_outside {
            let restored = copy_out(&target, &LocateVersion { path, at }, &to, output)?;
            output.lines(&restored, &restored_lines(&restored));
            return restore_outcome(&restored);
        }
    }

    let to = destination(&target, to.as_deref(), volume.clone())?;
    let restored = target.call(&RestorePath { path, at, to, delete }, output)?;
    let mut lines = restored_lines(&restored);
    if let Some(undo_point) = &restored.undo
        && restored.replaced + restored.removed > 0
    {
        let undo = Suggestion::cairn("restore")
            .path(&path_argument)
            .words("--at")
            .arg(undo_point)
            .words("--delete");
        let undo = if volume.is_some() { undo.on(target.volume()) } else { undo };
        lines.push(format!("To undo this: {}", undo.line()));
    }

    output.lines(&restored, &lines);
    restore_outcome(&restored)
}
