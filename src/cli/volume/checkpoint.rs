//! `cairn checkpoint`: waits for a metadata checkpoint, or writes one.

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::maintenance::WriteCheckpoint;

pub(crate) fn checkpoint(
    target: MountOrVolume,
    now: bool,
    base: bool,
    output: &Output,
) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let status = target.call(&WriteCheckpoint { base, now }, output)?;
    output.fields(&status, &["sequence", "cid", "copies"]);
    Ok(())
}
