//! Tracks the files that programs append to on a mount that other machines share.
//!
//! On such a mount the kernel drops a file's pages when it sees a new mtime. If that happens during
//! an append, a reader can load the last page again before the write arrives here. The file then
//! grows over the zeros at the end of that page (`fuse_fill_write_pages` unlocks it early). The
//! kernel must therefore not learn of an mtime that only its own appends have changed.
//!
//! After another machine's append, the kernel raises the size before it drops the pages
//! (`fuse_change_attributes`), and a second thread can read the same zeros in between. No reply
//! prevents that, so files that [`may_grow`] bypass the page cache.

use std::time::{Duration, Instant};

use cairnfs_base::types::{Ino, Timestamp};
use cairnfs_metadata::InodeRecord;
use quick_cache::sync::Cache;

const TRACKED_FILES: usize = 16_384;
const MIN_PAGE_BYTES: u64 = 4096;
/// The time within which another append is expected. The kernel caches no attributes meanwhile.
const APPEND_TIMEOUT: Duration = Duration::from_mins(1);

/// A file that is unchanged for this many seconds is not expected to grow, and may be cached.
const MIN_CACHED_AGE_S: i64 = 24 * 3600;

/// Returns whether another machine is likely to append to a file: it has changed recently, and is
/// not part of a snapshot or a restore point.
pub(super) fn may_grow(ino: Ino, record: &InodeRecord, now: Timestamp) -> bool {
    !ino.is_frozen() && now.seconds.saturating_sub(record.mtime.seconds) < MIN_CACHED_AGE_S
}

/// The recent appends to one file.
#[derive(Clone, Copy)]
struct TrackedFile {
    /// The mode, owner and group that the kernel is known to have.
    permissions: Permissions,
    /// The latest write. It stays `None` until a write begins in the middle of a page, since only
    /// such a write can expose the zeros at the end of that page.
    last_write: Option<LastWrite>,
}

#[derive(Clone, Copy)]
struct LastWrite {
    time: Instant,
    /// The offset after the last byte written.
    end: u64,
}

impl TrackedFile {
    /// Returns the end offset of the last append, unless that is older than `APPEND_TIMEOUT`.
    fn recent_end(&self) -> Option<u64> {
        let LastWrite { time, end } = self.last_write?;
        (time.elapsed() < APPEND_TIMEOUT).then_some(end)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Permissions {
    mode: u32,
    uid: u32,
    gid: u32,
}

fn permissions(record: &InodeRecord) -> Permissions {
    Permissions { mode: record.mode, uid: record.uid, gid: record.gid }
}

/// The recently opened files of a shared mount, and their last appends.
pub(super) struct Appends {
    files: Cache<Ino, TrackedFile>,
}

impl Appends {
    pub fn new() -> Self {
        Self { files: Cache::new(TRACKED_FILES) }
    }

    /// Notes an open on the machine that writes the volume. Returns whether the file was tracked
    /// already. If so, every change to its data since then has passed through this kernel.
    pub fn note_open(&self, ino: Ino, record: &InodeRecord) -> bool {
        let tracked = self.files.get(&ino);
        if tracked.is_none_or(|file| file.recent_end().is_none()) {
            self.files
                .insert(ino, TrackedFile { permissions: permissions(record), last_write: None });
        }
        tracked.is_some()
    }

    /// Notes a write, if the file is tracked and this or an earlier write began in mid-page.
    pub fn note_write(&self, ino: Ino, offset: u64, len: usize) {
        let is_partial = !offset.is_multiple_of(MIN_PAGE_BYTES);
        if let Some(file) = self.files.get(&ino)
            && (is_partial || file.last_write.is_some())
        {
            let end = offset.saturating_add(len as u64);
            let last_write = Some(LastWrite { time: Instant::now(), end });
            self.files.insert(ino, TrackedFile { last_write, ..file });
        }
    }

    /// Returns whether a file is being appended to, and the kernel has its size and permissions.
    pub fn is_growing(&self, ino: Ino, record: &InodeRecord) -> bool {
        self.files.get(&ino).is_some_and(|file| {
            file.recent_end() == Some(record.size) && file.permissions == permissions(record)
        })
    }

    pub fn clear(&self) {
        self.files.clear();
    }
}
