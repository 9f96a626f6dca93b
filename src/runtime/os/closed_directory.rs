//! A directory whose mode lets nobody but root list it.
//!
//! A mountpoint is closed so that it does not look like an empty folder while nothing is mounted.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use super::directory::{Directory, descriptor_path};

/// The owner's right to list, and every right of the other users.
const OPENING_BITS: u32 = 0o477;

pub(crate) fn is_closed(directory: &Metadata) -> bool {
    directory.mode() & OPENING_BITS == 0
}

/// Lets the owner use a closed directory until this is dropped, also if it is mounted over meanwhile.
pub(crate) struct Reopened {
    /// The directory with its closed mode. `None` if nothing was changed.
    closed: Option<(File, Permissions)>,
}

impl Reopened {
    pub fn at(path: &Path) -> io::Result<Self> {
        Self::new(&Directory::open(path)?)
    }

    /// Changes nothing for root, who needs no permission.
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
        Ok(Self { closed: Some((File::open(&path)?, metadata.permissions())) })
    }
}

impl Drop for Reopened {
    fn drop(&mut self) {
        if let Some((directory, mode)) = self.closed.take()
            && let Err(error) = directory.set_permissions(mode).and_then(|()| directory.sync_all())
        {
            tracing::warn!(%error, "cannot close a mountpoint again");
        }
    }
}
