//! `cairn heal` and `cairn trim`: create missing replicas and release surplus ones.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::operations::backend::heal::{self, Trim};
use clap::Args;

use crate::cli::args::target::MountOrVolume;
use crate::cli::output::Output;
use crate::cli::pins::select::{Scope, resolve_scope};

/// Runs `cairn heal`.
pub(crate) fn heal(args: Heal, output: &Output) -> Result<()> {
    let Scope { target, path } = resolve_scope(args.path.or(args.mountpoint), args.volume)?;
    let request =
        heal::Heal { backend: args.backend, path, wait: args.wait, off_machine: args.off_machine };
    output.report(&target.call(&request, output)?)
}

/// Runs `cairn trim`.
pub(crate) fn trim(target: MountOrVolume, wait: bool, output: &Output) -> Result<()> {
    let Scope { target, path } = resolve_scope(target.mountpoint, target.volume)?;
    if path.is_some() {
        output.note("trimming applies to the whole volume, not only to that path");
    }

    output.report(&target.call(&Trim { wait }, output)?)
}

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn heal ~/data --wait\n  \
        cairn heal ~/data --backend disk-b\n  \
        cairn heal ~/data/thesis --wait\n\n\
        Exits with code 4 and reports the reason if any file stays below its minimum. With --wait, \
        it does so too if a backend that should get a copy cannot take it.")]
pub(crate) struct Heal {
    /// Mount or volume to heal, or a file or directory in a mount.
    #[arg(value_name = "PATH")]
    pub mountpoint: Option<PathBuf>,
    /// Heal only files that have, or had, a copy on this backend.
    #[arg(long, value_name = "ID", conflicts_with = "path")]
    pub backend: Option<String>,
    /// The same as the PATH argument.
    #[arg(long, value_name = "PATH", conflicts_with = "mountpoint")]
    pub path: Option<PathBuf>,
    /// Also upload the files that an earlier release left without a copy off this machine.
    #[arg(long, conflicts_with_all = ["backend", "path"])]
    pub off_machine: bool,
    /// Wait until healing finishes or can make no more progress.
    #[arg(long)]
    pub wait: bool,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}
