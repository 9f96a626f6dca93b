//! `cairn conflict`: lists, compares and resolves diverged copies of a volume.
//!
//! A conflict arises when two machines have changed the same volume. The sides are never merged:
//! the user compares them, can mount the other side to copy files from it, and then keeps one.

use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use cairnfs_admin::conflict::keep_theirs;
use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, counted, grouped, named_path};
use cairnfs_volume::identity::Lock;
use cairnfs_volume::protocol::operations::conflict::{
    AdoptConflict, CheckoutConflict, CompareConflict, Comparison, Difference, DiscardConflict,
    ListConflicts,
};
use cairnfs_volume::protocol::operations::status::cluster::GetCluster;
use cairnfs_volume::protocol::operations::status::safety::ConflictSummary;
use clap::{Subcommand, ValueEnum};

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::table::Table;
use crate::daemon::cluster::join::refuse_outside_cluster;

#[derive(Debug, Subcommand)]
pub(crate) enum ConflictVerb {
    /// List the unresolved conflicts.
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// List what differs between the two sides, or mount the other side to copy files from it.
    #[command(after_help = "\
            Examples:\n  \
            cairn conflict show ~/data\n  \
            cairn conflict show ~/data --mount ~/theirs\n  \
            cp -a ~/theirs/report.txt ~/data/ && cairn umount ~/theirs")]
    Show {
        #[command(flatten)]
        target: MountOrVolume,
        /// Conflict ID, if there are several.
        #[arg(long)]
        id: Option<String>,
        /// Compare only this path, relative to the volume root.
        #[arg(long, conflicts_with = "mount")]
        path: Option<PathBuf>,
        /// List at most this many differences.
        #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
        limit: u32,
        /// Mount the other side read-only at this directory.
        #[arg(long, value_name = "DIR")]
        mount: Option<PathBuf>,
    },
    /// Keep one side. Garbage collection later deletes what only the other side has.
    #[command(after_help = "\
            Examples:\n  \
            cairn conflict resolve ~/data --keep mine\n  \
            cairn conflict resolve --volume ~/volume --keep theirs     (unmount first, except in \
            a cluster)")]
    Resolve {
        #[command(flatten)]
        target: MountOrVolume,
        /// Conflict ID, if there are several.
        #[arg(long)]
        id: Option<String>,
        /// The side to keep.
        #[arg(long, ignore_case = true)]
        keep: Side,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Side {
    /// Keep the files of this volume directory.
    Mine,
    /// Replace the local files with the other side's.
    Theirs,
}

pub(crate) fn conflict(verb: ConflictVerb, output: &Output) -> Result<()> {
    let select_volume =
        |target: MountOrVolume| Target::of_volume_or_path(target.mountpoint, target.volume);
    match verb {
        ConflictVerb::Ls { target } => {
            list(&select_volume(target)?, output)?;
        }
        ConflictVerb::Show { target, id, mount: Some(mountpoint), .. } => {
            let volume = select_volume(target)?.call(&CheckoutConflict { id }, output)?.volume;
            crate::cli::mount::command::mount_read_only(volume, mountpoint, output)?;
        }
        ConflictVerb::Show { target, id, path, limit, .. } => {
            let path = path.unwrap_or_default().into_os_string().into_vec();
            let request = CompareConflict { id, path, limit: limit as usize };
            let comparison = select_volume(target)?.call(&request, output)?;
            output.lines(&comparison, &describe_differences(&comparison));
        }
        ConflictVerb::Resolve { target, id, keep } => {
            resolve(&select_volume(target)?, id, keep, output)?;
        }
    }

    Ok(())
}

/// Prints the unresolved conflicts, and the changes that former leaders of a cluster left behind.
fn list(target: &Target, output: &Output) -> Result<()> {
    let listing = target.call(&ListConflicts {}, output)?;
    let mut lines = match listing.conflicts.as_slice() {
        [] => vec!["The volume has no conflict.".to_owned()],
        conflicts => conflict_table(conflicts),
    };
    if !listing.leftovers.is_empty() {
        let heading = "Former leaders left unacknowledged changes, which expire:";
        lines.extend([String::new(), heading.to_owned()]);
        lines.extend(conflict_table(&listing.leftovers));
    }
    output.lines(&listing, &lines);
    Ok(())
}

/// Resolves a conflict in favour of one side. Outside a cluster, taking the other side's files needs
/// the volume unmounted.
fn resolve(target: &Target, id: Option<String>, keep: Side, output: &Output) -> Result<()> {
    let resolution = match keep {
        Side::Mine => target.call(&DiscardConflict { id }, output)?,
        Side::Theirs if !Lock::is_held(target.volume()) => {
            refuse_outside_cluster(target.volume())?;
            keep_theirs(target.volume(), id.as_ref())?
        }
        Side::Theirs if is_in_cluster(target, output) => {
            target.call(&AdoptConflict { id }, output)?
        }
        Side::Theirs => {
            let dir = named_path(target.volume());
            let hint = format!("unmount it, then run this command with --volume {}", dir.display());
            return Err(busy("cannot replace the files of a mounted volume").with_hint(hint));
        }
    };

    let action = match keep {
        Side::Mine => "kept this volume's files",
        Side::Theirs => "replaced this volume's files with the other side's",
    };
    let added = match resolution.snapshots.as_slice() {
        [] => String::new(),
        names => format!(" Added its snapshots: {}.", names.join(", ")),
    };
    output.sentence(&resolution, &format!("Resolved conflict {}: {action}.{added}", resolution.id));
    Ok(())
}

fn is_in_cluster(target: &Target, output: &Output) -> bool {
    matches!(target.call(&GetCluster {}, output), Ok(Some(_)))
}

fn conflict_table(conflicts: &[ConflictSummary]) -> Vec<String> {
    let mut table =
        Table::new(&["ID", "LAST WRITTEN", "FILES", "SIZE", "STATE"]).right_align(&[2, 3]);
    for conflict in conflicts {
        table.row(vec![
            conflict.id.clone(),
            local_time(&conflict.written),
            grouped(conflict.files),
            ByteSize(conflict.bytes).to_string(),
            if conflict.readable { "readable" } else { "damaged" }.to_owned(),
        ]);
    }

    table.lines()
}

/// Describes the other side of a conflict in one line.
pub(crate) fn describe(conflict: &ConflictSummary) -> String {
    format!(
        "{}  last written {}, {}, {}{}",
        conflict.id,
        local_time(&conflict.written),
        counted(conflict.files, "file", "files"),
        ByteSize(conflict.bytes),
        if conflict.readable { "" } else { ", damaged" }
    )
}

/// Returns one line for each listed difference, and counts those that `--limit` has left out.
fn describe_differences(comparison: &Comparison) -> Vec<String> {
    let label = |difference| match difference {
        Difference::OnlyMine => "only mine",
        Difference::OnlyTheirs => "only theirs",
        Difference::Content => "content",
        Difference::Attributes => "attributes",
    };

    let mut lines = Vec::new();
    for entry in &comparison.differences {
        lines.push(format!("{:12} {}", label(entry.difference), entry.path));
    }

    let unlisted = comparison.total - lines.len() as u64;
    if unlisted > 0 {
        lines.push(format!("and {} more; use --path or --limit", grouped(unlisted)));
    } else if lines.is_empty() {
        lines.push("Names, contents, owners and modes are equal.".to_owned());
    }
    lines
}
