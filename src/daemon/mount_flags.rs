//! The restrictions, such as `nosuid`, that every mount of a volume keeps.

use std::path::Path;

use crate::config::{AccessConfig, Config, MOUNT_FLAGS_KEY, Settings};
use crate::fuse::restrictions_of;
use crate::types::error::{Result, failed, usage};
use crate::volume::Volume;

/// Returns those of `access.mount_flags`. An adopted volume that lacks the setting takes them from
/// the filesystem of the mountpoint.
pub(super) fn of_volume(volume: &Volume, mountpoint: &Path) -> Result<Vec<&'static str>> {
    if let Some(flags) = Settings::load(&volume.dir).map_err(usage)?.access.mount_flags() {
        return Ok(flags);
    }
    if !volume.namespace.facts.is_adopted().map_err(failed)? {
        return Ok(Vec::new());
    }

    let flags = restrictions_of(mountpoint).map_err(failed)?;
    let values = [(MOUNT_FLAGS_KEY.to_owned(), AccessConfig::mount_flags_text(&flags))].into();
    if !flags.is_empty()
        && let Err(error) = Config::set(&volume.dir, &values)
    {
        tracing::warn!(%error, "cannot record the mount flags of the adopted folder");
    }
    Ok(flags)
}
