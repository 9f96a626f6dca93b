//! Tracks which pages of an overlay replace the base, and which leaves changed since they were
//! hashed.
//!
//! A [`PageMap`] is the set of pages that a staging file holds itself. It is persisted in the
//! metadata, so that the overlay can be recovered after a crash. [`Generations`] live only in
//! memory, and let a leaf be hashed without blocking its writer.

use std::collections::BTreeMap;
use std::ops::Range;

/// Page size in bytes. It cannot change, because page bitmaps are persisted.
pub(crate) const PAGE: u64 = 4096;

/// A set of pages, stored as one bitmap per leaf plus runs of fully set leaves, so that a 1 TiB
/// hole takes one entry. Bit `p % 8` of byte `p / 8` represents page `p` of the leaf.
#[derive(Debug, Clone, Default)]
pub(crate) struct PageMap {
    /// The number of pages in a leaf.
    pages_per_leaf: u64,
    /// Bitmaps of the leaves that are, or once were, partially set. None of them is in a run.
    bitmaps: BTreeMap<u64, Vec<u8>>,
    /// Runs of fully set leaves, from first leaf to exclusive end. Adjacent runs are merged.
    full_runs: BTreeMap<u64, u64>,
    /// Number of pages set in `bitmaps`.
    bitmap_pages: u64,
}

/// Consecutive pages that are all set, or all clear.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PageRun {
    pub is_set: bool,
    /// The first page after the run.
    pub end: u64,
}

/// Tag byte of a persisted run, followed by the run's exclusive end (8 bytes, little endian). A run
/// is distinguished from a bitmap by its length.
const RUN_TAG: u8 = 1;
const RUN_BYTES: usize = 9;

impl PageMap {
    pub fn new(leaf_size: u64) -> Self {
        let pages_per_leaf = leaf_size.div_ceil(PAGE).max(1);
        Self {
            pages_per_leaf,
            bitmaps: BTreeMap::new(),
            full_runs: BTreeMap::new(),
            bitmap_pages: 0,
        }
    }

    /// Marks pages `start..end`.
    pub fn set(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }

        // The leaves `first..last` are covered entirely, and become a run. The pages on either side
        // go into bitmaps.
        let first = start.div_ceil(self.pages_per_leaf);
        let last = end / self.pages_per_leaf;
        if first >= last {
            return self.set_bits(start, end);
        }

        self.set_bits(start, first * self.pages_per_leaf);
        self.set_full_leaves(first, last);
        self.set_bits(last * self.pages_per_leaf, end);
    }

    /// Marks pages `start..end` in the bitmaps of their leaves, unless a run already covers them.
    fn set_bits(&mut self, start: u64, end: u64) {
        let bytes = self.pages_per_leaf.div_ceil(8) as usize;
        for page in start..end {
            let leaf = page / self.pages_per_leaf;
            if self.full_run_containing(leaf).is_some() {
                continue;
            }

            let bits = self.bitmaps.entry(leaf).or_insert_with(|| vec![0; bytes]);
            let index = page % self.pages_per_leaf;
            let byte = &mut bits[(index / 8) as usize];
            let bit = 1 << (index % 8);
            self.bitmap_pages += u64::from(*byte & bit == 0);
            *byte |= bit;
        }
    }

    /// Marks all pages of the leaves `first..last`.
    fn set_full_leaves(&mut self, mut first: u64, mut last: u64) {
        debug_assert!(first < last, "a run of leaves is empty");
        let inside: Vec<u64> = self.bitmaps.range(first..last).map(|(leaf, _)| *leaf).collect();
        for leaf in inside {
            let bits = self.bitmaps.remove(&leaf).unwrap_or_default();
            self.bitmap_pages -= count_set_bits(&bits);
        }

        // Merge overlapping and adjacent runs.
        while let Some((&start, &end)) = self.full_runs.range(..=last).next_back() {
            if end < first {
                break;
            }
            self.full_runs.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        self.full_runs.insert(first, last);
    }

    /// Returns the run of fully set leaves that contains `leaf`.
    fn full_run_containing(&self, leaf: u64) -> Option<Range<u64>> {
        let (&start, &end) = self.full_runs.range(..=leaf).next_back()?;
        (leaf < end).then_some(start..end)
    }

    /// Clears all pages from `start` onwards.
    pub fn clear_from(&mut self, start: u64) {
        let leaf = start / self.pages_per_leaf;
        // A run that contains `start` is cut back. The pages of its last leaf that stay set become
        // a bitmap.
        if let Some(Range { start: first, .. }) = self.full_run_containing(leaf) {
            self.full_runs.remove(&first);
            if first < leaf {
                self.full_runs.insert(first, leaf);
            }
            self.set_bits(leaf * self.pages_per_leaf, start);
        }
        drop(self.full_runs.split_off(&leaf));

        let mut rest = self.bitmaps.split_off(&leaf);
        if let Some(mut bits) = rest.remove(&leaf) {
            for index in start % self.pages_per_leaf..self.pages_per_leaf {
                bits[(index / 8) as usize] &= !(1 << (index % 8));
            }
            if bits.iter().any(|byte| *byte != 0) {
                self.bitmaps.insert(leaf, bits);
            }
        }
        self.bitmap_pages = self.bitmaps.values().map(|bits| count_set_bits(bits)).sum();
    }

    /// Returns the unset bytes of partially set leaves, which a commit copies from the base.
    pub fn missing_bytes(&self) -> u64 {
        (self.bitmaps.len() as u64 * self.pages_per_leaf).saturating_sub(self.bitmap_pages) * PAGE
    }

    /// Returns whether any page of `leaf` is set.
    pub fn has_page_in(&self, leaf: u64) -> bool {
        self.bitmaps.contains_key(&leaf) || self.full_run_containing(leaf).is_some()
    }

    pub fn is_set(&self, page: u64) -> bool {
        self.run(page, page + 1).is_set
    }

    /// Returns the run that starts at `page`, up to `end` at most.
    pub fn run(&self, page: u64, end: u64) -> PageRun {
        let is_set = self.bit(page);
        let mut stop = page + 1;
        while stop < end {
            let leaf = stop / self.pages_per_leaf;
            if is_set && let Some(leaves) = self.full_run_containing(leaf) {
                // Skip over the fully set leaves.
                stop = (leaves.end * self.pages_per_leaf).min(end);
            } else if !is_set
                && stop.is_multiple_of(self.pages_per_leaf)
                && !self.bitmaps.contains_key(&leaf)
            {
                if self.full_run_containing(leaf).is_some() {
                    break;
                }

                // A leaf without a bitmap has no page set, so skip to the next bitmap or run.
                let next = self.next_stored_leaf(leaf);
                stop = next.map_or(end, |next| next * self.pages_per_leaf).min(end);
            } else if self.bit(stop) == is_set {
                stop += 1;
            } else {
                break;
            }
        }

        PageRun { is_set, end: stop.min(end) }
    }

    /// Returns the first leaf from `from` onwards that has a bitmap or starts a run.
    fn next_stored_leaf(&self, from: u64) -> Option<u64> {
        let next_bitmap = self.bitmaps.range(from..).next().map(|(leaf, _)| *leaf);
        let next_run = self.full_runs.range(from..).next().map(|(leaf, _)| *leaf);
        next_bitmap.into_iter().chain(next_run).min()
    }

    fn bit(&self, page: u64) -> bool {
        let leaf = page / self.pages_per_leaf;
        let index = page % self.pages_per_leaf;
        match self.bitmaps.get(&leaf) {
            Some(bits) => bits[(index / 8) as usize] & (1 << (index % 8)) != 0,
            None => self.full_run_containing(leaf).is_some(),
        }
    }

    /// Returns the sorted, disjoint runs of leaves below `end` that have any page set.
    pub fn leaf_runs(&self, end: u64) -> Vec<Range<u64>> {
        let partial = self.bitmaps.range(..end).map(|(leaf, _)| *leaf..*leaf + 1);
        let mut partial = partial.peekable();
        let full = self.full_runs.range(..end).map(|(first, last)| *first..(*last).min(end));
        let mut full = full.peekable();

        // Merge the two sorted sequences, and join ranges that touch.
        let mut runs: Vec<Range<u64>> = Vec::new();
        loop {
            let is_partial_next = match (partial.peek(), full.peek()) {
                (Some(a), Some(b)) => a.start < b.start,
                (Some(_), None) => true,
                (None, _) => false,
            };
            let next = if is_partial_next { partial.next() } else { full.next() };
            let Some(next) = next else { return runs };
            match runs.last_mut() {
                Some(last) if last.end == next.start => last.end = next.end,
                _ => runs.push(next),
            }
        }
    }

    /// Serializes the map: bitmaps keyed by leaf, and runs keyed by their first leaf.
    pub fn export(&self) -> Vec<(u64, Vec<u8>)> {
        let bits = self.bitmaps.iter().map(|(leaf, bits)| (*leaf, bits.clone()));
        let runs = self.full_runs.iter().map(|(first, last)| {
            let mut run = vec![RUN_TAG];
            run.extend(last.to_le_bytes());
            (*first, run)
        });
        bits.chain(runs).collect()
    }

    /// Loads one entry from [`PageMap::export`]. Returns false if it does not match the leaf size.
    #[must_use]
    pub fn import(&mut self, leaf: u64, bits: &[u8]) -> bool {
        if bits.len() as u64 == self.pages_per_leaf.div_ceil(8) {
            if bits.iter().any(|byte| *byte != 0) {
                let before = self.bitmaps.insert(leaf, bits.to_vec());
                self.bitmap_pages += count_set_bits(bits);
                self.bitmap_pages -= before.map_or(0, |bits| count_set_bits(&bits));
            }
            return true;
        }

        // An entry that does not have the length of a bitmap must be a run.
        let Some((&RUN_TAG, end)) = bits.split_first() else { return false };
        let end = end.try_into().map_or(0, u64::from_le_bytes);
        let fits = bits.len() == RUN_BYTES && end > leaf;
        if fits {
            self.set_full_leaves(leaf, end);
        }
        fits
    }

    pub fn memory_bytes(&self) -> u64 {
        /// The approximate size of a tree entry and a vector header.
        const ENTRY_BYTES: u64 = 64;

        let bitmap_bytes = self.pages_per_leaf.div_ceil(8);
        self.bitmaps.len() as u64 * (bitmap_bytes + ENTRY_BYTES)
            + self.full_runs.len() as u64 * ENTRY_BYTES
    }
}

fn count_set_bits(bits: &[u8]) -> u64 {
    bits.iter().map(|byte| u64::from(byte.count_ones())).sum()
}

/// A change to more leaves than this is recorded as a change to the whole tail of the file.
const MAX_TRACKED_LEAVES: u64 = 64;

/// The minimum generation of all leaves from `first_leaf` onwards.
#[derive(Debug, Clone, Copy)]
struct Tail {
    first_leaf: u64,
    generation: u64,
}

/// Per-leaf change counters, used to detect that a hash computed concurrently with writes is stale.
/// Large ranges share one counter, which at worst causes an unnecessary rehash.
#[derive(Debug, Clone, Default)]
pub struct Generations {
    /// The latest generation. Every change increases it.
    latest: u64,
    /// The generation of the last change to each leaf.
    leaves: BTreeMap<u64, u64>,
    /// The counter that is shared by all leaves from some index onwards.
    tail: Option<Tail>,
}

impl Generations {
    /// Records a change to leaves `first..=last`.
    pub fn touch(&mut self, first: u64, last: u64) {
        debug_assert!(first <= last, "a change ends before it begins");
        self.latest += 1;
        if last - first > MAX_TRACKED_LEAVES {
            return self.touch_from(first);
        }
        for leaf in first..=last {
            self.leaves.insert(leaf, self.latest);
        }
    }

    /// Records a change to all leaves from `first` onwards.
    pub(crate) fn touch_from(&mut self, first: u64) {
        self.latest += 1;
        let first = self.tail.map_or(first, |tail| tail.first_leaf.min(first));
        drop(self.leaves.split_off(&first));
        self.tail = Some(Tail { first_leaf: first, generation: self.latest });
    }

    /// Returns the generation of `leaf`, which is 0 if it has never changed.
    pub fn get(&self, leaf: u64) -> u64 {
        let own = self.leaves.get(&leaf).copied().unwrap_or(0);
        match self.tail {
            Some(tail) if leaf >= tail.first_leaf => own.max(tail.generation),
            _ => own,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cross_leaves_and_skip_those_without_bitmap() {
        let mut map = PageMap::new(4 * PAGE);
        map.set(2, 6);
        map.set(1000, 1001);
        assert_eq!(map.run(0, 5000), PageRun { is_set: false, end: 2 });
        assert_eq!(map.run(3, 5000), PageRun { is_set: true, end: 6 });
        assert_eq!(map.run(6, 5000), PageRun { is_set: false, end: 1000 });
        assert_eq!(map.run(1001, 5000), PageRun { is_set: false, end: 5000 });
        assert_eq!((map.bitmap_pages, map.missing_bytes()), (5, 7 * PAGE));

        map.set(2, 4);
        assert_eq!(map.bitmap_pages, 5);
        map.clear_from(3);
        assert_eq!((map.bitmap_pages, map.missing_bytes()), (1, 3 * PAGE));
        assert_eq!(map.run(2, 5000), PageRun { is_set: true, end: 3 });
        assert_eq!(map.leaf_runs(u64::MAX).as_slice(), std::slice::from_ref(&(0..1)));
    }

    #[test]
    fn a_map_with_runs_is_the_same_set_of_pages() {
        let seed = u64::from(std::process::id());
        println!("seed {seed}");
        let mut random = seed | 1;
        let mut next = |below: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % below
        };

        for _ in 0..400 {
            let mut map = PageMap::new(4 * PAGE);
            let mut pages = [false; 80];
            for _ in 0..12 {
                let start = next(70);
                let end = start + next(80 - start) + 1;
                if next(4) == 0 {
                    map.clear_from(start);
                    pages[start as usize..].fill(false);
                } else {
                    map.set(start, end);
                    pages[start as usize..end as usize].fill(true);
                }

                let mut copy = PageMap::new(4 * PAGE);
                assert!(map.export().iter().all(|(leaf, bits)| copy.import(*leaf, bits)));
                for map in [&map, &copy] {
                    for page in 0..80 {
                        let set = pages[page];
                        let stop = (page..80).find(|index| pages[*index] != set).unwrap_or(80);
                        assert_eq!(
                            map.run(page as u64, 80),
                            PageRun { is_set: set, end: stop as u64 },
                            "{page} {map:?}"
                        );
                    }
                }

                let runs = map.leaf_runs(u64::MAX);
                for leaf in 0..20u64 {
                    let any = pages[leaf as usize * 4..][..4].contains(&true);
                    let listed = runs.iter().any(|run| run.contains(&leaf));
                    assert_eq!(listed, any, "leaf {leaf} of {map:?}");
                }
                assert!(runs.windows(2).all(|pair| pair[0].end < pair[1].start), "{runs:?}");
            }
        }
    }

    #[test]
    fn a_run_of_16_tib_is_one_entry() {
        let mut map = PageMap::new(1 << 20);
        map.set(1, 1 << 32);
        assert_eq!(map.export().len(), 2);
        assert_eq!(map.run(1, 1 << 32), PageRun { is_set: true, end: 1 << 32 });
        map.clear_from((1 << 31) + 3);
        assert_eq!(map.run(1, 1 << 32), PageRun { is_set: true, end: (1 << 31) + 3 });
        assert!(map.memory_bytes() < 1024);
    }

    #[test]
    fn leaf_generation_increases_on_touch() {
        let mut generations = Generations::default();
        generations.touch(3, 3);
        let three = generations.get(3);
        generations.touch(4, 4);
        assert_eq!(generations.get(3), three);
        generations.touch_from(2);
        assert!(generations.get(3) > three && generations.get(2) > 0 && generations.get(1) == 0);

        let three = generations.get(3);
        generations.touch(3, 3);
        assert!(generations.get(3) > three);
    }
}
