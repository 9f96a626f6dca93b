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
    /// The ID of the thread that last asked for credit.
    lister: AtomicU32,
    /// The number of files whose attributes are still sent before a reply is cut short.
    credit: AtomicU32,
}

impl ReaddirplusHeuristic {
    /// Records a successful lookup of a file, which renews the credit.
    pub fn note_lookup(&self) {
        self.credit.store(CREDIT, Relaxed);
    }

    /// Spends the credit for one file, and returns whether there was any left. The credit is
    /// renewed first if `lister` is another thread than the last time.
    pub fn take_credit(&self, lister: u32) -> bool {
        if self.lister.swap(lister, Relaxed) != lister {
            self.note_lookup();
        }
        self.credit.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }
}
