//! Segments that the kernel reads directly through FUSE passthrough. See
//! `src/docs/design/interfaces.md`.
//!
//! There is no notification when the kernel stops reading: a mapping outlives its descriptor, and
//! both can outlive this process. The segment is therefore tagged with the current boot id, and no
//! holes are punched in it until the next boot. Unlinking it is still safe, because readers keep
//! the file open.

use std::fs::File;
use std::io;

use cairnfs_base::types::SegmentId;
use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use rustix::io::Errno;

use crate::error::StoreError;
use crate::index::Location;
use crate::local::LocalStore;
use crate::staging::overlay::SealedLeaf;

/// Versioned name of the extended attribute that holds the boot id.
pub(crate) const PASSTHROUGH_XATTR: &str = "user.cairn.lent.1";

/// Returns the boot id, a UUID in text form that changes on each boot (random(4)).
fn boot_id() -> io::Result<Vec<u8>> {
    std::fs::read("/proc/sys/kernel/random/boot_id")
}

impl LocalStore {
    /// Offers a file's content for passthrough. `leaves` are its data blocks, in order.
    ///
    /// Calls `accept` with the segment file that consists of exactly those blocks and is `size`
    /// bytes long. The data is not verified, and is not modified after this returns.
    ///
    /// Returns `None` if there is no such file, or if the store is a cache, which must remain able
    /// to free space.
    ///
    /// # Errors
    /// `Index` or `Io`, including errors from `accept` and a filesystem without extended
    /// attributes. The file must not be used for passthrough in that case.
    pub fn lend<T>(
        &self,
        leaves: &[SealedLeaf],
        size: u64,
        accept: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        if self.budget.is_some() {
            return Ok(None);
        }
        let Some(first) = leaves.first() else { return Ok(None) };

        // Hold the store's read lock (the gate) until the file is tagged. Garbage collection must
        // take that lock between removing a block from the index and freeing its data.
        let _gate = self.gate.read();
        let Some(Location { segment, .. }) = self.find(&first.cid)? else { return Ok(None) };
        let mut offset = 0;
        for leaf in leaves {
            let location = Location { segment, offset, len: leaf.len };
            if leaf.offset != offset || self.find(&leaf.cid)? != Some(location) {
                return Ok(None);
            }
            offset += u64::from(leaf.len);
        }

        let path = self.layout.file(segment);
        let io = |error| StoreError::io(&path, error);
        let file = File::open(&path).map_err(io)?;
        if offset != size || file.metadata().map_err(io)?.len() != size {
            return Ok(None);
        }

        let accepted = accept(&file).map_err(io)?;
        let boot_id = boot_id().map_err(io)?;
        fsetxattr(&file, PASSTHROUGH_XATTR, &boot_id, XattrFlags::empty())
            .map_err(|errno| io(errno.into()))?;
        Ok(Some(accepted))
    }

    /// Returns whether the kernel may still be reading the segment. Errs on the side of true.
    pub(crate) fn is_passed_through(&self, segment: SegmentId) -> bool {
        let mut tagged_boot_id = [0; 64];
        match getxattr(self.layout.file(segment), PASSTHROUGH_XATTR, &mut tagged_boot_id) {
            Ok(len) => match boot_id() {
                Ok(current_boot_id) => current_boot_id == tagged_boot_id[..len],
                Err(_) => true,
            },
            // The file has no tag, cannot have one, or does not exist.
            Err(Errno::NODATA | Errno::NOTSUP | Errno::NOENT) => false,
            Err(_) => true,
        }
    }
}
