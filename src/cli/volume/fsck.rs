//! `cairn fsck`: checks a volume and optionally repairs it.

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::maintenance::{Fsck, FsckReport};
use crate::volume::identity::Lock;
use crate::volume::rebuild::repair_metadata;
use crate::volume::startup::Intent;

pub(crate) fn fsck(
    target: MountOrVolume,
    repair: bool,
    deep: bool,
    output: &Output,
) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let rebuilt = if repair { rebuild_if_damaged(&target, output)? } else { None };
    let request = Fsck { repair, deep: deep || rebuilt.is_some() };
    let report = FsckReport { rebuilt, ..target.call(&request, output)? };
    output.fields(&report, &["problems", "repaired", "remaining", "deep", "reclaimable_bytes"]);
    Ok(())
}

/// Rebuilds the metadata of an unmounted volume if it cannot be opened. Returns a description of
/// the rebuild.
fn rebuild_if_damaged(target: &Target, output: &Output) -> Result<Option<String>, Failure> {
    if Lock::is_held(target.volume()) {
        return Ok(None);
    }
    match target.open(Intent::Inspect) {
        Ok(volume) => volume.close().map(|()| None),
        Err(failure) if failure.code == ErrorCode::Damaged => {
            let description = repair_metadata(target.volume())?;
            output.note(&description);
            Ok(Some(description))
        }
        Err(failure) => Err(failure),
    }
}
