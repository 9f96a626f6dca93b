//! Guesses whether a process that lists directories needs the attributes of their files.
//!
//! With `FUSE_READDIRPLUS_AUTO`, the kernel requests attributes at the start of each directory, and
//! later only after a lookup in it (`fuse_use_readdirplus`, fs/fuse/readdir.c). `du` needs them,
//! while `find` spends most of its time on them for nothing. A process that already has the
//! attributes sends no lookups, so the first reply is occasionally cut short before the first file.
//! The lookups that follow, if any, distinguish the two cases.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Number of files whose attributes are sent after each sign of interest.
const CREDIT: u32 = 4096;

/// The state of the heuristic. A wrong guess, as after a race, only costs time.
#[derive(Default)]
pub(super) struct ReaddirplusHeuristic {
    lister: AtomicU32,
    credit: AtomicU32,
}

impl ReaddirplusHeuristic {
    /// Records a successful lookup of a file, which renews the credit.
    pub fn note_lookup(&self) {
        self.credit.store(CREDIT, Relaxed);
    }

    /// Returns whether thread `lister` gets the attributes of one more file.
    pub fn grants(&self, lister: u32) -> bool {
        if self.lister.swap(lister, Relaxed) != lister {
            self.note_lookup();
        }
        self.credit.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }
}
