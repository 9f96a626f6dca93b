//! Remembers the volume of each mountpoint, as symbolic links in the user's state directory.
//!
//! A mark on the mountpoint itself would let its owner choose the volume, and with it the hooks,
//! that root runs.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};

/// Returns the directory that an environment variable names, unless it is another user's, as after
/// `sudo -E`.
fn own_directory(variable: &str) -> Option<PathBuf> {
    let path = PathBuf::from(std::env::var_os(variable)?);
    let existing = path.ancestors().find_map(|path| fs::metadata(path).ok())?;
    (path.is_absolute() && existing.uid() == geteuid().as_raw()).then_some(path)
}

/// Returns the XDG base directory that `variable` names, or else `in_home`. System services and
/// mount helpers run without `HOME`.
pub(crate) fn base_directory(variable: &str, in_home: &str) -> io::Result<PathBuf> {
    let home = || own_directory("HOME").or_else(|| Some(User::from_uid(geteuid()).ok()??.dir));
    let found = own_directory(variable).or_else(|| Some(home()?.join(in_home)));
    found.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "this user has no home directory"))
}

pub(crate) fn state_directory() -> io::Result<PathBuf> {
    base_directory("XDG_STATE_HOME", ".local/state")
}

fn links() -> io::Result<PathBuf> {
    Ok(state_directory()?.join("cairn/mountpoints"))
}

fn link_of(mountpoint: &Path) -> io::Result<PathBuf> {
    let digest = blake3::hash(mountpoint.canonicalize()?.as_os_str().as_bytes());
    Ok(links()?.join(&digest.to_hex()[..32]))
}

/// Returns the directory of the volume that this user last mounted at `mountpoint`.
pub(crate) fn remembered(mountpoint: &Path) -> Option<PathBuf> {
    link_of(mountpoint).and_then(fs::read_link).ok()
}

pub(crate) fn remember(mountpoint: &Path, volume: &Path) -> io::Result<()> {
    if remembered(mountpoint).is_some_and(|known| known == volume) {
        return Ok(());
    }
    let links = links()?;
    fs::create_dir_all(&links)?;
    let link = tempfile::Builder::new().make_in(&links, |path| symlink(volume, path))?;
    link.persist(link_of(mountpoint)?).map_err(|failed| failed.error)?;
    File::open(links)?.sync_all()
}

pub(crate) fn forget(mountpoint: &Path) -> io::Result<()> {
    match remembered(mountpoint) {
        Some(_) => fs::remove_file(link_of(mountpoint)?),
        None => Ok(()),
    }
}
