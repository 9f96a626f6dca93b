//! Counts the bytes in a directory while blocks are added and removed.
//!
//! Block files are spread over shards. After the backend is opened, a background scan counts one
//! shard at a time, concurrently with puts. A change to a shard that is already counted updates the
//! total directly. Any other change is left to the scan.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard};

/// The total size of all block files. Blocks added by another process are counted at the next open.
#[derive(Default)]
pub(super) struct Counter {
    /// The bytes in the shards that are counted so far.
    used: AtomicU64,
    /// Read-locked while a file is added or removed, and write-locked while a shard is scanned.
    /// Each file is therefore counted exactly once, either by the scan or by its own change.
    shards: RwLock<CountedShards>,
    scan_state: Mutex<ScanState>,
    scan_ended: Condvar,
}

/// The shards whose files are included in the total.
#[derive(Default)]
struct CountedShards {
    /// Whether the scan has completed. Every shard is then counted, and `names` is not consulted.
    is_complete: bool,
    names: HashSet<String>,
}

/// The state of the background scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ScanState {
    #[default]
    Running,
    Complete,
    Failed,
}

/// Keeps the scan from running while a file is added to or removed from a shard.
pub(super) struct Change<'a> {
    counter: &'a Counter,
    /// Whether the scan has passed the shard. If not, the scan will count this change later.
    is_counted: bool,
    _guard: RwLockReadGuard<'a, CountedShards>,
}

impl Change<'_> {
    /// Records that a file's size changed from `before` to `after` bytes.
    pub(super) fn apply(&self, before: u64, after: u64) {
        if self.is_counted {
            self.counter.used.fetch_add(after, Ordering::Relaxed);
            let subtract_old_size = |used: u64| Some(used.saturating_sub(before));
            self.counter
                .used
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract_old_size)
                .unwrap_or_default();
        }
    }
}

impl Counter {
    /// Begins a change in `shard`, blocking the scan until the guard is dropped.
    pub(super) fn change(&self, shard: &str) -> Change<'_> {
        let guard = self.shards.read();
        let is_counted = guard.is_complete || guard.names.contains(shard);
        Change { counter: self, is_counted, _guard: guard }
    }

    /// Runs `make`, which returns whether it created `shard`. A new shard is empty, so it is marked
    /// as counted.
    pub(super) fn create<E>(
        &self,
        shard: &str,
        make: impl FnOnce() -> Result<bool, E>,
    ) -> Result<bool, E> {
        let mut counted_shards = self.shards.write();
        let is_new = make()?;
        if is_new {
            counted_shards.names.insert(shard.to_owned());
        }
        Ok(is_new)
    }

    /// Adds the result of `count` to the total, unless `shard` is already counted.
    pub(super) fn count<E>(
        &self,
        shard: &str,
        count: impl FnOnce() -> Result<u64, E>,
    ) -> Result<(), E> {
        let mut counted_shards = self.shards.write();
        debug_assert!(!counted_shards.is_complete, "a shard is counted after the scan has ended");
        if !counted_shards.names.contains(shard) {
            self.used.fetch_add(count()?, Ordering::Relaxed);
            counted_shards.names.insert(shard.to_owned());
        }
        Ok(())
    }

    /// Records that the scan has counted every shard, and wakes any waiters.
    pub(super) fn complete_scan(&self) {
        {
            let mut counted_shards = self.shards.write();
            counted_shards.is_complete = true;
            counted_shards.names = HashSet::new();
        }
        self.end_scan(ScanState::Complete);
    }

    /// Records that the scan has stopped early, and wakes any waiters. The total stays unknown.
    pub(super) fn abandon_scan(&self) {
        self.end_scan(ScanState::Failed);
    }

    fn end_scan(&self, scan_state: ScanState) {
        *self.scan_state.lock() = scan_state;
        self.scan_ended.notify_all();
    }

    /// Returns the total in bytes, or `None` if the scan has not completed.
    pub(super) fn used_bytes(&self) -> Option<u64> {
        (*self.scan_state.lock() == ScanState::Complete).then(|| self.used.load(Ordering::Relaxed))
    }

    /// Waits for the scan and returns the total in bytes, or `None` if the scan failed.
    pub(super) fn wait(&self) -> Option<u64> {
        let mut scan_state = self.scan_state.lock();
        while *scan_state == ScanState::Running {
            self.scan_ended.wait(&mut scan_state);
        }
        (*scan_state == ScanState::Complete).then(|| self.used.load(Ordering::Relaxed))
    }
}
