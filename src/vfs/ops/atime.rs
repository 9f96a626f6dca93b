//! Access times, following the `relatime` rule of mount(8): a read updates atime if it is not later
//! than mtime or ctime, or is a day old.
//!
//! The kernel leaves atime to the daemon (it sets `S_NOATIME`) and requests it again after each
//! READ, READLINK and READDIR. Reads served from the page cache never reach the daemon, so opening
//! a file for reading counts as a read.
//!
//! A new time is buffered in memory and overlaid on the record, so a read costs no transaction.
//! Buffered times are written every few minutes, when the buffer is full, and at shutdown; a crash
//! loses them. The write does not mark the record as changed, so the time reaches a checkpoint only
//! with the record's next change.

use crate::metadata::InodeRecord;
use crate::types::{AccessTimes, Ino, Timestamp};
use crate::vfs::cache::pending_atimes::{ATIME_BATCH_ROWS, MAX_PENDING_ATIMES, PendingAtime};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// Age in seconds at which an access time is always updated.
const DAY_S: i64 = 24 * 60 * 60;

/// The kernel's `relatime_need_update` (fs/inode.c), for a record whose effective access time is
/// `atime`.
fn needs_update(atime: Timestamp, record: &InodeRecord, now: Timestamp) -> bool {
    atime <= record.mtime
        || atime <= record.ctime
        || now.seconds.saturating_sub(atime.seconds) >= DAY_S
}

impl Vfs {
    /// Changes the access-time mode, as on a remount.
    pub fn set_access_times(&self, mode: AccessTimes) {
        self.pending_atimes.set_mode(mode);
    }

    /// Records a read of an inode, given its stored or in-memory record. Returns true if the
    /// `relatime` rule updated its access time.
    pub(crate) fn note_access(&self, ino: Ino, record: &InodeRecord) -> bool {
        if self.options.read_only
            || ino.is_frozen()
            || !self.pending_atimes.is_enabled_for(record.kind)
        {
            return false;
        }
        let now = self.now();
        let pending = self.pending_atimes.get(ino).filter(|access| access.stored == record.atime);
        if !needs_update(pending.map_or(record.atime, |access| access.now), record, now) {
            return false;
        }
        let pending = self.pending_atimes.put(ino, PendingAtime { stored: record.atime, now });
        if pending >= MAX_PENDING_ATIMES
            && let Err(error) = self.write_access_times(1)
        {
            tracing::warn!(%error, "cannot write access times");
        }
        true
    }

    /// Writes the pending access times if their delay has expired.
    pub(crate) fn write_due_access_times(&self) {
        if self.pending_atimes.is_due(self.now())
            && let Err(error) =
                self.write_access_times(MAX_PENDING_ATIMES.div_ceil(ATIME_BATCH_ROWS))
        {
            tracing::warn!(%error, "cannot write access times; retrying later");
        }
    }

    /// Writes at most `pages` batches of pending access times.
    pub(crate) fn write_access_times(&self, pages: usize) -> Result<(), VfsError> {
        for _ in 0..pages {
            let page = self.pending_atimes.next_batch();
            if page.is_empty() {
                return Ok(());
            }
            let rows: Vec<_> = page.iter().map(|(ino, a)| (*ino, a.stored, a.now)).collect();
            self.namespace.set_access_times(&rows)?;
            let mut done = Vec::with_capacity(page.len());
            for (ino, access) in page {
                self.inodes.invalidate(ino);
                if let Some(node) = self.nodes.get(ino) {
                    // The lock holder is committing the file, so leave this time pending.
                    let Some(mut state) = node.state.try_write() else { continue };
                    if state.record.atime == access.stored {
                        state.record.atime = access.now;
                    }
                }
                done.push((ino, access));
            }
            if done.is_empty() {
                return Ok(());
            }
            self.pending_atimes.remove_written(&done);
        }
        Ok(())
    }
}
