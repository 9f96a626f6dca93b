//! Tracks the blocks that were written or looked up recently.
//!
//! Garbage collection first marks the blocks that files refer to, and then sweeps the others. A
//! commit may run in between and use a block that was not marked. The sweep therefore also keeps
//! the blocks that are recorded here.

use cairnfs_base::types::Cid;

use super::mark_set::MarkSet;

/// Filter size, enough for about 1.6 million blocks between GC passes. Beyond that, garbage is
/// retained longer.
const RECENT_BYTES: u64 = 2 << 20;

/// Recently written or deduplicated blocks. Each GC pass starts a new generation, and the previous
/// one is kept while a commit that started in it is still running.
pub(crate) struct RecentBlocks {
    current: MarkSet,
    previous: Option<MarkSet>,
    generation: usize,
}

/// Returns an empty filter of [`RECENT_BYTES`].
fn empty_set() -> MarkSet {
    // The number of blocks is unknown, so only the byte limit determines the size.
    MarkSet::new(u64::MAX, RECENT_BYTES)
}

impl RecentBlocks {
    pub fn new() -> Self {
        Self { current: empty_set(), previous: None, generation: 0 }
    }

    /// Records that a block was written or looked up.
    pub fn touch(&self, cid: &Cid) {
        self.current.insert(cid);
    }

    /// Returns whether a block may have been used recently. False positives are possible.
    pub fn contains(&self, cid: &Cid) -> bool {
        self.current.contains(cid) || self.previous.as_ref().is_some_and(|set| set.contains(cid))
    }

    pub fn generation(&self) -> usize {
        self.generation
    }

    /// Starts a new generation. The current set is kept if `has_commits` reports a running commit
    /// for its generation.
    pub fn rotate(&mut self, has_commits: impl FnOnce(usize) -> bool) {
        let finished = std::mem::replace(&mut self.current, empty_set());
        self.previous = has_commits(self.generation).then_some(finished);
        self.generation += 1;
    }
}
