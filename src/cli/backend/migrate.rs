//! `cairn migrate`, and the options and report that all replica moves share.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Args;

use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::backend::migration::{self, MigrationReport, RebalanceReport};
use crate::protocol::operations::status::report::Move;

const SHOWN_FIELDS: [&str; 5] = ["what", "moved", "moved_bytes", "left", "left_bytes"];

pub(super) fn print_move_report(report: &MigrationReport, output: &Output) {
    output.fields(report, &SHOWN_FIELDS);
    note_unmoved(&report.job, output);
}

pub(super) fn print_rebalance_report(report: &RebalanceReport, output: &Output) {
    output.fields(report, &SHOWN_FIELDS);
    for id in &report.room_not_known {
        output.note(&format!("{id} was skipped because it does not report its capacity"));
    }
    note_unmoved(&report.migration.job, output);
}

fn note_unmoved(job: &Move, output: &Output) {
    for (counts, verb) in [(&job.stays, "were not moved"), (&job.waits, "are waiting")] {
        for (reason, count) in counts {
            output.note(&format!("{count} pins {verb}: {reason}"));
        }
    }
}

pub(crate) fn migrate(args: Migrate, output: &Output) -> Result<(), Failure> {
    let (target, path) = match (args.path, args.volume) {
        (Some(path), None) => {
            let (target, path) = Target::of_path(&path)?;
            (target, Some(path))
        }
        (Some(path), volume) => {
            (Target::of_volume(volume)?, Some(path.as_os_str().as_bytes().to_vec()))
        }
        (None, volume) => (Target::of_volume(volume)?, None),
    };
    let MoveOptions { wait, dry_run, stop } = args.options;
    let (from, to) = (args.from, args.to);
    let request = migration::Migrate { from, to, path, wait, dry_run, stop };
    print_move_report(&target.call(&request, output)?, output);
    Ok(())
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn migrate disk-b disk-c --dry-run --volume ~/volume\n  cairn migrate disk-b disk-c --path ~/data/old --wait\n  cairn migrate disk-b disk-c --stop --volume ~/volume\n\nEach new copy is written and verified before the old one is released.\nCopies that a policy requires in their current location are not moved."
)]
pub(crate) struct Migrate {
    /// ID of the source backend.
    pub from: String,
    /// ID of the destination backend.
    pub to: String,
    /// Move only files under this path in a mount (with --volume, relative to the volume root).
    #[arg(long)]
    pub path: Option<PathBuf>,
    #[command(flatten)]
    pub options: MoveOptions,
    /// Volume directory.
    #[arg(long)]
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
