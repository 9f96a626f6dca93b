//! Arguments that select the volume for a subcommand.

use std::path::PathBuf;

use clap::Args;

/// Help for the positional argument that names a volume.
pub(crate) const MOUNT_HELP: &str =
    "Mountpoint, path in a mount, or volume directory; the same as --volume";

/// A volume, selected by a positional argument or by the global `--volume`.
#[derive(Debug, Args)]
pub(crate) struct MountOrVolume {
    #[arg(value_name = "MOUNT", help = MOUNT_HELP)]
    pub mountpoint: Option<PathBuf>,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}
