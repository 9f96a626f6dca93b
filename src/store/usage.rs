//! Measures the disk space that the local store uses.
//!
//! Measuring the space means visiting every segment file. The store therefore counts once, and from
//! then on keeps a running total (see `used_bytes`).

use std::path::Path;

use cairnfs_base::types::SegmentId;

use super::disk::OpenMode;
use super::error::{Result, StoreError};
use super::layout;
use super::local::{LocalStore, RESERVE_BYTES, StoreUsage};

impl LocalStore {
    /// Returns used and available space. The first call stats every segment file; later calls only
    /// query the underlying filesystem. The available space excludes a reserve for the metadata.
    ///
    /// # Errors
    /// `Io`.
    pub fn usage(&self) -> Result<StoreUsage> {
        let root = self.layout.root();
        let space = self.disk.space(root).map_err(|error| StoreError::io(root, error))?;
        Ok(StoreUsage {
            used_bytes: self.used_bytes()?,
            capacity_bytes: space.capacity,
            available_bytes: space.available.saturating_sub(RESERVE_BYTES),
        })
    }

    /// Returns the total size of all segments, and counts it if this is the first call.
    pub(super) fn used_bytes(&self) -> Result<u64> {
        match self.used.total() {
            Some(total) => Ok(total),
            None => self.count_used(),
        }
    }

    /// Recomputes disk usage from the segment files, because the running total is approximate.
    ///
    /// # Errors
    /// `Io`.
    pub fn recount(&self) -> Result<()> {
        self.count_used().map(drop)
    }

    /// Adds up the segment files, and replaces the running total with the result.
    fn count_used(&self) -> Result<u64> {
        self.used.recount(|| {
            let mut used = 0;
            self.for_each_segment(&mut |id| {
                used += self.allocated_bytes(id)?;
                Ok(())
            })?;
            Ok(used)
        })
    }

    /// Returns the disk space that a segment file occupies, or 0 if it does not exist.
    pub(super) fn allocated_bytes(&self, id: SegmentId) -> Result<u64> {
        let path = self.layout.file(id);
        match self.disk.open(&path, OpenMode::Read).and_then(|file| file.stat()) {
            Ok(stat) => Ok(stat.allocated),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(StoreError::io(&path, error)),
        }
    }

    /// Visits every segment file, packs first.
    pub(super) fn for_each_segment(
        &self,
        visit: &mut dyn FnMut(SegmentId) -> Result<()>,
    ) -> Result<()> {
        let segments = self.layout.segments();
        let shards = self.disk.list(&segments).map_err(|error| StoreError::io(&segments, error))?;

        self.for_each_segment_in(&self.layout.packs(), "car", visit)?;
        for shard in &shards {
            self.for_each_segment_in(&segments.join(shard), "seg", visit)?;
        }
        Ok(())
    }

    /// Visits the segment files in `folder` whose names have `extension`.
    fn for_each_segment_in(
        &self,
        folder: &Path,
        extension: &str,
        visit: &mut dyn FnMut(SegmentId) -> Result<()>,
    ) -> Result<()> {
        let names = self.disk.list(folder).map_err(|error| StoreError::io(folder, error))?;
        for name in names {
            // Skip files that are not named like a segment, or that are in the wrong shard.
            if let Some(id) = layout::parse_segment_name(&name, extension)
                && self.layout.file(id) == folder.join(&name)
            {
                visit(id)?;
            }
        }
        Ok(())
    }
}
