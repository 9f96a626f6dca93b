//! Gives temporary access to a *closed* directory: one whose mode lets nobody but root list it.
//!
//! Cairn closes a mountpoint so that it does not look like an empty folder while nothing is
//! mounted.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use super::directory::{Directory, descriptor_path};

/// The mode bits that a closed directory lacks: the owner's right to list it, and all rights of the
/// group and of others.
const OPENING_BITS: u32 = 0o477;

/// Returns whether a directory's mode lets nobody but root list it.
pub fn is_closed(directory: &Metadata) -> bool {
    directory.mode() & OPENING_BITS == 0
}

/// A guard that gives the owner access to a closed directory. Dropping it restores the mode, even
/// if something has been mounted over the directory meanwhile.
pub struct Reopened {
    /// `None` if nothing was changed.
    closed: Option<ClosedDirectory>,
}

/// An open directory, with the mode that closes it again.
struct ClosedDirectory {
    directory: File,
    mode: Permissions,
}

impl Reopened {
    pub fn at(path: &Path) -> io::Result<Self> {
        Self::new(&Directory::open(path)?)
    }

    /// Reopens `directory` if it is closed and belongs to this user. Changes nothing for root, who
    /// needs no permission.
    pub fn new(directory: &Directory) -> io::Result<Self> {
        let path = descriptor_path(directory);
        let user = rustix::process::geteuid();
        if user.is_root() {
            return Ok(Self { closed: None });
        }

        let metadata = fs::metadata(&path)?;
        if !is_closed(&metadata) || metadata.uid() != user.as_raw() {
            return Ok(Self { closed: None });
        }

        fs::set_permissions(&path, Permissions::from_mode(0o700))?;
        let closed =
            ClosedDirectory { directory: File::open(&path)?, mode: metadata.permissions() };
        Ok(Self { closed: Some(closed) })
    }
}

impl Drop for Reopened {
    fn drop(&mut self) {
        if let Some(ClosedDirectory { directory, mode }) = self.closed.take()
            && let Err(error) = directory.set_permissions(mode).and_then(|()| directory.sync_all())
        {
            tracing::warn!(%error, "cannot close a mountpoint again");
        }
    }
}
