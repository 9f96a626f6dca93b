//! A cache of read-only descriptors for segments, the files in which the local store keeps blocks.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use cairnfs_base::types::{Cid, SegmentId};
use quick_cache::sync::Cache;

use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Result, StoreError};
use crate::index::Location;
use crate::layout::Layout;

/// The cache holds at least this many descriptors, whatever limit is configured.
const MIN_OPEN_FILES: usize = 8;

struct OpenSegment {
    file: Arc<dyn DiskFile>,
    /// The last observed file length, or 0 before the first check. The file may have grown since.
    len: AtomicU64,
}

/// A written file that is being *sealed*: turned into the segment `id` and indexed. A failed commit
/// seals it again, so the segment may gain index entries for as long as the file is open.
pub(crate) struct SealingFile {
    pub id: SegmentId,
    pub file: Weak<dyn DiskFile>,
}

impl SealingFile {
    pub fn is_open(&self) -> bool {
        self.file.strong_count() > 0
    }
}

/// A bounded set of open segment files.
pub(crate) struct OpenSegments {
    disk: Arc<dyn Disk>,
    layout: Layout,
    open: Cache<SegmentId, Arc<OpenSegment>>,
}

impl OpenSegments {
    pub fn new(disk: Arc<dyn Disk>, layout: Layout, limit: usize) -> Self {
        Self { disk, layout, open: Cache::new(limit.max(MIN_OPEN_FILES)) }
    }

    /// Returns whether the segment file exists and extends to the end of `location`. Reads no data.
    pub fn holds(&self, location: &Location) -> Result<bool> {
        let Some(segment) = self.get_or_open(location.segment)? else { return Ok(false) };
        let Some(end) = location.offset.checked_add(u64::from(location.len)) else {
            return Ok(false);
        };
        if end <= segment.len.load(Ordering::Relaxed) {
            return Ok(true);
        }

        let path = self.layout.file(location.segment);
        let len = segment.file.stat().map_err(|error| StoreError::io(&path, error))?.len;
        segment.len.store(len, Ordering::Relaxed);
        Ok(end <= len)
    }

    /// Fills `buf` from byte `offset` of the block at `location`.
    pub fn read(&self, cid: &Cid, location: &Location, offset: u64, buf: &mut [u8]) -> Result<()> {
        let missing = || StoreError::SegmentMissing { cid: *cid, segment: location.segment };
        let segment = self.get_or_open(location.segment)?.ok_or_else(missing)?;
        let count = segment
            .file
            .read_at(location.offset + offset, buf)
            .map_err(|error| StoreError::io(&self.layout.file(location.segment), error))?;
        if count == buf.len() { Ok(()) } else { Err(missing()) }
    }

    /// Opens a writable handle, bypassing the cache.
    pub fn open_for_writing(&self, id: SegmentId) -> Result<Arc<dyn DiskFile>> {
        let path = self.layout.file(id);
        self.disk.open(&path, OpenMode::ReadWrite).map_err(|error| StoreError::io(&path, error))
    }

    /// Drops the cached descriptor of a segment, if there is one.
    pub fn forget(&self, id: SegmentId) {
        self.open.remove(&id);
    }

    /// Returns a segment from the cache, or opens it. Returns `None` if its file does not exist.
    fn get_or_open(&self, id: SegmentId) -> Result<Option<Arc<OpenSegment>>> {
        if let Some(segment) = self.open.get(&id) {
            return Ok(Some(segment));
        }

        let path = self.layout.file(id);
        let file = match self.disk.open(&path, OpenMode::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StoreError::io(&path, error)),
        };
        let segment = Arc::new(OpenSegment { file, len: AtomicU64::new(0) });
        self.open.insert(id, segment.clone());
        Ok(Some(segment))
    }
}
