//! Cache admission for a store that has a disk budget.
//!
//! A cache's size is limited by a *budget*. This module decides what a cache may store.
//!
//! The budget applies to blocks fetched from backends ([`LocalStore::keep`]), which are cached only
//! if they fit. Locally written blocks are always accepted, because they have no replica yet. A
//! higher layer, which knows the replica locations, chooses the blocks to evict. Eviction runs as a
//! [`crate::Collection`] and is crash-safe like any other GC pass.
//!
//! The last use of a file's content is the later of two times: when its root block was stored (a
//! segment id is a timestamp) and when it was last read. Read times do not survive a restart.
//!
//! Lock order: the budget's locks are taken last, after the store's gate and the pack writer's
//! lock.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnfs_base::telemetry;
use cairnfs_base::types::{Block, Cid, SegmentId, cid};

use super::budget::{Budget, free_share, now_us};
use super::upcoming::UpcomingLeaves;
use crate::error::{Result, StoreError};
use crate::index::Location;
use crate::local::{LocalStore, PackTicket};
use crate::segments::pack::IfPending;
use crate::used_bytes::Reservation;

/// Outcome of [`LocalStore::keep`] for a fetched block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    /// The block replaced a corrupt or missing one. It is durable once the ticket is synced.
    Repaired(PackTicket),
    /// The block is in the cache.
    Cached,
    /// The block was not stored, for lack of space.
    PassedBy,
}

impl LocalStore {
    /// Returns the cache's size limit in bytes, or `None` if the store is a full replica.
    #[must_use]
    pub fn budget(&self) -> Option<u64> {
        self.budget.as_ref().map(Budget::configured_bytes)
    }

    /// Stores a block that was fetched because the local copy is missing or corrupt. The caller
    /// must have verified its hash.
    ///
    /// A corrupt block is always replaced. A missing one is stored only if it fits, and a cache may
    /// lose it in a crash.
    ///
    /// # Errors
    /// Same as [`LocalStore::append`] and [`LocalStore::sync`].
    pub fn keep(&self, block: &Block) -> Result<Kept> {
        let Some(budget) = &self.budget else {
            if self.is_disk_full(block.data.len() as u64) && self.find(&block.cid)?.is_none() {
                return Ok(Kept::PassedBy);
            }
            return self.put_replacement(block).map(Kept::Repaired);
        };

        if self.find(&block.cid)?.is_some() {
            // Another reader may have missed the same block and stored it first.
            if matches!(self.get(&block.cid), Ok(Some(_))) {
                return Ok(Kept::Cached);
            }
            return self.put_replacement(block).map(Kept::Repaired);
        }

        let len = block.data.len() as u64;
        // The interior (dag-pb) nodes of a file's tree are few, and no part of the file can be
        // located without them, so they may exceed the budget by an eighth and never wait for
        // eviction.
        let reservation = match block.cid.codec() {
            cid::DAG_PB => {
                self.reserve(len, budget.effective_bytes() + budget.effective_bytes() / 8)?
            }
            _ => self.wait_for_space(budget, len)?,
        };
        if reservation.is_none() || self.is_disk_full(len) {
            telemetry::metrics().store_cache_passed.inc();
            return Ok(Kept::PassedBy);
        }

        let ticket = {
            let recent = self.gate.read();
            self.put(&recent, &[block], IfPending::Skip)?
        };
        drop(reservation);
        self.record_download(&block.cid)?;
        let is_sync_due = budget.add_unsynced(len);
        if is_sync_due {
            self.sync(ticket)?;
        }

        telemetry::metrics().store_cache_filled_bytes.inc_by(len);
        Ok(Kept::Cached)
    }

    /// Returns whether writing `len` bytes would use the free space that is reserved for metadata.
    fn is_disk_full(&self, len: u64) -> bool {
        let owed = 0;
        matches!(self.admit(len, owed), Err(StoreError::NoSpace))
    }

    /// Reserves `len` bytes, unless the store would then use more than `limit`.
    fn reserve(&self, len: u64, limit: u64) -> Result<Option<Reservation<'_>>> {
        // Make sure that the running total is known. The first call computes it from the segments.
        self.used_bytes()?;
        Ok(self.used.reserve(len, limit))
    }

    /// Reserves `len` bytes of the budget, waiting briefly for eviction if needed.
    fn wait_for_space(&self, budget: &Budget, len: u64) -> Result<Option<Reservation<'_>>> {
        let start = Instant::now();
        loop {
            let reservation = self.reserve(len, budget.effective_bytes())?;
            // Nothing can be evicted while garbage collection is suspended, as during an export.
            let is_gc_suspended = self.holds.load(Ordering::Acquire) > 0;
            if reservation.is_some() || is_gc_suspended {
                return Ok(reservation);
            }

            let should_retry = budget.wait_for_eviction(len, start);
            if !should_retry {
                return Ok(None);
            }
        }
    }

    /// Returns whether `bytes` more bytes would be admitted now. Never waits for eviction.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        let is_within_budget = self.budget.as_ref().is_none_or(|budget| {
            self.used_bytes()
                .is_ok_and(|used| used.saturating_add(bytes) <= budget.effective_bytes())
        });
        let owed = 0;
        is_within_budget && self.admit(bytes, owed).is_ok()
    }

    /// Returns the number of bytes to evict: 0 for a full replica or a cache within its budget.
    ///
    /// # Errors
    /// `Io`.
    pub fn excess(&self) -> Result<u64> {
        let Some(budget) = &self.budget else { return Ok(0) };
        let usage = self.usage()?;
        budget.fit_to_disk(&usage);
        Ok(budget.excess(usage.used_bytes))
    }

    /// Returns how much a cache can hold without evicting, or `None` for a full replica.
    pub fn retained_capacity(&self) -> Result<Option<u64>> {
        let Some(budget) = &self.budget else { return Ok(None) };
        budget.fit_to_disk(&self.usage()?);
        Ok(Some(budget.low_watermark()))
    }

    /// Returns whether a write of `bytes` would use the share of the disk that a cache keeps free.
    /// `owed` is space that is promised to other writes; see [`LocalStore::admit`].
    pub fn is_short_of_disk(&self, bytes: u64, owed: u64) -> Result<bool> {
        let Some(budget) = &self.budget else { return Ok(false) };
        let unavailable = |capacity| owed.saturating_add(free_share(capacity));
        let fits = self.take_credit(&budget.write_credit, bytes, unavailable)?;
        Ok(!fits)
    }

    /// Requests an eviction pass on behalf of a waiting writer. Returns the number of passes so
    /// far.
    pub fn request_eviction(&self) -> u64 {
        self.budget.as_ref().map_or(0, Budget::request_eviction_for_writer)
    }

    /// Returns whether a writer has requested eviction since the last pass ended.
    pub fn has_waiting_writer(&self) -> bool {
        self.budget.as_ref().is_some_and(Budget::has_waiting_writer)
    }

    /// Blocks until eviction is needed, for at most `timeout`.
    pub fn wait_for_excess(&self, timeout: Duration) {
        let Some(budget) = &self.budget else { return };
        budget.wait_for_excess(timeout);
    }

    /// Ends an eviction pass and wakes the threads waiting for space. `stuck` means that the pass
    /// found nothing to evict.
    pub fn finish_eviction_pass(&self, stuck: bool) {
        let Some(budget) = &self.budget else { return };
        budget.finish_eviction(stuck);
    }

    /// Makes all fetched blocks durable, so that they can be evicted.
    ///
    /// # Errors
    /// Same as [`LocalStore::sync`].
    pub fn sync_kept(&self) -> Result<()> {
        let Some(budget) = &self.budget else { return Ok(()) };
        // The count may be zero although blocks are pending: the thread that resets it syncs only
        // up to its own block.
        budget.reset_unsynced();
        self.sync_appended()
    }

    /// Records a read of the content at `root`, for eviction order.
    pub fn note_read(&self, root: &Cid) {
        let Some(budget) = &self.budget else { return };
        budget.note_read(root);
    }

    /// Registers a sequential reader, and returns the list in which it announces the leaves (data
    /// blocks) that it will need. Returns `None` if the store never evicts.
    pub fn register_reader(&self) -> Option<Arc<UpcomingLeaves>> {
        Some(self.budget.as_ref()?.readers.register())
    }

    /// Returns how many bytes each reader may prefetch, or `None` if there is no limit.
    pub fn readahead_share(&self) -> Option<u64> {
        self.budget.as_ref().map(|budget| budget.readers.readahead_share(budget.effective_bytes()))
    }

    /// Returns the leaves that eviction should spare for sequential readers.
    pub fn upcoming_leaves(&self) -> HashSet<Cid> {
        let spared = |budget: &Budget| budget.readers.leaves_to_spare(budget.effective_bytes());
        self.budget.as_ref().map(spared).unwrap_or_default()
    }

    /// Records that the present copy of `block` came from a backend.
    pub(crate) fn record_download(&self, block: &Cid) -> Result<()> {
        let Some(downloads) = &self.downloads else { return Ok(()) };
        if let Some(location) = self.find(block)?
            && let Err(error) = downloads.add(block, location.segment)
        {
            tracing::debug!(%error, "cannot record a download; it is forgotten at the next mount");
        }
        Ok(())
    }

    /// Returns whether the copy of `block` at `location` is known to have come from a backend.
    pub fn is_download(&self, block: &Cid, location: &Location) -> bool {
        self.downloads.as_ref().is_some_and(|downloads| downloads.contains(block, location.segment))
    }

    /// Returns whether the content at `root` was read within `period`.
    pub fn was_read_within(&self, root: &Cid, period: Duration) -> bool {
        let last_read_us = self.budget.as_ref().and_then(|budget| budget.last_read(root));
        last_read_us
            .is_some_and(|read_us| Duration::from_micros(now_us().saturating_sub(read_us)) < period)
    }

    /// Returns when the content at `root` was last used, in microseconds since the Unix epoch, or
    /// `None` if the root block is not stored.
    ///
    /// # Errors
    /// `Index`.
    pub fn last_used(&self, root: &Cid) -> Result<Option<u64>> {
        let Some(location) = self.find(root)? else { return Ok(None) };
        let last_read_us = self.budget.as_ref().and_then(|budget| budget.last_read(root));
        // A segment id is the time of its creation, followed by one bit for its kind.
        let SegmentId(id) = location.segment;
        let stored_us = id >> 1;
        Ok(Some(stored_us.max(last_read_us.unwrap_or(0))))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::MemoryIndex;
    use crate::options::StoreOptions;

    fn block(n: u32, len: usize) -> Block {
        Block::raw(Bytes::from(n.to_le_bytes().repeat(len / 4)))
    }

    fn open(dir: &std::path::Path, index: &Arc<MemoryIndex>, budget: u64) -> LocalStore {
        let options = StoreOptions { budget: Some(budget), ..StoreOptions::default() };
        LocalStore::open(dir, Arc::clone(index) as Arc<_>, options).unwrap()
    }

    /// Evicts every block that `may` accepts and returns the bytes freed.
    fn evict(store: &LocalStore, may: &dyn Fn(&Cid) -> bool) -> u64 {
        store.sync_kept().unwrap();
        let collection = store.begin_collection().unwrap();
        let report =
            collection.run(&|cid| !may(cid), &|| Ok(HashSet::new()), &mut || Ok(())).unwrap();
        store.recount().unwrap();
        store.finish_eviction_pass(report.blocks_removed == 0);
        report.bytes_freed
    }

    #[test]
    fn downloads_are_cached_only_within_budget() {
        let dir = tempfile::tempdir().unwrap();
        let index = Arc::new(MemoryIndex::default());
        let store = open(dir.path(), &index, 16 << 20);
        // Report the evictor as stuck, so that `keep` does not wait.
        store.finish_eviction_pass(true);
        let kept: Vec<Kept> = (0..24).map(|n| store.keep(&block(n, 1 << 20)).unwrap()).collect();
        let cached = kept.iter().filter(|kept| **kept == Kept::Cached).count();
        assert!((12..=16).contains(&cached), "{kept:?}");
        assert_eq!(kept[cached..], vec![Kept::PassedBy; 24 - cached]);
        assert!(store.usage().unwrap().used_bytes <= 16 << 20);
        assert!(store.excess().unwrap() >= 1 << 20, "a skipped download requests eviction");

        // Interior nodes and local writes are admitted even over budget.
        let node = Block { cid: cid::of_dag_pb(b"node"), data: Bytes::from_static(b"node") };
        assert_eq!(store.keep(&node).unwrap(), Kept::Cached);
        store.sync(store.append(&[block(99, 1 << 20)]).unwrap()).unwrap();
        assert!(store.get(&block(99, 1 << 20).cid).unwrap().is_some());

        let old: Vec<Cid> = (0..8).map(|n| block(n, 1 << 20).cid).collect();
        while store.excess().unwrap() > 0 {
            assert!(evict(&store, &|cid| old.contains(cid)) > 0);
        }
        assert_eq!(store.keep(&block(50, 1 << 20)).unwrap(), Kept::Cached);
        assert!(store.get(&block(99, 1 << 20).cid).unwrap().is_some());
    }

    #[test]
    fn parallel_downloads_stay_within_budget() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), &Arc::default(), 16 << 20);
        store.finish_eviction_pass(true);
        let blocks: Vec<Block> = (0..40).map(|n| block(n, 1 << 20)).collect();

        // Each download finds room or gives up before the first one is stored.
        let gate = store.gate.write();
        let cached = std::thread::scope(|scope| {
            let store = &store;
            let keep = |block| scope.spawn(move || store.keep(block).unwrap());
            let downloads: Vec<_> = blocks.iter().map(keep).collect();
            let start = Instant::now();
            while downloads.iter().filter(|download| download.is_finished()).count() < 24 {
                if start.elapsed() >= Duration::from_mins(1) {
                    break;
                }
                std::thread::yield_now();
            }
            drop(gate);
            let kept = downloads.into_iter().map(|download| download.join().unwrap());
            kept.filter(|kept| *kept == Kept::Cached).count()
        });
        assert_eq!(cached, 16);
    }

    #[test]
    fn crash_loses_only_cached_data_and_repair_works() {
        let dir = tempfile::tempdir().unwrap();
        let index = Arc::new(MemoryIndex::default());
        let store = open(dir.path(), &index, 16 << 20);
        store.sync(store.append(&[block(1, 4096)]).unwrap()).unwrap();

        let location = store.locate(&block(1, 4096).cid).unwrap();
        assert_eq!(store.keep(&block(1, 4096)).unwrap(), Kept::Cached);
        assert_eq!(
            store.locate(&block(1, 4096).cid).unwrap(),
            location,
            "the block is not rewritten"
        );
        assert_eq!(store.keep(&block(2, 4096)).unwrap(), Kept::Cached);
        assert_eq!(store.get(&block(2, 4096).cid).unwrap(), Some(block(2, 4096).data));
        drop(store);

        let location = location.unwrap();
        let mut damaged = 0;
        for pack in std::fs::read_dir(dir.path().join("packs")).unwrap() {
            let path = pack.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[location.offset as usize + 5] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            damaged += 1;
        }
        assert_eq!(damaged, 1);

        let store = open(dir.path(), &index, 16 << 20);
        assert!(!store.contains(&block(2, 4096).cid).unwrap());
        assert!(store.get(&block(1, 4096).cid).is_err());
        assert!(matches!(store.keep(&block(1, 4096)).unwrap(), Kept::Repaired(_)));
        assert_eq!(store.get(&block(1, 4096).cid).unwrap(), Some(block(1, 4096).data));
    }

    #[test]
    fn sync_covers_a_block_whose_count_another_thread_has_reset() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), &Arc::default(), 16 << 20);
        assert_eq!(store.keep(&block(1, 4096)).unwrap(), Kept::Cached);
        assert!(store.budget.as_ref().unwrap().add_unsynced(16 << 20));
        store.sync_kept().unwrap();
        assert!(store.locate(&block(1, 4096).cid).unwrap().is_some());
    }

    #[test]
    fn recency_follows_reads_then_arrival_on_restart() {
        let dir = tempfile::tempdir().unwrap();
        let index = Arc::new(MemoryIndex::default());
        let store = open(dir.path(), &index, 16 << 20);
        let roots: Vec<Cid> = (0..3).map(|n| block(n, 2 << 20).cid).collect();
        for n in 0..3 {
            assert_eq!(store.keep(&block(n, 2 << 20)).unwrap(), Kept::Cached);
        }

        store.sync_kept().unwrap();
        store.note_read(&roots[0]);
        let used = |store: &LocalStore| -> Vec<u64> {
            roots.iter().map(|root| store.last_used(root).unwrap().unwrap()).collect()
        };
        let all = used(&store);
        assert!(all[0] > all[1] && all[0] > all[2] && all[1] <= all[2], "{all:?}");
        assert_eq!(store.last_used(&block(9, 4).cid).unwrap(), None);
        drop(store);
        let all = used(&open(dir.path(), &index, 16 << 20));
        assert!(all[0] < all[2], "{all:?}");
    }
}
