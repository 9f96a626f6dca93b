//! `cairn fsck`: checks a volume and optionally repairs it.

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::Failure;

pub(crate) fn fsck(
    target: MountOrVolume,
    repair: bool,
    deep: bool,
    output: &Output,
) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let value = target.fsck(repair, deep, output)?;
    output.fields(&value, &["problems", "repaired", "remaining", "deep", "reclaimable_bytes"]);
    Ok(())
}
