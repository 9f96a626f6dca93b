//! `cairn versions`, `cairn find` and `cairn diff`: read the history of a volume.
//!
//! The history consists of restore points, snapshots, the trash and backups. The commands select a
//! state of any of them by its name or by a time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_archive::backup::keys::Credentials;
use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{ErrorCode, Result, usage};
use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::input::time::{exact_local_time, local_time, parse_time};
use cairnfs_base::types::{ByteSize, Suggestion, grouped, printable};
use cairnfs_volume::protocol::operations::restore_points::{
    ChangeKind, ChangedPath, CompareTrees, FindNames, FoundName, ListVersions, MAX_CHANGES,
    PathVersion, StateSource,
};
use clap::Args;

use super::args::time::state_selector;
use super::backup::args::PASSPHRASE_VARIABLE;
use super::client::{Target, TargetPath};
use super::output::{Output, or_dash};
use super::table::Table;

/// The keys of the encrypted backup targets that no schedule of the volume can open.
#[derive(Debug, Args)]
pub(super) struct BackupKeys {
    /// File with the private age key of a locked backup target.
    #[arg(long, value_name = "FILE", help_heading = "Encryption")]
    identity: Option<PathBuf>,
    /// File whose first line is the passphrase of a locked backup target [default:
    /// `$CAIRN_BACKUP_PASSPHRASE`].
    #[arg(long, value_name = "FILE", help_heading = "Encryption", conflicts_with = "identity")]
    passphrase_file: Option<PathBuf>,
}

impl BackupKeys {
    pub fn read(&self) -> Result<Credentials> {
        let mut keys =
            Credentials::read(&[], self.identity.as_deref(), self.passphrase_file.as_deref())?;
        if keys.is_empty() {
            keys.passphrase = std::env::var(PASSPHRASE_VARIABLE).ok();
        }
        Ok(keys)
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn versions ~/data/thesis.tex\n  \
        cairn versions ~/data     (every restore point, snapshot and backup)\n\n\
        The path need not exist any more. Pass a name from the column AT to `cairn restore` or \
        `cairn diff`.")]
pub(super) struct Versions {
    /// Path in a mount (with --volume, relative to the volume root) [default: the root].
    path: Option<PathBuf>,
    #[command(flatten)]
    keys: BackupKeys,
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
    /// A time (2h, 2026-11-22T08:00Z), or a name from `cairn versions`.
    from: String,
    /// The same for the later side, or `now`.
    to: String,
    /// Path in a mount (with --volume, relative to the volume root) [default: the root].
    path: Option<PathBuf>,
    /// Maximum number of paths to list.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_CHANGES)))]
    limit: u32,
    #[command(flatten)]
    keys: BackupKeys,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn find invoice\n  \
        cairn find '*.jpg' ~/data/photos\n\n\
        Each path is listed once, with the newest state that has it. Pass the path and the name \
        from the column AT to `cairn restore`.")]
pub(super) struct Find {
    /// A part of a name, or a pattern with *, ? or [] for a whole name; case is ignored.
    pattern: String,
    /// Folder in a mount (with --volume, relative to the volume root) [default: the root].
    folder: Option<PathBuf>,
    /// Maximum number of paths to list.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_CHANGES)))]
    limit: u32,
    #[command(flatten)]
    keys: BackupKeys,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

fn print_notes(notes: &[String], output: &Output) {
    for note in notes {
        output.note(note);
    }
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

    let former_path = version.former_path.as_ref().map(|path| format!(", as {path}"));
    vec![
        version.at.name.clone(),
        exact_local_time(&version.at.time),
        or_dash(version.modified.as_deref().map(local_time)),
        or_dash(version.size.map(ByteSize)),
        content.to_owned(),
        version.at.describe_source() + &former_path.unwrap_or_default(),
    ]
}

pub(super) fn versions(arguments: Versions, output: &Output) -> Result<()> {
    let TargetPath { target, path } =
        Target::of_path_or_root(arguments.path.as_deref(), arguments.volume)?;
    let request = ListVersions { path, keys: arguments.keys.read()?, ..ListVersions::default() };
    let listing = target.call(&request, output)?;
    let mut table =
        Table::new(&["AT", "TIME", "MODIFIED", "SIZE", "CONTENT", "SOURCE"]).right_align(&[3]);
    for version in &listing.versions {
        table.row(version_row(version));
    }
    output.lines(&listing, &table.lines());

    print_notes(&listing.notes, output);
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
    let mut versions = target.call(&ListVersions::default(), output)?.versions;
    versions.retain(|version| version.at.source != StateSource::OtherVolume);
    // The last version is the current tree.
    let [oldest, _, ..] = versions.as_slice() else { return Ok(None) };
    let is_later = parse_time(&oldest.at.time, now).is_ok_and(|oldest| oldest > time);
    Ok(is_later.then(|| oldest.at.name.clone()))
}

pub(super) fn diff(arguments: Diff, output: &Output) -> Result<()> {
    let Diff { from, to, path, limit, keys, volume } = arguments;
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
    let request = CompareTrees { from, to, path, limit, keys: keys.read()? };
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
        comparison.from, comparison.to
    ));

    print_notes(&comparison.notes, output);
    let change_count =
        comparison.added + comparison.removed + comparison.modified + comparison.attributes;
    if change_count > u64::from(limit) {
        output.note("not all of them are listed; raise --limit, or name a subdirectory");
    }
    Ok(())
}

pub(super) fn find(arguments: Find, output: &Output) -> Result<()> {
    let Find { pattern, folder, limit, keys, volume } = arguments;
    let TargetPath { target, path } = Target::of_path_or_root(folder.as_deref(), volume)?;
    let request = FindNames { pattern, path, limit, keys: keys.read()? };
    let found = target.call(&request, output)?;

    let mut table = Table::new(&["PATH", "SIZE", "AT", "TIME", "SOURCE"]).right_align(&[1]);
    for FoundName { path, at, kind, size } in &found.paths {
        let slash = if kind == "directory" { "/" } else { "" };
        table.row(vec![
            format!("{path}{slash}"),
            or_dash(size.map(ByteSize)),
            at.name.clone(),
            exact_local_time(&at.time),
            at.describe_source(),
        ]);
    }
    output.lines(&found, &if found.paths.is_empty() { Vec::new() } else { table.lines() });

    print_notes(&found.notes, output);
    if found.has_more {
        output.note("not all of them are listed; raise --limit, or name a folder");
    } else if found.paths.is_empty() {
        output.note(&format!("no name matches `{}`", printable(&request.pattern)));
    }
    Ok(())
}
