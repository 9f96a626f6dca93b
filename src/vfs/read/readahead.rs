//! Readahead for sequential reads of files that are not stored locally.
//!
//! The algorithm follows the kernel's (mm/readahead.c). The second consecutive read prefetches one
//! leaf. Each time the reader enters the most recent window, a window four times as large is
//! requested after it. Once the window has its full size, it is requested ever earlier. A seek or a
//! close ends the sequence: fetches in flight complete and are kept, but no more are started.
//!
//! A *batch* is the range of one window. The *lead* is how many bytes before the start of the most
//! recent window the reader triggers the next one. If the local store is a cache, the windows and
//! the lead stay within the part of it that is this reader's *share* (`store::cache::upcoming`).
//!
//! Readahead never blocks; when memory is short, it requests part of a window. For a local file, it
//! costs three comparisons per read.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use cairnfs_base::types::Cid;
use cairnfs_replication::ReplicaLocations;
use cairnfs_store::{LocalStore, UpcomingLeaves};
use parking_lot::Mutex;

/// Maximum window size in bytes.
const MAX_WINDOW: u64 = 8 << 20;
/// The factor by which each window exceeds the one before it.
const WINDOW_GROWTH: u64 = 4;
/// The largest lead with which a window is requested. With it, up to 40 MiB are requested, so that
/// the network stays busy while some of them are verified and stored.
const MAX_LEAD: u64 = 24 << 20;
/// A full window ends at a multiple of this, so that its range requests do not straddle packs, the
/// objects in which backends store many blocks together.
const ALIGNMENT: u64 = 4 << 20;
/// The kernel delivers one reader's requests out of order, so a read up to this many bytes back is
/// not a seek.
const REORDER_TOLERANCE: u64 = 8 << 20;
/// Readahead stops after this many consecutive batches that were already local.
const MAX_LOCAL_BATCHES: u32 = 2;

/// The replica locations of the content that a handle has read last.
struct CachedLocations {
    root: Cid,
    locations: ReplicaLocations,
}

/// The bounds on one reader's readahead, in bytes.
struct Limits {
    max_window: u64,
    max_lead: u64,
}

/// The readahead state of one handle.
#[derive(Default)]
pub struct Readahead {
    stream: Mutex<SequentialStream>,
    locations: Mutex<Option<CachedLocations>>,
    /// The prefetched leaves that a cache should keep for this reader. It is initialized at the
    /// first prefetch, to `None` unless the store is a cache.
    upcoming: OnceLock<Option<Arc<UpcomingLeaves>>>,
}

impl Readahead {
    /// Records a read, and returns the range to prefetch, if any. See
    /// [`SequentialStream::record_read`].
    pub fn next_batch(
        &self,
        range: &Range<u64>,
        size: u64,
        leaf_size: u64,
        missed: bool,
    ) -> Option<Range<u64>> {
        if let Some(Some(upcoming)) = self.upcoming.get() {
            upcoming.advance_to(range.start);
        }
        self.stream.lock().record_read(range, size, leaf_size, missed)
    }

    /// Returns the list of the leaves that a cache should keep for this reader.
    pub(crate) fn upcoming(&self, store: &LocalStore) -> Option<&UpcomingLeaves> {
        self.upcoming.get_or_init(|| store.register_reader()).as_deref()
    }

    /// Sets how many bytes the following batches may reach ahead of the reader.
    pub(crate) fn limit_to(&self, share: Option<u64>) {
        self.stream.lock().share = share;
    }

    /// Records how much of a batch was requested. See [`SequentialStream::record_prefetch`].
    pub(crate) fn record_prefetch(
        &self,
        batch: &Range<u64>,
        requested_end: u64,
        has_fetched: bool,
    ) {
        self.stream.lock().record_prefetch(batch, requested_end, has_fetched);
    }

    /// Returns the replica locations of `root`. `find` runs only when the root has changed.
    pub fn locations(
        &self,
        root: Cid,
        find: impl FnOnce() -> ReplicaLocations,
    ) -> ReplicaLocations {
        let mut cache = self.locations.lock();
        if let Some(cached) = &*cache
            && cached.root == root
        {
            return cached.locations.clone();
        }
        cache.insert(CachedLocations { root, locations: find() }).locations.clone()
    }
}

/// Detects sequential reads and sizes the readahead window.
#[derive(Debug, Default, PartialEq, Eq)]
struct SequentialStream {
    /// Set by the first read.
    has_started: bool,
    /// Set when a read needed a block that was not local. Only then is anything prefetched.
    has_missed: bool,
    /// End offset of the reads so far.
    read_end: u64,
    /// Size of the last window, in bytes.
    window: u64,
    /// The distance in bytes before the last window at which the next one is requested.
    lead: u64,
    /// End offset of the prefetches so far.
    prefetch_end: u64,
    /// A read that reaches this offset triggers the next batch.
    trigger_offset: u64,
    /// The number of consecutive batches that were already local.
    local_batches: u32,
    /// The reader's share of a cache, in bytes.
    share: Option<u64>,
}

impl SequentialStream {
    /// Returns the largest window and lead. A reader has two windows and the lead ahead of it.
    fn limits(&self, leaf_size: u64) -> Limits {
        let share = self.share.unwrap_or(u64::MAX);
        let leaf_size = leaf_size.max(1);
        let half_share_in_whole_leaves = share / 2 / leaf_size * leaf_size;
        let max_window = half_share_in_whole_leaves.min(MAX_WINDOW).max(leaf_size);
        let max_lead = share.saturating_sub(2 * max_window).min(MAX_LEAD);
        Limits { max_window, max_lead }
    }

    /// Records a read of a file of `size` bytes with leaves of `leaf_size` bytes, and returns the
    /// range to prefetch, if any. `missed` says that part of the read was not local.
    fn record_read(
        &mut self,
        range: &Range<u64>,
        size: u64,
        leaf_size: u64,
        missed: bool,
    ) -> Option<Range<u64>> {
        self.has_missed |= missed;
        // The first read, or a seek, starts a new sequence.
        if !self.is_continued_by(range) {
            *self = Self {
                has_started: true,
                has_missed: self.has_missed,
                read_end: range.end,
                ..Self::default()
            };
            return None;
        }

        // A read that does not advance, such as a retry of the same read, triggers nothing.
        if range.end <= self.read_end {
            return None;
        }

        self.read_end = range.end;
        if !self.has_missed || self.read_end < self.trigger_offset {
            return None;
        }

        self.grow_window(size, leaf_size)
    }

    /// Returns whether a read begins near the end of the reads so far. It may skip forward by a
    /// window or by its own length. It may go back by its own length, or by `REORDER_TOLERANCE`
    /// once readahead has begun.
    fn is_continued_by(&self, range: &Range<u64>) -> bool {
        let len = range.end.saturating_sub(range.start);
        let max_forward = self.window.max(len);
        let max_backward = if self.window > 0 { REORDER_TOLERANCE } else { len };
        self.has_started
            && range.start <= self.read_end.saturating_add(max_forward)
            && range.start.saturating_add(max_backward) >= self.read_end
    }

    /// Enlarges the window and its lead, and returns the next range to prefetch, if any.
    fn grow_window(&mut self, size: u64, leaf_size: u64) -> Option<Range<u64>> {
        let Limits { max_window, max_lead } = self.limits(leaf_size);
        if self.window >= MAX_WINDOW {
            self.lead += MAX_WINDOW;
        }
        self.lead = self.lead.min(max_lead);
        self.window = self.window.saturating_mul(WINDOW_GROWTH).clamp(leaf_size, max_window);

        // The window begins after both the earlier prefetches and the leaf that is being read.
        let from = self.prefetch_end.max(self.read_end.next_multiple_of(leaf_size.max(1)));
        let mut to = from.saturating_add(self.window);
        if self.window >= MAX_WINDOW && leaf_size <= ALIGNMENT {
            to -= to % ALIGNMENT;
        }
        let to = to.min(size);
        self.trigger_offset = from.saturating_sub(self.lead);
        if from >= to {
            return None;
        }

        self.prefetch_end = to;
        Some(from..to)
    }

    /// Records that `batch` is local or in flight up to `requested_end`. `has_fetched` says that
    /// some of it was not local.
    fn record_prefetch(&mut self, batch: &Range<u64>, requested_end: u64, has_fetched: bool) {
        debug_assert!(requested_end <= batch.end, "a prefetch reaches beyond its batch");

        if requested_end < batch.end {
            self.pause_at(requested_end);
        } else if has_fetched {
            self.local_batches = 0;
        } else {
            self.local_batches += 1;
            if self.local_batches >= MAX_LOCAL_BATCHES {
                self.has_missed = false;
                self.local_batches = 0;
            }
        }
    }

    /// Postpones the next batch, after a shortage of memory has ended this one at `requested_end`.
    fn pause_at(&mut self, requested_end: u64) {
        self.prefetch_end = requested_end;

        // Memory is freed as the reader advances. Let it get through half a window first, but
        // through no more than half of the prefetched bytes, so that it does not run out of them.
        let prefetched_bytes = requested_end.saturating_sub(self.read_end);
        let pause_end = self.read_end + (self.window / 2).min(prefetched_bytes / 2);
        // A complete window that ended at `requested_end` would trigger the next one here.
        let usual_trigger = requested_end.saturating_sub(self.lead + self.window);
        self.trigger_offset = pause_end.max(usual_trigger);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAF: u64 = 1 << 20;
    const SIZE: u64 = 256 * LEAF;

    /// Makes `steps` sequential reads of `step` bytes starting at `from`, and returns the
    /// prefetched ranges.
    fn read_on(stream: &mut SequentialStream, from: u64, step: u64, steps: u64) -> Vec<Range<u64>> {
        let reads = (0..steps).map(|n| from + n * step..(from + (n + 1) * step).min(SIZE));
        let mut requested = Vec::new();
        for range in reads {
            if let Some(batch) = stream.record_read(&range, SIZE, LEAF, true) {
                stream.record_prefetch(&batch, batch.end, true);
                requested.push(batch);
            }
        }
        requested
    }

    #[test]
    fn sequential_reads_grow_window_up_to_limit() {
        let mut stream = SequentialStream::default();
        let requested = read_on(&mut stream, 0, 128 << 10, SIZE / (128 << 10));
        let sizes: Vec<u64> =
            requested.iter().map(|batch| (batch.end - batch.start) / LEAF).collect();
        assert_eq!(sizes[..5], [1, 4, 6, 8, 8]);
        assert!(sizes.iter().all(|leaves| *leaves <= MAX_WINDOW / LEAF), "{sizes:?}");
        assert_eq!(requested[0].start, LEAF);
        assert!(
            requested.windows(2).all(|two| two[0].end == two[1].start),
            "no range is requested twice: {requested:?}"
        );
        assert_eq!(requested.last().unwrap().end, SIZE, "no range extends past EOF");
    }

    #[test]
    fn long_stream_keeps_between_16_and_40_mib_in_flight() {
        let mut stream = SequentialStream::default();
        for leaf in 0..200 {
            read_on(&mut stream, leaf * LEAF, LEAF, 1);
            let ahead = stream.prefetch_end.saturating_sub(stream.read_end) / LEAF;
            assert!(ahead <= 40 && (leaf < 16 || ahead >= 16), "{ahead} leaves ahead of {leaf}");
        }
    }

    #[test]
    fn stream_stays_within_its_share_of_a_cache() {
        for share in [0, 2, 3, 5, 16, 20, 33] {
            let mut stream = SequentialStream::default();
            for leaf in 0..200 {
                read_on(&mut stream, leaf * LEAF, LEAF / 8, 8);
                stream.share = Some(share * LEAF);
                let ahead = stream.prefetch_end.saturating_sub(stream.read_end) / LEAF;
                assert!(leaf < 8 || (1..=share.max(2)).contains(&ahead), "{ahead} of {share}");
            }
        }
    }

    #[test]
    fn random_and_repeated_reads_prefetch_nothing() {
        let mut stream = SequentialStream::default();
        for n in 0..1000 {
            // Far from the previous read.
            let start = n * 7919 % (SIZE / 4096) * 4096;
            let range = start..start + 4096;
            assert_eq!(stream.record_read(&range, SIZE, LEAF, true), None, "{range:?}");
            assert_eq!(
                stream.record_read(&range, SIZE, LEAF, false),
                None,
                "a repeated read prefetches nothing"
            );
        }

        let mut stream = SequentialStream::default();
        assert_eq!(read_on(&mut stream, 0, LEAF, 8).len(), 5);
        assert_eq!(stream.record_read(&(100 * LEAF..101 * LEAF), SIZE, LEAF, true), None);

        let again = stream.record_read(&(101 * LEAF..102 * LEAF), SIZE, LEAF, false);
        assert_eq!(again, Some(102 * LEAF..103 * LEAF), "the window is reset");
    }

    #[test]
    fn reordered_reads_count_as_sequential() {
        let mut stream = SequentialStream::default();
        read_on(&mut stream, 0, LEAF / 4, 20);
        let window = stream.window;
        for leaf in [7, 6, 9, 8, 5] {
            stream.record_read(&(leaf * LEAF..(leaf + 1) * LEAF), SIZE, LEAF, true);
        }
        assert!(stream.window >= window && stream.read_end == 10 * LEAF, "{stream:?}");
    }

    #[test]
    fn local_file_is_not_prefetched() {
        let mut stream = SequentialStream::default();
        for n in 0..100 {
            assert_eq!(stream.record_read(&(n * LEAF..(n + 1) * LEAF), SIZE, LEAF, false), None);
        }

        // One block was missing. Readahead stops again once the following batches turn out to be
        // local.
        let mut probes = 0;
        for n in 100..200 {
            if let Some(batch) =
                stream.record_read(&(n * LEAF..(n + 1) * LEAF), SIZE, LEAF, n == 100)
            {
                stream.record_prefetch(&batch, batch.end, false);
                probes += 1;
            }
        }
        assert_eq!(probes, MAX_LOCAL_BATCHES);
    }

    #[test]
    fn low_budget_pauses_and_resumes() {
        let mut stream = SequentialStream::default();
        read_on(&mut stream, 0, LEAF, 4);
        let batch = stream.record_read(&(4 * LEAF..8 * LEAF), SIZE, LEAF, true).unwrap();
        let requested_end = batch.start + LEAF;
        stream.record_prefetch(&batch, requested_end, true);
        assert_eq!(stream.record_read(&(8 * LEAF..9 * LEAF), SIZE, LEAF, false), None);
        let resumed = read_on(&mut stream, 9 * LEAF, LEAF, 3);
        assert_eq!(resumed[0].start, requested_end);
    }
}
