//! The byte ranges of a file that changed since its last patch or commit.
//!
//! A small change is replicated as a patch with the bytes in these ranges. The alternative is a
//! commit, which hashes the file into blocks and uploads those. Once a change cannot be described
//! by ranges, the file has to be committed.

use std::ops::Range;

use cairnfs_replication::Edit;

/// Where a patch overwrites committed content, it covers whole pages of this size. Replaying it
/// then never has to read the old content to fill the rest of a page.
const PAGE: u64 = 4096;
/// The number of ranges at which they are merged. If more than half of them remain, the file is
/// committed instead of patched.
const MAX_RANGES: usize = 2048;

/// The writes and truncations of one file that the journal does not have yet.
#[derive(Debug, Default)]
pub(crate) struct DirtyRanges {
    /// The written ranges. They may overlap, and are not sorted.
    ranges: Vec<Range<u64>>,
    /// The smallest size that the file was truncated to.
    min_truncated_size: Option<u64>,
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
        let smallest = self.min_truncated_size.map_or(size, |earlier| earlier.min(size));
        self.min_truncated_size = Some(smallest);
    }

    /// Notes a change that a patch cannot describe, such as a new hole.
    pub fn invalidate(&mut self) {
        *self = Self { needs_commit: true, ..Self::default() };
    }

    /// Describes the changes for a patch, or returns `None` if only a commit can replicate the
    /// file. `size` is the file's current size. Its first `base_size` bytes have committed content
    /// beneath them.
    pub fn to_edit(&self, size: u64, base_size: u64) -> Option<Edit> {
        if self.needs_commit {
            return None;
        }

        let base_end = base_size.next_multiple_of(PAGE);
        let align_to_pages = |range: &Range<u64>| {
            let start =
                if range.start < base_end { range.start / PAGE * PAGE } else { range.start };
            let end =
                if range.end < base_end { range.end.next_multiple_of(PAGE) } else { range.end };
            start..end.min(size)
        };
        let mut ranges =
            self.ranges.iter().filter(|range| !range.is_empty()).map(align_to_pages).collect();
        merge(&mut ranges);

        // This many bytes at the start of the file have survived every truncation.
        let keep = self.min_truncated_size.unwrap_or(size);
        Some(Edit { keep, size, ranges })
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
        assert_eq!(dirty.to_edit(35_000, 5000), Some(Edit { keep: 35_000, size: 35_000, ranges }));
    }

    #[test]
    fn rewrites_merge_and_scattered_writes_overflow() {
        let mut dirty = DirtyRanges::default();
        (0..10_000).for_each(|_| dirty.note_write(5..6));
        assert_eq!(dirty.to_edit(1 << 20, 0).unwrap().bytes(), 1);
        (0..10_000).for_each(|n| dirty.note_write(n * 2..n * 2 + 1));
        assert_eq!(dirty.to_edit(1 << 20, 0), None);
    }
}
