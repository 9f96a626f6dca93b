//! `cairn checkpoint`: waits for a metadata checkpoint, or writes one.

use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::operations::maintenance::WriteCheckpoint;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;

pub(crate) fn checkpoint(
    target: MountOrVolume,
    now: bool,
    base: bool,
    output: &Output,
) -> Result<()> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    output.report(&target.call(&WriteCheckpoint { base, now }, output)?)
}
