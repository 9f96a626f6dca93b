//! A file that occupies disk space, so that data can be deleted after another program has filled
//! the disk. A deletion first has to be recorded, which is a write.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;

use rustix::fs::FallocateFlags;

use super::DiskSpace;

/// A file at `path` that reserves `bytes` of disk space.
pub struct SpaceReserve {
    pub path: PathBuf,
    pub bytes: u64,
    /// The free space that must remain after the reserve is allocated.
    pub margin_bytes: u64,
}

impl SpaceReserve {
    /// Returns the free space on the disk, or `None` if it cannot be queried.
    fn available_bytes(&self) -> Option<u64> {
        DiskSpace::at(self.path.parent()?).ok().map(|space| space.available)
    }

    /// Allocates the reserve, unless it exists, or the free space is unknown or too small.
    pub fn claim(&self) {
        if self.path.exists() {
            return;
        }
        let Some(available) = self.available_bytes() else { return };
        if available < self.bytes + self.margin_bytes {
            return;
        }

        let allocate =
            |file: File| Ok(rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, self.bytes)?);
        if let Err(error) = File::create_new(&self.path).and_then(allocate) {
            tracing::debug!(%error, "cannot reserve disk space for deletions");
        }
    }

    /// Frees the reserve. Returns whether there was one.
    pub fn release(&self) -> bool {
        let path = self.path.display();
        match fs::remove_file(&self.path) {
            Ok(()) => {
                tracing::warn!(%path, "the disk is full; using the space reserved for deletions");
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return false,
            Err(error) => tracing::error!(%path, %error, "cannot free the reserved disk space"),
        }
        true
    }

    /// Frees the reserve if [`Self::is_disk_full`].
    pub fn release_if_full(&self) {
        if self.is_disk_full() {
            self.release();
        }
    }

    /// Returns whether the disk has less free space than the reserve's size.
    pub fn is_disk_full(&self) -> bool {
        self.available_bytes().is_some_and(|bytes| bytes < self.bytes)
    }
}
