//! The relation between a volume and the directory that it is mounted on.

pub mod adopted;
pub mod beside;
pub mod hidden;
pub mod memory;
pub mod transition;

use std::path::{Path, PathBuf};

use cairnfs_base::runtime::Mount;
use cairnfs_base::types::named_path;

/// Returns the present mountpoint of a volume that was mounted at `mountpoint`. The two differ if a
/// directory above the mountpoint was renamed. The mountpoint itself cannot be renamed.
pub fn present_path(volume: &Path, mountpoint: &Path) -> PathBuf {
    let source = named_path(volume);
    // Find the mounts of the whole volume whose mountpoint has the same name.
    let mut mounts = Mount::all().unwrap_or_default();
    mounts.retain(|mount| {
        mount.is_cairn()
            && (mount.source == source
                || beside::moved_with(&mount.point, &mount.source).as_ref() == Some(&source))
            && mount.root == Path::new("/")
            && mount.point.file_name() == mountpoint.file_name()
    });

    let parent = mountpoint.parent().and_then(|parent| parent.canonicalize().ok());
    let is_in_place = mounts.iter().any(|mount| mount.point.parent() == parent.as_deref());
    match mounts.into_iter().next() {
        Some(moved) if !is_in_place => moved.point,
        _ => mountpoint.to_owned(),
    }
}
