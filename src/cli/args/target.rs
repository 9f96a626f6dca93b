//! Arguments that select the volume for a subcommand.

use std::path::PathBuf;

use clap::Args;

/// A volume, selected by mountpoint or by directory.
#[derive(Debug, Args)]
pub(crate) struct MountOrVolume {
    /// Mountpoint, or any path inside the mount.
    pub mountpoint: Option<PathBuf>,
    /// Volume directory (default: $`CAIRN_VOLUME`, else ~/.local/share/cairn/default).
    #[arg(long)]
    pub volume: Option<PathBuf>,
}
