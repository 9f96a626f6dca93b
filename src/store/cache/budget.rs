//! The size limit of a store that is a cache.
//!
//! Eviction starts when usage exceeds the high watermark, or when a writer asks for space, and
//! frees blocks down to the low watermark. A [`Budget`] holds these limits, the read times by which
//! content is chosen for eviction, and the signals between the writers and the *evictor*, the
//! background thread that runs the eviction passes.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::types::Cid;
use parking_lot::{Condvar, Mutex};

use super::upcoming::Readers;
use crate::local::StoreUsage;

/// Fetched blocks are synced once this many bytes are pending. Unsynced blocks cannot be evicted.
const SYNC_BYTES: u64 = 4 << 20;

/// The longest time that a fetched block waits for eviction to free space.
const SPACE_TIMEOUT: Duration = Duration::from_millis(250);

/// Entries in each generation of [`ReadTimes`], at about 40 bytes each.
const READ_TIMES_MAX: usize = 32_768;

/// A cache leaves `1 / FREE_SHARE_DIVISOR` of its disk free, up to [`MAX_FREE_SHARE_BYTES`].
const FREE_SHARE_DIVISOR: u64 = 20;
const MAX_FREE_SHARE_BYTES: u64 = 2 << 30;

/// The size limit of a pack (a file of small blocks) is lowered to the budget divided by this, but
/// not below [`MIN_PACK_BYTES`].
const PACK_SHARE_DIVISOR: u64 = 16;
const MIN_PACK_BYTES: u64 = 1 << 20;

/// Returns the bytes that a cache leaves free on a disk of `capacity` bytes, in addition to the
/// space that every store reserves for metadata.
pub(super) fn free_share(capacity: u64) -> u64 {
    (capacity / FREE_SHARE_DIVISOR).min(MAX_FREE_SHARE_BYTES)
}

/// The signals between the evictor and the threads that wait for space.
#[derive(Default)]
struct Eviction {
    /// The last pass found nothing to evict.
    stuck: bool,
    /// A download or a write is waiting for space.
    requested: bool,
    /// At least one of the requests came from a write.
    has_waiting_writer: bool,
    /// The number of passes that have finished.
    passes: u64,
    /// The size of the downloads that are waiting for space.
    waiting_bytes: u64,
}

/// The first 16 bytes of the digest of a file's root CID.
type RootKey = [u8; 16];

/// Last read times in microseconds since the Unix epoch, in two generations. The older one is
/// dropped when the newer one is full.
#[derive(Default)]
struct ReadTimes {
    newer: HashMap<RootKey, u64>,
    older: HashMap<RootKey, u64>,
}

/// The size limit of a cache, and the state with which the evictor enforces it. Its locks are taken
/// after all others.
pub(crate) struct Budget {
    configured_bytes: u64,
    /// The configured size, or less if the disk had no space for it at the last pass.
    effective_bytes: AtomicU64,
    /// Bytes that may be written before the free share of the disk is checked again.
    pub write_credit: AtomicU64,
    eviction: Mutex<Eviction>,
    /// Wakes the evictor.
    eviction_needed: Condvar,
    /// Wakes writers after an eviction pass.
    eviction_done: Condvar,
    read_times: Mutex<ReadTimes>,
    /// Bytes of fetched blocks since the last sync.
    unsynced_bytes: AtomicU64,
    /// The sequential readers, whose prefetched blocks eviction spares.
    pub readers: Readers,
}

impl Budget {
    pub fn new(bytes: u64) -> Self {
        Self {
            configured_bytes: bytes,
            effective_bytes: AtomicU64::new(bytes),
            write_credit: AtomicU64::new(0),
            eviction: Mutex::default(),
            eviction_needed: Condvar::new(),
            eviction_done: Condvar::new(),
            read_times: Mutex::default(),
            unsynced_bytes: AtomicU64::new(0),
            readers: Readers::default(),
        }
    }

    pub fn configured_bytes(&self) -> u64 {
        self.configured_bytes
    }

    /// Returns the effective size; see [`Self::fit_to_disk`].
    pub fn effective_bytes(&self) -> u64 {
        self.effective_bytes.load(Ordering::Relaxed)
    }

    /// Lowers the effective size if the disk lacks the space for the configured one, or raises it
    /// again.
    pub fn fit_to_disk(&self, usage: &StoreUsage) {
        let usable = usage.used_bytes.saturating_add(usage.available_bytes);
        let usable = usable.saturating_sub(free_share(usage.capacity_bytes));
        self.effective_bytes.store(self.configured_bytes.min(usable), Ordering::Relaxed);
    }

    /// Wakes the evictor, and returns the number of passes that it has finished.
    pub fn request_eviction_for_writer(&self) -> u64 {
        let mut eviction = self.eviction.lock();
        eviction.requested = true;
        eviction.has_waiting_writer = true;
        self.eviction_needed.notify_all();
        eviction.passes
    }

    pub fn has_waiting_writer(&self) -> bool {
        self.eviction.lock().has_waiting_writer
    }

    /// Limits the pack size to a small part of the budget, because nothing can be evicted from
    /// the open pack.
    pub fn pack_bytes(&self, wanted: u64) -> u64 {
        wanted.min((self.configured_bytes / PACK_SHARE_DIVISOR).max(MIN_PACK_BYTES))
    }

    /// Eviction starts above this usage.
    fn high_watermark(&self) -> u64 {
        self.effective_bytes() / 16 * 15
    }

    /// Eviction stops at this usage.
    pub fn low_watermark(&self) -> u64 {
        self.effective_bytes() / 8 * 7
    }

    /// Wakes the evictor if `used` is above the high watermark.
    pub fn wake_evictor_if_full(&self, used: u64) {
        if used > self.high_watermark() {
            self.eviction_needed.notify_all();
        }
    }

    /// Requests space for `len` bytes and waits for one pass. Returns false without waiting if the
    /// evictor is stuck or [`SPACE_TIMEOUT`] has passed since `start`.
    pub fn wait_for_eviction(&self, len: u64, start: Instant) -> bool {
        let mut eviction = self.eviction.lock();
        eviction.requested = true;
        self.eviction_needed.notify_all();
        let remaining = SPACE_TIMEOUT.saturating_sub(start.elapsed());
        if eviction.stuck || remaining.is_zero() {
            return false;
        }

        eviction.waiting_bytes += len;
        self.eviction_done.wait_for(&mut eviction, remaining);
        debug_assert!(eviction.waiting_bytes >= len, "a waiting download was not counted");
        eviction.waiting_bytes -= len;
        true
    }

    /// Returns the bytes to evict when `used` bytes are in use. One pass frees space for all
    /// waiting downloads, up to half of the cache.
    pub fn excess(&self, used: u64) -> u64 {
        let eviction = self.eviction.lock();
        if used <= self.high_watermark() && !eviction.requested {
            return 0;
        }
        let waiting_bytes = eviction.waiting_bytes.min(self.effective_bytes() / 2);
        let target_usage =
            self.low_watermark().min(self.effective_bytes().saturating_sub(waiting_bytes));
        used.saturating_sub(target_usage)
    }

    /// Blocks the evictor until it is needed, for at most `timeout`.
    pub fn wait_for_excess(&self, timeout: Duration) {
        let mut eviction = self.eviction.lock();
        if !eviction.requested {
            self.eviction_needed.wait_for(&mut eviction, timeout);
        }
    }

    /// Ends an eviction pass and wakes the writers. `stuck` means that it found nothing to evict.
    pub fn finish_eviction(&self, stuck: bool) {
        let mut eviction = self.eviction.lock();
        eviction.stuck = stuck;
        eviction.passes += 1;
        eviction.requested = false;
        eviction.has_waiting_writer = false;
        self.eviction_done.notify_all();
    }

    /// Counts `len` unsynced bytes. Returns true, and resets the count, when the caller must sync.
    pub fn add_unsynced(&self, len: u64) -> bool {
        let is_sync_due = self.unsynced_bytes.fetch_add(len, Ordering::Relaxed) + len >= SYNC_BYTES;
        if is_sync_due {
            self.unsynced_bytes.store(0, Ordering::Relaxed);
        }
        is_sync_due
    }

    pub fn reset_unsynced(&self) {
        self.unsynced_bytes.store(0, Ordering::Relaxed);
    }

    /// Records that the content at `root` is being read now.
    pub fn note_read(&self, root: &Cid) {
        let mut times = self.read_times.lock();
        if times.newer.len() >= READ_TIMES_MAX {
            times.older = std::mem::take(&mut times.newer);
        }
        times.newer.insert(root_key(root), now_us());
    }

    /// Returns the time of the last known read, in microseconds since the Unix epoch.
    pub fn last_read(&self, root: &Cid) -> Option<u64> {
        let times = self.read_times.lock();
        let key = root_key(root);
        times.newer.get(&key).or_else(|| times.older.get(&key)).copied()
    }
}

/// Returns the first 16 bytes of the digest, which are uniformly distributed.
fn root_key(root: &Cid) -> RootKey {
    let mut key = [0; 16];
    for (to, from) in key.iter_mut().zip(root.hash().digest()) {
        *to = *from;
    }
    key
}

/// Returns the time in microseconds since the Unix epoch.
pub(super) fn now_us() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    u64::try_from(now.unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}
