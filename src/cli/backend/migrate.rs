//! `cairn migrate`, and the options that all replica moves share.
//!
//! A *move* is a background job that transfers replicas between backends. `cairn migrate`,
//! `cairn backend replace` and `cairn backend rebalance` each start one.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::operations::backend::migration::{self};
use clap::Args;

use crate::cli::client::{Target, TargetPath};
use crate::cli::output::Output;
use crate::cli::pins::select::{Scope, resolve_scope};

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
    let report = target.call(&request, output)?;
    output.report(&report)?;
    if !(report.done || report.stopped || report.dry_run) {
        output.note("--wait follows the progress");
    }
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
