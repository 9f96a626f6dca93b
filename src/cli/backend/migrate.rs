//! `cairn migrate`, and the options and report that all replica moves share.
//!
//! A *move* is a background job that transfers replicas between backends. `cairn migrate`,
//! `cairn backend replace` and `cairn backend rebalance` each start one.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{ByteSize, counted};
use cairnfs_replication::machine::plain_reason;
use cairnfs_volume::protocol::operations::backend::migration::{
    self, MigrationReport, RebalanceReport,
};
use clap::Args;

use crate::cli::client::{Target, TargetPath};
use crate::cli::output::Output;
use crate::cli::pins::select::{Scope, resolve_scope};
use crate::cli::pins::text::copies;

/// Describes the state of a move as a sentence.
fn summary(report: &MigrationReport) -> String {
    let job = &report.job;
    let route = match (&job.from, &job.to) {
        (Some(from), Some(to)) => format!("from {from} to {to}"),
        _ => "to emptier backends".to_owned(),
    };

    let moved = format!("{} ({})", copies(job.moved), ByteSize(job.moved_bytes));
    let remaining = format!("{} ({})", copies(job.left), ByteSize(job.left_bytes));
    let replacement = match (&job.from, &job.to) {
        (Some(old), Some(new)) if job.kind == "replace" => Some((old, new)),
        _ => None,
    };
    let is_idle = job.left == 0 && job.moved == 0 && job.waits.is_empty();
    match replacement {
        _ if report.stopped => format!("Stopped moving copies {route}, after {moved}."),
        Some((old, new)) if report.done => {
            format!("Replaced {old} with {new}: moved {moved} and removed {old}.")
        }
        Some((old, new)) => format!(
            "Replacing {old} with {new}: {remaining} to move. {old} is removed once it is empty; \
             `cairn backend replace {old} --wait` follows the progress."
        ),
        None if is_idle => format!("There are no copies to move {route}."),
        None if report.dry_run => format!("Would move {remaining} {route}."),
        None if report.done => format!("Moved {moved} {route}."),
        None => {
            format!("Moving {remaining} {route} in the background; --wait follows the progress.")
        }
    }
}

pub(super) fn print_move_report(report: &MigrationReport, output: &Output) {
    output.sentence(report, &summary(report));
    note_unmoved(report, output);
}

pub(super) fn print_rebalance_report(report: &RebalanceReport, output: &Output) {
    output.lines(report, &[summary(&report.migration)]);
    for id in &report.room_not_known {
        output.note(&format!(
            "{id} was skipped because its capacity is unknown; set it with `cairn backend set \
             {id} capacity=SIZE`"
        ));
    }
    note_unmoved(&report.migration, output);
}

/// Prints, by reason, how many copies will not move and how many have to wait.
fn note_unmoved(report: &MigrationReport, output: &Output) {
    for (reason, count) in &report.job.stays {
        let count = counted(*count, "copy stays", "copies stay");
        output.note(&format!("{count} in place: {}", plain_reason(reason)));
    }

    for (reason, count) in &report.job.waits {
        let count = counted(*count, "copy has", "copies have");
        output.note(&format!("{count} to wait: {}", plain_reason(reason)));
    }

    if report.dry_run {
        output.note("this was a dry run: nothing was changed");
    }
}

/// Runs `cairn migrate`.
pub(crate) fn migrate(args: Migrate, output: &Output) -> Result<()> {
    let Scope { target, path } = match (args.path, args.mountpoint) {
        // An explicit --path keeps the job's scope even at the root, so --stop finds that job.
        (Some(path), mount) => {
            let TargetPath { target, path } = Target::of_path_in(&path, args.volume.or(mount))?;
            Scope { target, path: Some(path) }
        }
        (None, mount) => resolve_scope(mount, args.volume)?,
    };

    let MoveOptions { wait, dry_run, stop } = args.options;
    let from = args.from;
    let to = args.to;
    let request = migration::Migrate { from, to, path, wait, dry_run, stop };
    print_move_report(&target.call(&request, output)?, output);
    Ok(())
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn migrate disk-b disk-c ~/data --dry-run\n  \
        cairn migrate disk-b disk-c ~/data/old --wait\n  \
        cairn migrate disk-b disk-c ~/data --stop\n\n\
        Each new copy is written and verified before the old one is released.\n\
        Copies that a policy requires in their current location are not moved; --wait then exits \
        with code 4.")]
pub(crate) struct Migrate {
    /// ID of the source backend.
    pub from: String,
    /// ID of the destination backend.
    pub to: String,
    /// Mount or volume, or a file or directory in a mount whose copies are moved.
    #[arg(value_name = "PATH")]
    pub mountpoint: Option<PathBuf>,
    /// Move only the copies of files under this path.
    #[arg(long)]
    pub path: Option<PathBuf>,
    #[command(flatten)]
    pub options: MoveOptions,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct MoveOptions {
    /// Wait until nothing is left to move (exit code 4 if progress stalls).
    #[arg(long)]
    pub wait: bool,
    /// Report how many copies and bytes would move without moving them.
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
    /// Cancel the move; copies that have already moved are not moved back.
    #[arg(long, conflicts_with_all = ["wait", "dry_run"])]
    pub stop: bool,
}
