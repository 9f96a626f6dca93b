//! The byte ranges of a file that changed since its last patch or commit.
//!
//! The next journal patch of the file carries the bytes in these ranges. Once a change cannot be
//! described in this way, the file has to be committed instead.

use std::ops::Range;

use crate::replication::Edit;

/// Within the committed content, patches cover whole pages, so that a replay need not read it.
const PAGE: u64 = 4096;
/// The number of ranges at which they are merged. If more than half of them remain, the file is
/// committed instead of patched.
const MAX_RANGES: usize = 2048;

/// The writes and truncations of one file that the journal does not have yet.
#[derive(Debug, Default)]
pub(crate) struct DirtyRanges {
    ranges: Vec<Range<u64>>,
    /// The smallest size that the file was truncated to.
    keep: Option<u64>,
    /// Some change is not described here, so only a commit can replicate the file.
    needs_commit: bool,
}

impl DirtyRanges {
    pub fn note_write(&mut self, range: Range<u64>) {
        if self.needs_commit {
            return;
        }

        debug_assert!(self.ranges.len() < MAX_RANGES, "the ranges were not merged at their limit");
        match self.ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.ranges.push(range),
        }

        if self.ranges.len() == MAX_RANGES {
            merge(&mut self.ranges);
            if self.ranges.len() > MAX_RANGES / 2 {
                self.invalidate();
            }
        }
    }

    pub fn note_truncation(&mut self, size: u64) {
        self.keep = Some(self.keep.map_or(size, |keep| keep.min(size)));
    }

    /// Notes a change that a patch cannot describe, such as a new hole.
    pub fn invalidate(&mut self) {
        *self = Self { needs_commit: true, ..Self::default() };
    }

    /// Returns the changes to a file of `size` bytes, of which `base_size` overlay committed
    /// content. Returns `None` if only a commit can replicate the file.
    pub fn edit(&self, size: u64, base_size: u64) -> Option<Edit> {
        if self.needs_commit {
            return None;
        }

        let overlay_end = base_size.next_multiple_of(PAGE);
        let widen = |range: &Range<u64>| {
            let start =
                if range.start < overlay_end { range.start / PAGE * PAGE } else { range.start };
            let end =
                if range.end < overlay_end { range.end.next_multiple_of(PAGE) } else { range.end };
            start..end.min(size)
        };
        let mut ranges = self.ranges.iter().filter(|range| !range.is_empty()).map(widen).collect();
        merge(&mut ranges);
        Some(Edit { keep: self.keep.unwrap_or(size), size, ranges })
    }
}

/// Sorts the ranges, drops the empty ones, and joins those that touch.
fn merge(ranges: &mut Vec<Range<u64>>) {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ranges_within_the_base_grow_to_pages() {
        let mut dirty = DirtyRanges::default();
        for range in [20_000..20_010, 10..20, 4000..4100, 30_000..40_000] {
            dirty.note_write(range);
        }
        dirty.note_truncation(35_000);
        let ranges = vec![0..8192, 20_000..20_010, 30_000..35_000];
        assert_eq!(dirty.edit(35_000, 5000), Some(Edit { keep: 35_000, size: 35_000, ranges }));
    }

    #[test]
    fn rewrites_merge_and_scattered_writes_overflow() {
        let mut dirty = DirtyRanges::default();
        (0..10_000).for_each(|_| dirty.note_write(5..6));
        assert_eq!(dirty.edit(1 << 20, 0).unwrap().bytes(), 1);
        (0..10_000).for_each(|n| dirty.note_write(n * 2..n * 2 + 1));
        assert_eq!(dirty.edit(1 << 20, 0), None);
    }
}
