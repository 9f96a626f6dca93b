//! Lists the folders of this user: those that are mounted, and adopted ones that are not.
//!
//! `cairn adopt` turns an existing folder into the mount of a volume, and `cairn leave` reverses
//! that.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cairnfs_base::types::named_path;
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::memory::remembered_volumes;
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::owner::own_volume;

use super::client::{Target, present_volume};

/// A folder whose files are in one of this user's volumes.
pub(super) struct Folder {
    pub path: PathBuf,
    pub target: Target,
    pub is_mounted: bool,
}

/// Returns the folder of a volume. Returns `None` if the volume is another user's, or if it is
/// neither mounted nor the volume of an adopted folder.
fn folder_of(volume: PathBuf) -> Option<Folder> {
    // Selecting another user's volume would run the whole command as that user.
    let volume = own_volume(&volume).ok()?;
    let target = Target::of_volume(Some(named_path(&volume))).ok()?.for_monitoring();
    if let Some(path) = target.mountpoint() {
        return Some(Folder { path, target, is_mounted: true });
    }

    if Transition::has_left(&volume) {
        return None;
    }
    // The folder is recorded by an adoption that is still under way, or else by a finished one.
    let adopting = Transition::Adopting.folder(&volume).ok().flatten();
    let path = adopting.or_else(|| Some(AdoptedFolder::of_volume(&volume)?.path().to_owned()))?;
    Some(Folder { path, target, is_mounted: false })
}

/// Returns this user's folders, sorted by path.
pub(super) fn own_folders() -> Vec<Folder> {
    let volumes: BTreeSet<PathBuf> = remembered_volumes().map(present_volume).collect();
    let mut folders: Vec<Folder> = volumes.into_iter().filter_map(folder_of).collect();
    folders.sort_by(|left, right| left.path.cmp(&right.path));
    folders
}
