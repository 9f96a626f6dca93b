//! Whether who lists directories wants the attributes of their files.
//!
//! With `FUSE_READDIRPLUS_AUTO` the kernel asks for them at the beginning of each directory, and
//! further on only after a lookup there (`fuse_use_readdirplus`, fs/fuse/readdir.c). `du` lives on
//! them; to `find` they are most of its time. Who has them asks nothing, so now and then the first
//! answer ends before the first file, and lookups that follow tell the two apart.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Files whose attributes are given after each sign of interest.
const CREDIT: u32 = 4096;

/// A guess: being wrong, as in a race, costs time only.
#[derive(Default)]
pub(super) struct ReaddirplusHeuristic {
    lister: AtomicU32,
    credit: AtomicU32,
}

impl ReaddirplusHeuristic {
    /// A file was looked up and found.
    pub fn note_lookup(&self) {
        self.credit.store(CREDIT, Relaxed);
    }

    /// Whether this thread of a program gets the attributes of one more file.
    pub fn grants(&self, lister: u32) -> bool {
        if self.lister.swap(lister, Relaxed) != lister {
            self.note_lookup();
        }
        self.credit.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }
}
