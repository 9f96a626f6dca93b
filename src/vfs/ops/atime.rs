//! Times of last access, by the rule of relatime (mount(8)): a read moves atime
//! when it is not after mtime and ctime, or is a day old.
//!
//! The kernel leaves atime to us (it sets `S_NOATIME`) and asks for it again
//! after each READ, READLINK and READDIR that it sends. Reads of pages that it
//! has never reach us, so an open for reading counts as a read.
//!
//! A new time waits in memory, over the row: a read costs no transaction. It is
//! written every few minutes, when many wait, and at the end; not marked, so
//! that it goes into a checkpoint only with the next change of its row. A crash
//! loses what waits.

use crate::metadata::InodeRecord;
use crate::types::{AccessTimes, Ino, Timestamp};
use crate::vfs::cache::pending_atimes::{ATIME_BATCH_ROWS, MAX_PENDING_ATIMES, PendingAtime};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// An access time is moved when it is this old, in seconds, whatever else.
const DAY_S: i64 = 24 * 60 * 60;

/// The kernel's `relatime_need_update` (fs/inode.c), for a row that shows `atime`.
fn needs_update(atime: Timestamp, record: &InodeRecord, now: Timestamp) -> bool {
    atime <= record.mtime
        || atime <= record.ctime
        || now.seconds.saturating_sub(atime.seconds) >= DAY_S
}

impl Vfs {
    /// Another wish of who mounts, from now on.
    pub fn set_access_times(&self, mode: AccessTimes) {
        self.pending_atimes.set_mode(mode);
    }

    /// A read of what has this row (as it is stored, or open): moves the time of
    /// access where relatime does. True when it moved.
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
            tracing::warn!(%error, "times of access are not written");
        }
        true
    }

    /// Writes what has waited long.
    pub(crate) fn write_due_access_times(&self) {
        if self.pending_atimes.is_due(self.now())
            && let Err(error) =
                self.write_access_times(MAX_PENDING_ATIMES.div_ceil(ATIME_BATCH_ROWS))
        {
            tracing::warn!(%error, "times of access are not written; they wait on");
        }
    }

    /// Writes times that wait, at most so many pages.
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
                    // Who holds it is committing it: this one waits on.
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
