//! Staging files that were let go of while the record of a sync may still name
//! them: they lie among the segments, unindexed, until the metadata that names
//! them no more is durable. Who persists it asks for them before and removes them
//! afterwards. After a crash, or beyond [`FILES_MAX`], a collection finds them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::header::parse_header;
use crate::types::{Ino, SegmentId};

/// Most files that are kept in mind.
const FILES_MAX: usize = 4096;
/// Looked at beside one persist: it is to stay a small part of it.
const BATCH_MAX: usize = 64;

/// A staging file that was let go of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Aside {
    /// The inode whose record may name it.
    pub ino: Ino,
    pub(crate) id: SegmentId,
    pub(crate) bytes: u64,
}

impl Aside {
    /// Whether the page that [`crate::store::Staging::pages`] keeps under
    /// [`crate::store::Staging::HEADER_LEAF`] names it. One that is not understood may.
    #[must_use]
    pub fn is_named_by(&self, header: &[u8]) -> bool {
        parse_header(header).is_none_or(|(id, _)| id == self.id)
    }
}

/// Those of one store.
#[derive(Debug, Default)]
pub(crate) struct RetiredFiles {
    files: Mutex<VecDeque<Aside>>,
    bytes: AtomicU64,
}

impl RetiredFiles {
    pub fn add(&self, ino: Ino, id: SegmentId, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.keep(Aside { ino, id, bytes });
    }

    /// Total bytes retired since the store was opened.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Removes and returns the oldest entries, at most [`BATCH_MAX`].
    pub fn take_batch(&self) -> Vec<Aside> {
        let mut files = self.files.lock();
        let count = files.len().min(BATCH_MAX);
        files.drain(..count).collect()
    }

    pub fn keep(&self, aside: Aside) {
        let mut files = self.files.lock();
        if files.len() < FILES_MAX {
            files.push_back(aside);
        }
    }
}
