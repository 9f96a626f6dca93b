//! Names and finds a volume directory that lies beside its mounted folder, as `.NAME.cairn`. The
//! two move together when a directory above them is renamed.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::identity::Identity;

const SUFFIX: &str = ".cairn";

/// Returns `.NAME.cairn` for a folder called `NAME`.
pub fn name_for(folder: &OsStr) -> OsString {
    OsString::from_iter([".".as_ref(), folder, SUFFIX.as_ref()])
}

/// Returns whether `volume` is named like `.NAME.cairn`, possibly with a number such as `-2` at the
/// end.
pub(crate) fn is_beside_folder(volume: &Path) -> bool {
    let name = volume.file_name().unwrap_or_default().as_bytes();
    // Strip the digits and dashes at the end.
    let last_stem_byte = name.iter().rposition(|byte| !byte.is_ascii_digit() && *byte != b'-');
    let stem_len = last_stem_byte.map_or(0, |index| index + 1);
    let stem = &name[..stem_len];
    stem.starts_with(b".") && stem.ends_with(SUFFIX.as_bytes())
}

/// Returns the present path of the volume that was mounted from `source`, if it has moved together
/// with its folder, which is now at `mountpoint`.
pub fn moved_with(mountpoint: &Path, source: &Path) -> Option<PathBuf> {
    if !is_beside_folder(source) || Identity::exists(source) {
        return None;
    }
    let beside = mountpoint.with_file_name(source.file_name()?);
    Identity::exists(&beside).then_some(beside)
}

/// Returns the volume directories beside `folder` that are named like `.NAME.cairn`.
pub(super) fn volumes_beside(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let parent = folder.canonicalize().ok().and_then(|path| path.parent()?.read_dir().ok());
    let entries = parent.into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| is_beside_folder(path))
}
