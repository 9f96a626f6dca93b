//! `cairn checkpoint`: waits for a metadata checkpoint, or writes one.

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{BackendId, counted};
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
    let status = target.call(&WriteCheckpoint { base, now }, output)?;
    let locations: Vec<&str> = status.places.iter().map(BackendId::as_str).collect();
    let copies = counted(status.copies.into(), "copy", "copies");
    let mut lines = vec![format!(
        "Checkpoint {} includes every change and has {copies} ({}).",
        status.sequence,
        locations.join(", ")
    )];

    lines.extend(status.cid.as_ref().map(|cid| format!("CID: {cid}")));
    output.lines(&status, &lines);
    Ok(())
}
