//! `cairn heal` and `cairn trim`: create missing replicas and release surplus ones.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Args;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::backend::heal::{self, HealReport, Trim};

pub(crate) fn heal(args: Heal, output: &Output) -> Result<(), Failure> {
    let (target, path) = match (args.path, args.volume) {
        (Some(path), None) => {
            let (target, path) = Target::of_path(&path)?;
            (target, Some(path))
        }
        (Some(path), volume) => {
            (Target::of_volume(volume)?, Some(path.as_os_str().as_bytes().to_vec()))
        }
        (None, volume) => (Target::of_volume_or_path(args.mountpoint, volume)?, None),
    };
    let request = heal::Heal { backend: args.backend, path, wait: args.wait };
    print_heal_report(&target.call(&request, output)?, output);
    Ok(())
}

pub(crate) fn trim(target: MountOrVolume, wait: bool, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    print_heal_report(&target.call(&Trim { wait }, output)?, output);
    Ok(())
}

fn print_heal_report(report: &HealReport, output: &Output) {
    output.fields(report, &["scope", "due", "due_bytes", "healed", "left", "eta_s"]);
    for blocked in &report.cannot {
        output.note(&format!("{} pins were left unchanged: {}", blocked.contents, blocked.reason));
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn heal ~/data --wait\n  cairn heal --volume ~/volume --backend disk-b\n  cairn heal --path ~/data/thesis --wait\n\nExits with code 4 and reports the reason if any pins remain below their min."
)]
pub(crate) struct Heal {
    /// Mountpoint, or any path inside the mount.
    pub mountpoint: Option<PathBuf>,
    /// Heal only files that have, or had, a copy on this backend.
    #[arg(long, value_name = "ID", conflicts_with = "path")]
    pub backend: Option<String>,
    /// Heal only files under this path in a mount (with --volume, relative to the volume root).
    #[arg(long, value_name = "PATH", conflicts_with = "mountpoint")]
    pub path: Option<PathBuf>,
    /// Wait until healing finishes or can make no more progress.
    #[arg(long)]
    pub wait: bool,
    /// Volume directory.
    #[arg(long)]
    pub volume: Option<PathBuf>,
}
