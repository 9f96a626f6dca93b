//! Remembers the volume of each mountpoint, as symbolic links in the user's state directory.
//!
//! The record is not kept on the mountpoint itself. Its owner could then choose which volume root
//! mounts there, and with it the hook commands that root runs.
//!
//! A file beside each link has the volume's id, which shows if another volume has taken its path.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{base_directory, if_exists, is_closed, is_replaceable, replace_file};
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::{Suggestion, named_path, printable};

use super::adopted::AdoptedFolder;
use super::beside::volumes_beside;
use crate::identity::Identity;
use crate::owner::{Ownership, own_volume, ownership, user_name};

const ID_EXTENSION: &str = "id";
const ID_FILE_MODE: u32 = 0o644;
/// The number of hex digits of the digest that form the name of a link.
const LINK_NAME_CHARS: usize = 32;

pub fn state_directory() -> io::Result<PathBuf> {
    base_directory("XDG_STATE_HOME", ".local/state")
}

fn link_directory() -> io::Result<PathBuf> {
    Ok(state_directory()?.join("cairn/mountpoints"))
}

/// Returns the path of the symbolic link for `mountpoint`, which is named after a digest of its
/// canonical path.
fn link_path(mountpoint: &Path) -> io::Result<PathBuf> {
    let digest = blake3::hash(mountpoint.canonicalize()?.as_os_str().as_bytes());
    Ok(link_directory()?.join(&digest.to_hex()[..LINK_NAME_CHARS]))
}

/// Returns the id of the volume that was mounted at `mountpoint`, or `None` if it was remembered
/// without one, as early releases did.
fn remembered_id(mountpoint: &Path) -> io::Result<Option<String>> {
    if_exists(fs::read_to_string(link_path(mountpoint)?.with_extension(ID_EXTENSION)))
}

/// Returns the directory of the volume that this user last mounted at `mountpoint`.
pub fn remembered(mountpoint: &Path) -> Option<PathBuf> {
    link_path(mountpoint)
        .and_then(fs::read_link)
        .ok()
        .or_else(|| volume_of_moved_folder(mountpoint))
}

/// Returns the volume of each mountpoint that this user has used. Some may no longer exist.
pub fn remembered_volumes() -> impl Iterator<Item = PathBuf> {
    let entries = link_directory().and_then(fs::read_dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| fs::read_link(entry.path()).ok())
}

/// Finds the volume of an adopted folder that was renamed or moved, among this user's own volumes.
fn volume_of_moved_folder(mountpoint: &Path) -> Option<PathBuf> {
    // While it is not mounted, an adopted folder is *closed*: its mode denies all access.
    if !fs::metadata(mountpoint).is_ok_and(|metadata| is_closed(&metadata)) {
        return None;
    }

    // Another user could have put any of root's volumes beside a folder of theirs.
    let is_root = rustix::process::geteuid().is_root();
    let is_own =
        |volume: &PathBuf| own_volume(volume).is_ok() && !(is_root && is_replaceable(volume));

    let mut candidates = remembered_volumes().chain(volumes_beside(mountpoint).filter(is_own));
    candidates.find(|volume| {
        AdoptedFolder::of_volume(volume).is_some_and(|folder| folder.is_at(mountpoint))
    })
}

/// Returns the error for a remembered path that now leads to another volume. `change` says how that
/// volume differs.
fn replaced_volume_error(mountpoint: &Path, volume: &Path, change: &str) -> Error {
    usage(format!(
        "{} is not the volume that {} remembers: {change}",
        printable(&volume.to_string_lossy()),
        printable(&mountpoint.to_string_lossy()),
    ))
    .with_hint(format!(
        "if the earlier one was renamed, move it back; if you trust this one, run {} once",
        Suggestion::cairn("mount").path(mountpoint).on(volume)
    ))
}

/// Returns the path by which to use the remembered `volume`. Fails if it is another user's now.
pub fn with_same_owner(mountpoint: &Path, volume: &Path) -> Result<PathBuf> {
    match ownership(volume)? {
        Ownership::Own(path) => Ok(path),
        Ownership::Other(owner) => Err(replaced_volume_error(
            mountpoint,
            volume,
            &format!("it belongs to {}", user_name(owner)),
        )),
    }
}

/// Like [`with_same_owner`], and also fails if the volume has another id now.
pub fn with_same_identity(mountpoint: &Path, volume: &Path) -> Result<PathBuf> {
    let path = with_same_owner(mountpoint, volume)?;
    let id = Identity::load(&path)?.id.to_string();
    match remembered_id(mountpoint)? {
        Some(known) if known != id => Err(replaced_volume_error(
            mountpoint,
            volume,
            &format!("its id is {id}, not {}", printable(&known)),
        )),
        _ => Ok(path),
    }
}

/// Records `volume` as the volume of `mountpoint`. The volume need not exist yet.
pub fn remember(mountpoint: &Path, volume: &Path) -> io::Result<()> {
    let id = Identity::load(volume).ok().map(|identity| identity.id.to_string());
    let volume = named_path(volume);
    let known = link_path(mountpoint).and_then(fs::read_link).ok();
    if known.as_ref() == Some(&volume) && remembered_id(mountpoint)? == id {
        return Ok(());
    }

    let link_directory = link_directory()?;
    let link = link_path(mountpoint)?;
    let with_directory = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("{}: {error}", printable(&link_directory.to_string_lossy())),
        )
    };
    fs::create_dir_all(&link_directory).map_err(with_directory)?;

    // Remove the old id before replacing the link. If a crash follows, a link without an id still
    // works, whereas one with another volume's id would be refused.
    if_exists(fs::remove_file(link.with_extension(ID_EXTENSION)))?;
    let new_link =
        tempfile::Builder::new().make_in(&link_directory, |path| symlink(&volume, path))?;
    new_link.persist(&link).map_err(|failed| failed.error)?;

    match id {
        Some(id) => replace_file(&link.with_extension(ID_EXTENSION), id.as_bytes(), ID_FILE_MODE),
        None => File::open(link_directory)?.sync_all(),
    }
}

/// Removes the record of the volume of `mountpoint`, if there is one.
pub fn forget(mountpoint: &Path) -> io::Result<()> {
    if remembered(mountpoint).is_none() {
        return Ok(());
    }
    let link = link_path(mountpoint)?;
    if_exists(fs::remove_file(link.with_extension(ID_EXTENSION)))?;
    if_exists(fs::remove_file(link)).map(drop)
}
