//! Keeps another user's symbolic link from redirecting what root writes into a mount.
//!
//! The command line translates a path argument to a volume and a path in that volume. For root,
//! this module resolves the argument a second time, and requires the same result. That second pass
//! trusts another user's link only if its target belongs to that user too. The rule is
//! enforced by [`Directory::open`], with which the second pass opens every directory.

use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::Directory;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_volume::identity::Identity;

use crate::cli::args::path::expand_home;
use crate::cli::client::{self, is_same_directory, mount_containing_literal};
use crate::cli::output::shown;

/// Resolves `path` through only those links that root can trust. A link in the last component is
/// followed only if it lies outside all Cairn mounts. If the parent directory does not exist, the
/// path is only made absolute.
fn resolve_trusted(path: &Path) -> io::Result<PathBuf> {
    let absolute = std::path::absolute(path)?;
    let Some((parent, name)) = absolute.parent().zip(absolute.file_name()) else {
        return Directory::open(&absolute)?.canonical_path();
    };

    // This fails at another user's link whose target does not belong to that user.
    let parent = match Directory::open(parent) {
        // A restore creates missing directories. The unresolved path is safe to return: the caller
        // follows no link in it, and accepts it only if it spells out the expected path in a mount.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(absolute);
        }
        opened => opened?,
    };

    let resolved = parent.canonical_path()?.join(name);
    if mount_containing_literal(&resolved).is_some() {
        return Ok(resolved);
    }

    let entry = parent.entry(name);
    match Directory::open(&entry) {
        // An entry that does not lead to a directory is trusted only if root owns it.
        Err(error)
            if error.kind() == ErrorKind::NotADirectory && entry.symlink_metadata()?.uid() == 0 =>
        {
            entry.canonicalize()
        }
        opened => opened?.canonical_path(),
    }
}

/// Checks that `argument` leads to `path_in_volume` of the volume in `volume_dir` without
/// passing through an untrusted link. The check applies only to root.
///
/// The volume follows no link in `path_in_volume`, so a later change cannot redirect the command.
pub(in crate::cli) fn refuse_planted_links(
    argument: &Path,
    volume_dir: &Path,
    path_in_volume: &[u8],
) -> Result<()> {
    // An argument that already equals the path in the volume was not resolved through a link.
    let is_path_in_volume = client::from_root(argument).as_os_str().as_bytes() == path_in_volume;
    if is_path_in_volume || !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let path = expand_home(argument.to_owned()).map_err(usage)?;
    // A volume directory stands for the volume's root, and is not in a mount.
    let names_volume_directory = path_in_volume.is_empty() && Identity::exists(&path);
    if names_volume_directory {
        return Ok(());
    }

    let resolved =
        resolve_trusted(&path).map_err(|error| failed(format!("{}: {error}", shown(argument))))?;
    // This lookup takes the path literally: it compares prefixes and follows no link.
    match mount_containing_literal(&resolved) {
        Some(mounted)
            if mounted.path == path_in_volume && is_same_directory(&mounted.volume, volume_dir) =>
        {
            Ok(())
        }
        _ => Err(failed(format!("{} has changed meanwhile; run this again", shown(argument)))),
    }
}
