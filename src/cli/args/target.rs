//! Selects the volume that a verb works on.

use std::path::PathBuf;

use clap::Args;

/// A mountpoint, or a volume's folder.
#[derive(Debug, Args)]
pub(crate) struct MountOrVolume {
    /// A mountpoint, or any path in it.
    pub mountpoint: Option<PathBuf>,
    /// The volume's folder (default: $`CAIRN_VOLUME`, else ~/.local/share/cairn/default).
    #[arg(long)]
    pub volume: Option<PathBuf>,
}
