//! The sweep phase of garbage collection: drops the blocks that a complete mark found dead.
//!
//! The *mark* is the caller's scan of the metadata for live blocks.
//!
//! The mark cannot see concurrent commits, which store the blocks of a file and then the metadata
//! row that refers to them. A writer of blocks that no metadata row refers to yet must hold a
//! [`CommitGuard`] from before its first block until the row is committed. The sweep keeps every
//! block written or deduplicated under a guard that the mark may have missed. Longer operations,
//! such as import and export, take a [`Hold`], which suspends collection entirely.
//!
//! Space is freed by punching holes into a segment, or by removing it. The store's *gate* is the
//! lock that keeps the sweep from dropping a block while a reader or writer uses it.
//!
//! Entries are removed from the index, the index is persisted, and only then is the data freed. In
//! the reverse order, a crash could leave index entries that point to freed data.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{Cid, SegmentId};
use parking_lot::MutexGuard;

use crate::disk::DiskFile;
use crate::error::{Result, StoreError};
use crate::index::{IndexChange, Location};
use crate::layout;
use crate::layout::SegmentKind;
use crate::local::LocalStore;
use crate::staging::page_map::PAGE;

/// The number of entries in a *page* of the index, which is processed under one lock acquisition.
pub(crate) const PAGE_ROWS: usize = 4096;
/// Dropped entries that may accumulate before the index is persisted, to bound memory.
const MAX_UNFREED_ENTRIES: usize = 64 * 1024;

/// A guard that suspends garbage collection until it is dropped.
#[derive(Debug)]
pub struct Hold {
    holds: Arc<AtomicUsize>,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let holds = self.holds.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(holds > 0, "more holds ended than began");
    }
}

/// A guard that protects the blocks written or deduplicated since its creation from garbage
/// collection.
#[derive(Debug)]
pub struct CommitGuard<'a> {
    running: &'a AtomicUsize,
}

impl Drop for CommitGuard<'_> {
    fn drop(&mut self) {
        let running = self.running.fetch_sub(1, Ordering::AcqRel);
        debug_assert!(running > 0, "more commits ended than began");
    }
}

/// Statistics of one GC pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CollectReport {
    /// Entries dropped from the index.
    pub blocks_removed: u64,
    /// Total size of those blocks, in bytes.
    pub bytes_removed: u64,
    /// Segment files removed.
    pub segments_removed: u64,
    /// Bytes returned to the filesystem.
    pub bytes_freed: u64,
    /// Bytes of live blocks moved out of mostly dead packs.
    pub bytes_moved: u64,
    /// Another pass can free more, because packs were compacted or a hold interrupted this one.
    pub more: bool,
}

impl CollectReport {
    /// Returns the totals of this pass and the next.
    #[must_use]
    pub fn followed_by(self, next: Self) -> Self {
        Self {
            blocks_removed: self.blocks_removed + next.blocks_removed,
            bytes_removed: self.bytes_removed + next.bytes_removed,
            segments_removed: self.segments_removed + next.segments_removed,
            bytes_freed: self.bytes_freed + next.bytes_freed,
            bytes_moved: self.bytes_moved + next.bytes_moved,
            more: next.more,
        }
    }
}

/// Totals of the index entries in one segment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SegmentUsage {
    pub blocks: u64,
    pub bytes: u64,
    /// The part of `bytes` that is dead but retained because the pack is still being written.
    pub dead_bytes: u64,
}

/// The state of one sweep, which is built up page by page of the index.
struct Sweep {
    /// The segments that may still gain index entries.
    busy: HashSet<SegmentId>,
    /// The segment files from before this pass that no kept entry seen so far refers to.
    unused: HashSet<SegmentId>,
    segment_usage: HashMap<SegmentId, SegmentUsage>,
    /// The locations of the dropped entries whose space has not been freed yet.
    dead: Vec<Location>,
    report: CollectReport,
}

/// A GC pass in progress. Mark the live blocks, then call [`Collection::run`].
pub struct Collection<'a> {
    store: &'a LocalStore,
    _exclusive: MutexGuard<'a, ()>,
    /// An id issued when the pass began. Segments with a larger id are newer than the mark.
    start_id: SegmentId,
}

impl LocalStore {
    /// Suspends garbage collection until the hold is dropped. Once this returns, a running pass
    /// drops no more blocks.
    pub fn hold(&self) -> Hold {
        self.holds.fetch_add(1, Ordering::AcqRel);
        // Wait for the page of entries that is currently being dropped.
        drop(self.gate.read());
        Hold { holds: self.holds.clone() }
    }

    /// Protects a commit from garbage collection. Hold the guard from before the first block until
    /// the metadata row is written, and no longer: it also retains the blocks that other commits
    /// used in the same generation of the recently used blocks.
    pub fn begin_commit(&self) -> CommitGuard<'_> {
        let recent = self.gate.read();
        let running = &self.commits[recent.generation() % 2];
        running.fetch_add(1, Ordering::AcqRel);
        CommitGuard { running }
    }

    /// Stops appending to the open pack, so that a pass can remove its blocks once it is durable.
    pub fn close_open_pack(&self) {
        for id in self.packs.active() {
            self.packs.stop_appending(id);
        }
    }

    /// Starts a GC pass, waiting for a running one to finish. The mark must use metadata read after
    /// this call. Returns `None` while a [`Hold`] exists.
    pub fn begin_collection(&self) -> Option<Collection<'_>> {
        let exclusive = self.collecting.lock();
        let mut recent = self.gate.write();
        if self.holds.load(Ordering::Acquire) > 0 {
            return None;
        }

        let has_commits =
            |generation: usize| self.commits[generation % 2].load(Ordering::Acquire) > 0;
        // The set of recently used blocks has generations, and each pass tries to start a new one.
        // Running commits are counted in two counters, by the parity of their generation. The next
        // generation shares its counter with the previous one, so it can start only once all
        // commits of the previous one have ended.
        if !has_commits(recent.generation() + 1) {
            recent.rotate(has_commits);
        }
        drop(recent);

        Some(Collection {
            store: self,
            _exclusive: exclusive,
            start_id: layout::new_id(SegmentKind::Flat),
        })
    }

    /// Returns the number and total size of the indexed blocks that `live` rejects.
    ///
    /// # Errors
    /// `Index`.
    pub fn unreferenced(&self, live: &dyn Fn(&Cid) -> bool) -> Result<(u64, u64)> {
        let mut blocks = 0;
        let mut bytes = 0;
        let mut last_scanned = None;
        loop {
            let page = self.index.page(last_scanned.as_ref(), PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { return Ok((blocks, bytes)) };
            last_scanned = Some(*last);
            for (_, location) in page.iter().filter(|(cid, _)| !live(cid)) {
                blocks += 1;
                bytes += u64::from(location.len);
            }
        }
    }
}

impl Collection<'_> {
    /// Drops every block that `live` rejects and that no running commit may need, frees its space,
    /// removes empty segment files, and compacts underused ones.
    ///
    /// `named` returns the files that the metadata's records of uncommitted writes refer to. Such a
    /// file may have no index entry, but must be kept: until the record that replaces the reference
    /// is durable, a crash restores the old one. `persist` makes the index and the records durable.
    ///
    /// # Errors
    /// `Index`, `Io`, or an error from `named` or `persist`. Any error ends the pass; only dead
    /// data has been freed by then.
    pub fn run(
        self,
        live: &dyn Fn(&Cid) -> bool,
        named: &dyn Fn() -> Result<HashSet<SegmentId>>,
        persist: &mut dyn FnMut() -> Result<()>,
    ) -> Result<CollectReport> {
        let store = self.store;
        let live = &|cid: &Cid| live(cid) || store.retained.contains(cid);

        // Read the file list, then the unfinished segments, then the index. A segment finished in
        // between is then in the index, and one started in between is not in the list.
        let files = self.old_files()?;
        let busy = store.unfinished();
        let mut sweep = Sweep {
            unused: files.difference(&busy).copied().collect(),
            busy,
            segment_usage: HashMap::new(),
            dead: Vec::new(),
            report: CollectReport::default(),
        };
        self.scan_index(&mut sweep, live, persist)?;

        if !sweep.unused.is_empty() {
            // `named` must run after the files were listed and before `persist`. A record that has
            // dropped its reference to a file is then durable before the file is removed, and no
            // record refers to that file again.
            let named = named()?;
            sweep.unused.retain(|id| !named.contains(id));
        }
        if !sweep.dead.is_empty() || !sweep.unused.is_empty() {
            self.free_space(&mut sweep, persist)?;
        }

        let Sweep { busy, unused, segment_usage, mut report, .. } = sweep;
        // Up to here, `more` is set only if a hold has interrupted the scan.
        let was_interrupted = report.more;
        if !was_interrupted {
            report.more = self.close_mostly_dead_packs(&busy, &segment_usage);
            let remaining: HashSet<_> = files.difference(&unused).copied().collect();
            super::compact::compact(store, &remaining, &busy, &segment_usage, live, &mut report)?;
        }

        store.used.subtract(report.bytes_freed);
        Ok(report)
    }

    /// Closes the open packs that are mostly garbage, so that the next pass can collect them.
    /// Returns whether there were any.
    fn close_mostly_dead_packs(
        &self,
        busy: &HashSet<SegmentId>,
        segment_usage: &HashMap<SegmentId, SegmentUsage>,
    ) -> bool {
        let mut has_closed_any = false;
        for (id, usage) in segment_usage.iter().filter(|(id, _)| busy.contains(id)) {
            if usage.dead_bytes >= super::compact::MIN_GARBAGE_BYTES
                && usage.dead_bytes > usage.bytes / 2
            {
                self.store.packs.stop_appending(*id);
                has_closed_any = true;
            }
        }
        has_closed_any
    }

    /// Drops the dead entries of the whole index, unless a hold interrupts the scan.
    fn scan_index(
        &self,
        sweep: &mut Sweep,
        live: &dyn Fn(&Cid) -> bool,
        persist: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let mut last_scanned = None;
        loop {
            let page = self.store.index.page(last_scanned.as_ref(), PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            last_scanned = Some(*last);

            self.sweep_page(sweep, page, live)?;
            if sweep.report.more {
                // The entries not yet scanned may refer to any segment.
                sweep.unused.clear();
                return Ok(());
            }

            if sweep.dead.len() >= MAX_UNFREED_ENTRIES {
                persist()?;
                sweep.report.bytes_freed += self.punch_dead(&mut sweep.dead, &HashSet::new())?;
            }
        }
    }

    /// Drops the dead entries of one page, and adds the others to the usage of their segments. Sets
    /// `more` in the report if a hold was taken.
    fn sweep_page(
        &self,
        sweep: &mut Sweep,
        page: Vec<(Cid, Location)>,
        live: &dyn Fn(&Cid) -> bool,
    ) -> Result<()> {
        let Sweep { busy, unused, segment_usage, dead, report } = sweep;
        let (kept, candidates): (Vec<_>, Vec<_>) = page
            .into_iter()
            .partition(|(cid, location)| busy.contains(&location.segment) || live(cid));
        // Dead blocks in a busy segment are kept, but counted, so that their pack can be closed.
        for (_, location) in kept.iter().filter(|(cid, _)| !live(cid)) {
            segment_usage.entry(location.segment).or_default().dead_bytes +=
                u64::from(location.len);
        }

        let mut kept: Vec<Location> = kept.into_iter().map(|(_, location)| location).collect();
        let already_dead = dead.len();
        let is_page_swept = self.drop_entries(&candidates, &mut kept, dead)?;
        report.more = !is_page_swept;
        for location in &kept {
            unused.remove(&location.segment);
            let usage = segment_usage.entry(location.segment).or_default();
            usage.blocks += 1;
            usage.bytes += u64::from(location.len);
        }

        let dropped = &dead[already_dead..];
        report.blocks_removed += dropped.len() as u64;
        report.bytes_removed += dropped.iter().map(|location| u64::from(location.len)).sum::<u64>();
        Ok(())
    }

    /// Persists the index, and then punches out the dead ranges and removes the unused files.
    fn free_space(&self, sweep: &mut Sweep, persist: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let Sweep { unused, dead, report, .. } = sweep;
        // A length of 0 removes the index's record of how much of a pack is indexed.
        let packs = unused.iter().filter(|id| layout::kind(**id) == SegmentKind::Pack);
        let changes: Vec<_> = packs.map(|id| IndexChange::Mark(*id, 0)).collect();
        self.store.index.apply(&changes)?;
        failpoint::reach("store.collect.unmarked");
        persist()?;
        failpoint::reach("store.collect.persisted");

        report.bytes_freed += self.punch_dead(dead, unused)?;
        for id in unused.iter() {
            report.bytes_freed += self.remove_file(*id)?;
            report.segments_removed += 1;
        }
        Ok(())
    }

    /// Removes the candidates from the index, except those recently used or moved, and adds the
    /// location of each to `dead` or `kept` accordingly.
    ///
    /// Returns false and removes nothing if a hold was taken.
    fn drop_entries(
        &self,
        candidates: &[(Cid, Location)],
        kept: &mut Vec<Location>,
        dead: &mut Vec<Location>,
    ) -> Result<bool> {
        let store = self.store;
        let recent = store.gate.write();
        if store.holds.load(Ordering::Acquire) > 0 {
            return Ok(false);
        }

        let mut changes = Vec::new();
        for (cid, location) in candidates {
            let is_needed = recent.contains(cid) || store.retained.contains(cid);
            if is_needed || store.index.get(cid)? != Some(*location) {
                kept.push(*location);
            } else {
                changes.push(IndexChange::Remove(*cid));
                store.cache.forget(cid, Some(location));
                dead.push(*location);
            }
        }

        if !changes.is_empty() {
            store.index.apply(&changes)?;
            failpoint::reach("store.collect.dropped");
        }
        Ok(true)
    }

    /// Punches the `dead` ranges out of their files, except the files that are about to be
    /// `removed`. Empties `dead`, and returns the bytes freed.
    fn punch_dead(&self, dead: &mut Vec<Location>, removed: &HashSet<SegmentId>) -> Result<u64> {
        dead.retain(|location| !removed.contains(&location.segment));
        dead.sort_by_key(|location| (location.segment, location.offset));
        let mut freed = 0;
        for locations in dead.chunk_by(|a, b| a.segment == b.segment) {
            freed += self.punch_segment(locations)?;
        }
        dead.clear();
        Ok(freed)
    }

    /// Punches sorted ranges out of their segment, merging adjacent ones into one call. Returns the
    /// bytes freed.
    fn punch_segment(&self, locations: &[Location]) -> Result<u64> {
        let id = locations[0].segment;
        debug_assert!(
            locations.iter().all(|location| location.segment == id),
            "dead ranges of another segment would be punched out of this one"
        );
        // The kernel may be reading this file directly (FUSE passthrough), and would see the holes.
        if self.store.is_passed_through(id) {
            return Ok(0);
        }

        let path = self.store.layout.file(id);
        let io = |error| StoreError::io(&path, error);
        let file = match self.store.files.open_for_writing(id) {
            Ok(file) => file,
            Err(StoreError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                return Ok(0);
            }
            Err(error) => return Err(error),
        };

        let before = file.stat().map_err(io)?;
        let end_of = |location: &Location| location.offset + u64::from(location.len);
        for run in locations.chunk_by(|a, b| end_of(a) == b.offset) {
            let first = &run[0];
            let last = &run[run.len() - 1];
            punch_pages(file.as_ref(), first.offset, end_of(last), before.len).map_err(io)?;
            failpoint::reach("store.collect.punched");
        }

        let after = file.stat().map_err(io)?;
        Ok(before.allocated.saturating_sub(after.allocated))
    }

    /// Removes a segment file, and returns the bytes freed.
    fn remove_file(&self, id: SegmentId) -> Result<u64> {
        let store = self.store;
        let path = store.layout.file(id);
        let io = |error| StoreError::io(&path, error);
        let freed = store.files.open_for_writing(id)?.stat().map_err(io)?.allocated;
        store.disk.remove(&path).map_err(io)?;
        failpoint::reach("store.collect.removed");
        store.files.forget(id);
        Ok(freed)
    }

    /// Returns all segment files older than this pass.
    fn old_files(&self) -> Result<HashSet<SegmentId>> {
        let mut ids = HashSet::new();
        self.store.for_each_segment(&mut |id| {
            if id < self.start_id {
                ids.insert(id);
            }
            Ok(())
        })?;
        Ok(ids)
    }
}

/// Punches the whole disk pages within `start..end` out of a file of `len` bytes.
pub(super) fn punch_pages(
    file: &dyn DiskFile,
    start: u64,
    end: u64,
    len: u64,
) -> std::io::Result<()> {
    let start = start.next_multiple_of(PAGE);
    // A partial last page can be punched entirely, because no data follows it.
    let end = if end >= len { end.next_multiple_of(PAGE) } else { end / PAGE * PAGE };
    if start < end { file.punch(start, end - start) } else { Ok(()) }
}
