//! Retired staging files: discarded, but possibly still referenced by a durable record.
//!
//! A staging file's record lets recovery find it after a crash. Until the removal of the record is
//! durable, a crash can bring the record back. A discarded file is therefore *retired* first: it is
//! moved among the store's segment files, without an entry in the block index.
//!
//! The thread that persists the metadata takes a batch of retired files beforehand, and removes
//! them afterwards. Garbage collection finds those left by a crash or in excess of
//! [`MAX_TRACKED_FILES`].

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::types::{Ino, SegmentId};
use parking_lot::Mutex;

use super::header::parse_header;

/// Maximum number of retired files tracked.
const MAX_TRACKED_FILES: usize = 4096;
/// Files handled per metadata persist, so that they add little to its cost.
const MAX_BATCH_FILES: usize = 64;

/// A retired staging file that awaits removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Aside {
    /// The inode whose record may refer to the file.
    pub ino: Ino,
    pub id: SegmentId,
    /// The disk space that the file occupies.
    pub bytes: u64,
}

impl Aside {
    /// Returns whether `header`, the page that [`crate::Staging::pages`] stores under
    /// [`crate::Staging::HEADER_LEAF`], refers to this file. Also returns true if the header
    /// cannot be parsed, so that the file is kept.
    #[must_use]
    pub fn is_named_by(&self, header: &[u8]) -> bool {
        parse_header(header).is_none_or(|header| header.id == self.id)
    }
}

/// The retired files of one store.
#[derive(Debug, Default)]
pub(crate) struct RetiredFiles {
    /// The files that await removal, in the order in which they were queued.
    files: Mutex<VecDeque<Aside>>,
    /// The total size of all files retired so far, including those that have been removed.
    bytes: AtomicU64,
}

impl RetiredFiles {
    /// Counts a newly retired file that occupies `bytes`, and queues it for removal.
    pub fn add(&self, ino: Ino, id: SegmentId, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.keep(Aside { ino, id, bytes });
    }

    /// Total bytes retired since the store was opened.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Removes and returns the oldest entries, at most [`MAX_BATCH_FILES`].
    pub fn take_batch(&self) -> Vec<Aside> {
        let mut files = self.files.lock();
        let count = files.len().min(MAX_BATCH_FILES);
        files.drain(..count).collect()
    }

    /// Queues a file for removal. If the queue is full, the file is left to garbage collection.
    pub fn keep(&self, aside: Aside) {
        let mut files = self.files.lock();
        if files.len() < MAX_TRACKED_FILES {
            files.push_back(aside);
        }
    }
}
