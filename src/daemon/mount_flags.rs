//! The restrictions, such as `nosuid`, that every mount of a volume keeps.
//!
//! They are stored in the setting `access.mount_flags`. An *adopted* volume is one that was made
//! from an existing folder, and is mounted in its place. It inherits the restrictions of the
//! filesystem that held the folder.

use std::path::Path;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_vfs::fuse::restrictions_of;
use cairnfs_volume::Volume;
use cairnfs_volume::config::{AccessConfig, Config, MOUNT_FLAGS_KEY, Settings};

/// Returns the flags in `access.mount_flags`. An adopted volume that lacks the setting takes them
/// from the filesystem of the mountpoint, and records them.
pub(super) fn of_volume(volume: &Volume, mountpoint: &Path) -> Result<Vec<&'static str>> {
    if let Some(flags) = Settings::load(&volume.dir).map_err(usage)?.access.mount_flags() {
        return Ok(flags);
    }
    if !volume.namespace.facts.is_adopted()? {
        return Ok(Vec::new());
    }

    let flags = restrictions_of(mountpoint)?;
    let setting = [(MOUNT_FLAGS_KEY.to_owned(), AccessConfig::mount_flags_text(&flags))].into();
    if !flags.is_empty()
        && let Err(error) = Config::set(&volume.dir, &setting)
    {
        tracing::warn!(%error, "cannot record the mount flags of the adopted folder");
    }
    Ok(flags)
}
