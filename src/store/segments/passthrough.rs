//! Segments that the kernel reads by itself (decision 0030).
//!
//! Nobody tells us when it stops: a mapping outlives its descriptor, and both outlive this process.
//! So the segment is marked with the id of this boot, and until the next one nothing is punched
//! out of it. It may be removed whole: who reads it keeps the file.

use std::fs::File;
use std::io;

use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use rustix::io::Errno;

use crate::store::error::StoreError;
use crate::store::index::Location;
use crate::store::local::LocalStore;
use crate::store::staging::overlay::SealedLeaf;
use crate::types::SegmentId;

/// The extended attribute, with its version.
pub(crate) const PASSTHROUGH_XATTR: &str = "user.cairn.lent.1";

/// A UUID as a line of text, another after each boot (random(4)).
fn boot_id() -> io::Result<Vec<u8>> {
    std::fs::read("/proc/sys/kernel/random/boot_id")
}

impl LocalStore {
    /// Offers `accept` the file that is these leaves, in order, and nothing else: `size` bytes that
    /// are not verified, and stay as they are once this has returned. `None` when there is no such
    /// file, or the store is a cache, which must be able to make room.
    ///
    /// # Errors
    /// `Index`; `Io`, also of `accept` and on a disk without extended attributes. Nothing is lent then.
    pub fn lend<T>(
        &self,
        leaves: &[SealedLeaf],
        size: u64,
        accept: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        let Some(first) = leaves.first().filter(|_| self.budget.is_none()) else { return Ok(None) };
        // Until it is marked: a collection passes the gate between an entry's end and its bytes'.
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
        let io = |e| StoreError::io(&path, e);
        let file = File::open(&path).map_err(io)?;
        if offset != size || file.metadata().map_err(io)?.len() != size {
            return Ok(None);
        }
        let accepted = accept(&file).map_err(io)?;
        let mark = |id: Vec<u8>| Ok(fsetxattr(&file, PASSTHROUGH_XATTR, &id, XattrFlags::empty())?);
        boot_id().and_then(mark).map_err(io)?;
        Ok(Some(accepted))
    }

    /// Whether somebody may still read all of it; in doubt, yes.
    pub(crate) fn is_passed_through(&self, segment: SegmentId) -> bool {
        let mut mark = [0; 64];
        match getxattr(self.layout.file(segment), PASSTHROUGH_XATTR, &mut mark) {
            Ok(len) => !boot_id().is_ok_and(|id| id != mark[..len]),
            Err(error) => !matches!(error, Errno::NODATA | Errno::NOTSUP | Errno::NOENT),
        }
    }
}
