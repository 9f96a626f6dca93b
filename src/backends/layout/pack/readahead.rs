//! Readahead for packs. DAG walks and repair read thousands of small blocks in
//! roughly the order in which they were written, so sequential reads are coalesced into larger
//! requests.
//!
//! Each fetched range of a pack is cached briefly as an *extent*, and the cached extents also
//! reveal the access pattern that sizes the next fetch.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::label::BLOCK_MAX;
use super::store::PackReader;
use crate::error::BackendError;

/// Maximum readahead size, and the size of an aligned *chunk*. A read of a larger block may exceed
/// it.
const READ_MAX: u64 = 1 << 20;
/// Maximum bytes cached.
const CACHED_BYTES_MAX: u64 = 16 << 20;
/// Maximum extents cached. Each read searches them linearly, and tiny extents could otherwise
/// number 80,000.
const EXTENTS_MAX: usize = 512;
/// A read counts as sequential if it starts within this many bytes after a cached extent.
const SEQUENTIAL_GAP: u64 = 64 << 10;
/// The time for which cached data is trusted to reflect the backend.
const EXTENT_TTL: Duration = Duration::from_secs(10);
/// A chunk is prefetched at most once in this period. That bounds the waste for readers without
/// locality.
const PREFETCH_PERIOD: Duration = Duration::from_hours(1);
/// Maximum number of chunks that are prefetched in one period.
const PREFETCHED_MAX: usize = 16_384;

/// A range of a pack that is cached or being fetched.
#[derive(Debug)]
struct Extent {
    pack: String,
    range: Range<u64>,
    created_at: Instant,
    /// Start offsets already served. Each is served from the cache only once, because a caller that
    /// reads again wants the backend's current data.
    served_offsets: HashSet<u64>,
    /// The fetched bytes, or `None` if the pack does not exist.
    data: DataCell,
}

/// The bytes of an extent, which the first reader fetches for all others.
type DataCell = Arc<OnceCell<Option<Bytes>>>;

/// A reader's reference to an extent, which stays valid after the extent is evicted.
struct ExtentHandle {
    range: Range<u64>,
    data: DataCell,
}

/// A short-lived cache of pack ranges with adaptive readahead.
///
/// An isolated read fetches only the requested range, and each sequential fetch doubles in size.
#[derive(Debug, Default)]
pub(super) struct Readahead {
    /// The cached extents, oldest first.
    extents: Mutex<VecDeque<Extent>>,
    prefetched: Mutex<PrefetchHistory>,
}

/// Hashes of the chunks that were prefetched in the current period.
#[derive(Debug, Default)]
struct PrefetchHistory {
    period_start: Option<Instant>,
    chunks: HashSet<u64>,
}

impl PrefetchHistory {
    /// Records a prefetch of the chunk at `start`. Returns false if it was already prefetched in
    /// this period, or if too many chunks were.
    fn insert(&mut self, pack: &str, start: u64) -> bool {
        if self.period_start.is_none_or(|start| start.elapsed() >= PREFETCH_PERIOD) {
            *self = Self { period_start: Some(Instant::now()), chunks: HashSet::new() };
        }
        self.chunks.len() < PREFETCHED_MAX
            && self.chunks.insert(xxh3_64_with_seed(pack.as_bytes(), start))
    }
}

impl Readahead {
    /// Makes the next read at `offset` fetch all small blocks that start in the same aligned chunk.
    pub fn include_neighbours(&self, pack: &str, pack_len: u64, offset: u64) {
        let start = offset / READ_MAX * READ_MAX;
        if offset < pack_len && self.prefetched.lock().insert(pack, start) {
            let range = start..pack_len.min(start + READ_MAX + BLOCK_MAX as u64);
            register(&mut self.extents.lock(), pack, range, HashSet::new());
        }
    }

    /// Reads a range, which is cut short if the pack ends first. Returns `None` if the pack does
    /// not exist. A fetch covers at least `min_range`. For a compressed pack, that is the range of
    /// the frames which must be decoded for `requested` anyway.
    pub async fn read(
        &self,
        reader: &dyn PackReader,
        pack: &str,
        requested: Range<u64>,
        min_range: &Range<u64>,
    ) -> Result<Option<Bytes>, BackendError> {
        let ExtentHandle { range, data } = self.extent_for(pack, &requested, min_range);
        debug_assert!(
            range.start <= requested.start && requested.end <= range.end,
            "the extent does not cover the read"
        );
        let read = || reader.read_content(pack, range.clone());
        let extent_data = match data.get_or_try_init(read).await {
            // The failure may be in the readahead region, so retry with the exact range.
            Err(_) if range != requested => return reader.read_content(pack, requested).await,
            other => other?,
        };
        let Some(extent_data) = extent_data else { return Ok(None) };

        let len = extent_data.len() as u64;
        let start = requested.start - range.start;
        let end = requested.end - range.start;
        Ok(Some(extent_data.slice(start.min(len) as usize..end.min(len) as usize)))
    }

    /// Returns the cached extent that covers `requested`, or registers a new one.
    fn extent_for(
        &self,
        pack: &str,
        requested: &Range<u64>,
        min_range: &Range<u64>,
    ) -> ExtentHandle {
        let mut extents = self.extents.lock();
        let now = Instant::now();
        let expired_count =
            extents.partition_point(|extent| now.duration_since(extent.created_at) >= EXTENT_TTL);
        extents.drain(..expired_count);

        let covers = |extent: &&mut Extent| {
            let range = &extent.range;
            range.start <= requested.start && requested.end <= range.end && extent.pack == pack
        };
        let mut is_repeated = false;
        if let Some(extent) = extents.iter_mut().rev().find(covers) {
            is_repeated = !extent.served_offsets.insert(requested.start);
            if !is_repeated {
                return ExtentHandle {
                    range: extent.range.clone(),
                    data: Arc::clone(&extent.data),
                };
            }
        }

        // A repeated read asks for current data, and says nothing about the access pattern.
        let range = if is_repeated {
            requested.clone()
        } else {
            readahead_range(&extents, pack, requested)
        };
        let range = range.start.min(min_range.start)..range.end.max(min_range.end);
        let data = register(&mut extents, pack, range.clone(), HashSet::from([requested.start]));
        ExtentHandle { range, data }
    }
}

/// Returns the range to fetch for a read that no extent covers, given the earlier reads of its
/// pack.
fn readahead_range(extents: &VecDeque<Extent>, pack: &str, requested: &Range<u64>) -> Range<u64> {
    let mut pack_extents = extents.iter().rev().filter(|extent| extent.pack == pack);
    let is_sequential = |range: &Range<u64>| {
        (range.start..range.end.saturating_add(SEQUENTIAL_GAP)).contains(&requested.start)
    };

    if let Some(previous) = pack_extents.find(|extent| is_sequential(&extent.range)) {
        let doubled = (previous.range.end - previous.range.start) * 2;
        return requested.start..requested.end.max(requested.start + doubled.min(READ_MAX));
    }
    requested.clone()
}

/// Adds an extent that is fetched on first use, and evicts the oldest ones beyond the limits.
fn register(
    extents: &mut VecDeque<Extent>,
    pack: &str,
    range: Range<u64>,
    served_offsets: HashSet<u64>,
) -> DataCell {
    let data = DataCell::default();
    let created_at = Instant::now();
    extents.push_back(Extent {
        pack: pack.to_owned(),
        range,
        created_at,
        served_offsets,
        data: Arc::clone(&data),
    });

    let mut cached_bytes: u64 =
        extents.iter().map(|extent| extent.range.end - extent.range.start).sum();
    while (cached_bytes > CACHED_BYTES_MAX || extents.len() > EXTENTS_MAX) && extents.len() > 1 {
        cached_bytes -=
            extents.pop_front().map_or(0, |extent| extent.range.end - extent.range.start);
    }
    data
}
