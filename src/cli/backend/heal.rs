//! `cairn heal` and `cairn trim`: create missing replicas and release surplus ones.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Args;
use serde_json::Value;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::released::command::Command;

pub(crate) fn heal(request: Heal, output: &Output) -> Result<(), Failure> {
    let (target, path) = match (request.path, request.volume) {
        (Some(path), None) => {
            let (target, path) = Target::of_path(&path)?;
            (target, Some(path))
        }
        (Some(path), volume) => {
            (Target::of_volume(volume)?, Some(path.as_os_str().as_bytes().to_vec()))
        }
        (None, volume) => (Target::of_volume_or_path(request.mountpoint, volume)?, None),
    };
    let command = Command::Heal { backend: request.backend, path, wait: request.wait };
    print_heal_report(&target.send(&command, output)?, output);
    Ok(())
}

pub(crate) fn trim(target: MountOrVolume, wait: bool, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    print_heal_report(&target.send(&Command::Trim { wait }, output)?, output);
    Ok(())
}

fn print_heal_report(value: &Value, output: &Output) {
    output.fields(value, &["scope", "due", "due_bytes", "healed", "left", "eta_s"]);
    for cannot in value["cannot"].as_array().into_iter().flatten() {
        output.note(&format!(
            "{} contents stay as they are: {}",
            cannot["contents"],
            cannot["reason"].as_str().unwrap_or_default()
        ));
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
