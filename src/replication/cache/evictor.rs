//! Evicts least recently used data when the local store is a cache and exceeds its limit.
//!
//! The unit of eviction is a pin. The blocks that are selected for eviction are the *victims*. A
//! pass proceeds as follows:
//!
//! 1. Select the least recently used pins among those recently verified on enough distinct,
//!    readable backends. A pin whose blocks were all downloaded needs the replicas, but no recent
//!    verification. Kept files (`kept`) are never selected.
//! 2. Mark every block reachable from the other pins, so that shared blocks stay.
//! 3. Ask the backends to confirm the replicas, and recheck the records in one transaction. Pins
//!    that fail this check are marked too.
//! 4. Remove the unmarked victims with a *collection*, which is a garbage collection pass of the
//!    store. It keeps the blocks of concurrent commits, and removes index entries before data, so
//!    the index stays correct after a crash.
//!
//! A large file is evicted only as far as necessary, oldest leaves first. Its nodes are evicted
//! with its last leaves. Leaves that a sequential reader is about to read stay. Memory use is the
//! victim set (at most [`MAX_VICTIMS`]) plus the set of marked blocks.
//!
//! All of a follower's data came from backends, so it evicts without checking replicas.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::Presence;
use cairnfs_base::content::{inline_block, parse_node};
use cairnfs_base::runtime::{Cancel, failpoint};
use cairnfs_base::telemetry;
use cairnfs_base::types::{BackendId, Cid, SegmentId, Timestamp, cid};
use cairnfs_metadata::{ContentRecord, Namespace};
use cairnfs_store::{CollectReport, Collection, LocalStore, Staging, StoreError};
use parking_lot::Mutex;
use serde::Serialize;

use super::kept::KeptPaths;
use super::local_blocks::{LocalBlocks, StoredBlock};
use super::lru::{LruEntry, LruHeap};
use crate::error::{ReplicationError, Result};
use crate::fetch::contents::fetch_each;
use crate::gc::Mark;
use crate::machine::{Content, Dirty};
use crate::replicator::Replicator;
use crate::shared::Shared;

/// Returns the store files that hold *staged* data, which has been written to open files but not
/// committed yet. No collection may remove them.
///
/// # Errors
/// Returns `Index` if the records cannot be read.
pub fn staged_files(namespace: &Namespace) -> Result<HashSet<SegmentId>, StoreError> {
    let headers = namespace.staged_at(Staging::HEADER_LEAF);
    let headers = headers.map_err(|error| StoreError::Index(error.to_string()))?;
    Ok(headers.into_iter().filter_map(|header| Staging::id_in(&[header])).collect())
}

/// Maximum number of pins evicted per pass.
const MAX_EVICTED_PINS: usize = 16_384;
/// Maximum number of blocks evicted per pass. Each takes about 100 bytes of memory.
const MAX_VICTIMS: usize = 131_072;
/// Maximum number of pins that one pass submits for verification.
const MAX_VERIFICATIONS: usize = 256;
/// Files up to this size are never evicted partially.
const SMALL_CONTENT_BYTES: u64 = 4 << 20;
/// The assumed average size of a block, for estimating their number.
const TYPICAL_BLOCK_BYTES: u64 = 256 << 10;
/// Number of roots per presence query.
const PRESENCE_BATCH: usize = 512;

/// A file counts as being read for this long after a read, so more of its leaves may be downloaded.
const READING_PERIOD: Duration = Duration::from_mins(1);

/// [`Evictor::warm`] reports a full cache after this many rounds in a row without progress.
const WARM_ATTEMPTS: u32 = 3;

/// The state of the cache at its last scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct CacheState {
    /// Time of the scan, in seconds since the Unix epoch.
    pub at_s: i64,
    /// Bytes of evictable pins. A partially cached pin counts in full.
    pub evictable_bytes: u64,
    /// Bytes of pins with fewer replicas than their policy's minimum.
    pub waits_for_copies_bytes: u64,
    /// Bytes of pins whose replicas lack a recent verification or cannot be read at present.
    pub waits_for_proof_bytes: u64,
    /// The cache is over its limit, but nothing can be evicted.
    pub stuck: bool,
}

/// The result of one eviction pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Evicted {
    /// Bytes by which the cache exceeded its limit.
    pub wanted: u64,
    /// Number of blocks evicted.
    pub blocks: u64,
    /// Bytes evicted.
    pub bytes: u64,
    /// Whether an immediate further pass would evict more.
    pub more: bool,
}

/// Frees space in a local store that is a cache.
pub struct Evictor {
    shared: Arc<Shared>,
    store: Arc<LocalStore>,
    state: Mutex<CacheState>,
    /// Set when a partial eviction freed too little, so that the next pass evicts whole files.
    evicts_whole_files: Mutex<bool>,
    /// Whether eviction has stopped because another session manages the store. The lock is held
    /// for a whole pass, so it also keeps passes from overlapping.
    suspended: Mutex<bool>,
}

/// The result of one round of eviction, and the state in which it leaves the cache.
struct Eviction {
    evicted: Evicted,
    state: CacheState,
}

/// The result of scanning all pins.
struct Scan {
    state: CacheState,
    /// Pins that are evictable according to their records, oldest first.
    evictable: Vec<Cid>,
    /// Pins that need only verification to become evictable, oldest first.
    unverified: Vec<Cid>,
    /// The pins of `evictable` that lack a recent verification, and whose root was downloaded.
    downloaded: HashSet<Cid>,
}

/// The pins and blocks selected for eviction.
#[derive(Default)]
struct Selection {
    roots: HashSet<Cid>,
    victims: HashSet<Cid>,
    bytes: u64,
    /// Whether the last pin is evicted only partially.
    is_partial: bool,
    /// Pins that turned out to need a verification, because some of their blocks were written here.
    unverified: Vec<Cid>,
}

impl Evictor {
    /// Creates an evictor for the volume's local store.
    #[must_use]
    pub fn new(replicator: &Replicator, store: Arc<LocalStore>) -> Self {
        let shared = Arc::clone(&replicator.shared);
        Self {
            shared,
            store,
            state: Mutex::default(),
            evicts_whole_files: Mutex::new(false),
            suspended: Mutex::new(false),
        }
    }

    /// Stops evicting, and waits for the pass in progress.
    pub fn suspend(&self) {
        *self.suspended.lock() = true;
    }

    /// Returns the result of the last scan.
    #[must_use]
    pub fn state(&self) -> CacheState {
        *self.state.lock()
    }

    /// Scans the cache and updates its state, without evicting.
    ///
    /// # Errors
    /// Fails if the metadata or the store cannot be read.
    pub fn scan_usage(&self) -> Result<CacheState> {
        let found = self.scan(None)?.state;
        let mut state = self.state.lock();
        *state = CacheState { stuck: state.stuck, ..found };
        Ok(*state)
    }

    /// Evicts as much of the excess as is safe, and requests verification for the rest. Returns
    /// `None` if the evictor is suspended, or if a job such as a backup is blocking collections.
    ///
    /// # Errors
    /// Fails on an unreadable node, or on a metadata or store error. Some evictable data may
    /// already have been removed.
    pub fn pass(&self) -> Result<Option<Evicted>> {
        let suspended = self.suspended.lock();
        let wanted = self.store.excess()?;
        if *suspended {
            return Ok(None);
        }
        if wanted == 0 || !self.shared.registry.is_local_cache() {
            self.finish_pass(CacheState { stuck: false, ..self.state() });
            return Ok(Some(Evicted::default()));
        }

        let Some(Eviction { evicted, state }) = self.evict_among(None, wanted)? else {
            self.finish_pass(CacheState { stuck: true, ..self.state() });
            return Ok(None);
        };
        self.finish_pass(state);
        Ok(Some(evicted))
    }

    /// Evicts as much of these contents as is safe, and requests verification for the rest. Returns
    /// the bytes evicted.
    pub fn evict(&self, roots: &HashSet<Cid>) -> Result<u64> {
        let suspended = self.suspended.lock();
        self.store.sync_appended()?;
        self.store.close_open_pack();

        let mut bytes = 0;
        loop {
            let outcome = if *suspended { None } else { self.evict_among(Some(roots), u64::MAX)? };
            let Some(Eviction { evicted, .. }) = outcome else {
                let text = "a backup, an export or an import is using the cache; try again later";
                return Err(std::io::Error::other(text).into());
            };
            bytes += evicted.bytes;
            if !evicted.more {
                return Ok(bytes);
            }
        }
    }

    /// Returns the contents whose replica a backend confirms now.
    pub fn on_backends(&self, roots: &HashSet<Cid>) -> Result<HashSet<Cid>> {
        let holders = |_: &Cid, record: &ContentRecord| {
            let backends = record.good_copies().map(|copy| copy.backend.clone());
            backends.filter(|id| !id.is_local()).collect()
        };
        let mut confirmed = self.confirm_replicas(roots, holders)?;
        confirmed.retain(|_, backends| !backends.is_empty());
        Ok(confirmed.into_keys().collect())
    }

    /// Drops the local blocks of contents that the caller has copied out of the volume.
    ///
    /// Unlike eviction, this needs only one backend that confirms each content. Blocks that are
    /// shared with a content without any replica stay.
    pub fn discard(&self, roots: &HashSet<Cid>) -> Result<()> {
        let shared = &self.shared;
        if roots.is_empty() || !shared.registry.is_local_cache() {
            return Ok(());
        }

        let _exclusive = self.suspended.lock();
        self.store.sync_kept()?;
        let mut remaining = Vec::from_iter(self.on_backends(roots)?);
        while let Some(collection) = self.store.begin_collection() {
            let mut victims = HashSet::new();
            let kept = self.mark(|_, record| record.good_copies().next().is_none())?;
            while victims.len() < MAX_VICTIMS
                && let Some(root) = remaining.pop()
            {
                let mut blocks = self.local_blocks(&root)?;
                let has_more_leaves = blocks.leaves.len() > MAX_VICTIMS;
                blocks.leaves.retain(|leaf| !kept.contains(&leaf.cid));
                victims.extend(blocks.leaves.iter().map(|leaf| leaf.cid));
                if has_more_leaves && !blocks.leaves.is_empty() {
                    // The nodes stay, so that the next round can find the other leaves.
                    remaining.push(root);
                    break;
                }
                let nodes = blocks.nodes.iter().map(|node| node.cid);
                victims.extend(nodes.filter(|id| !kept.contains(id)));
            }

            let report = self.collect(collection, &|id| !victims.contains(id))?;
            if !report.more && (remaining.is_empty() || report.blocks_removed == 0) {
                break;
            }
        }

        Ok(())
    }

    /// Removes the blocks that `is_kept` rejects. During a shutdown, every block is kept.
    fn collect(
        &self,
        collection: Collection<'_>,
        is_kept: &dyn Fn(&Cid) -> bool,
    ) -> Result<CollectReport> {
        let is_live = |id: &Cid| self.shared.is_stopped() || is_kept(id);
        let mut persist = || {
            let persisted = self.shared.namespace.engine().persist();
            persisted.map_err(|error| StoreError::Index(error.to_string()))
        };
        let staged_segments = || staged_files(&self.shared.namespace);
        let report = collection.run(&is_live, &staged_segments, &mut persist)?;
        self.store.recount()?;
        Ok(report)
    }

    /// Returns whether any leaf of a content is cached. Nodes do not count: they can stay after all
    /// leaves have been evicted.
    pub fn has_data(&self, root: &Cid) -> Result<bool> {
        Ok(!self.local_blocks(root)?.leaves.is_empty())
    }

    /// Returns whether every block of a content is cached.
    pub fn has_all_data(&self, root: &Cid) -> Result<bool> {
        Ok(self.missing_blocks(root)?.is_empty())
    }

    /// Returns the roots of the parts of a content that the local store lacks.
    pub fn missing_blocks(&self, root: &Cid) -> Result<Vec<Cid>> {
        Ok(self.local_blocks(root)?.missing)
    }

    /// Downloads these contents into the cache, and evicts others for them.
    ///
    /// # Errors
    /// Fails with `NoSpace` if nothing more can be evicted.
    pub fn warm(&self, roots: &[Cid], cancel: &Cancel) -> Result<()> {
        let mut remaining = roots.to_vec();
        let mut least_missing = usize::MAX;
        let mut attempts = 0;
        while attempts < WARM_ATTEMPTS {
            for root in &remaining {
                self.store.note_read(root);
            }
            for result in fetch_each(&self.shared, &remaining, cancel) {
                result?;
            }
            self.store.sync_kept()?;

            let mut missing = 0;
            for root in std::mem::take(&mut remaining) {
                let blocks = self.local_blocks(&root)?;
                missing += blocks.missing.len();
                if !blocks.missing.is_empty() {
                    remaining.push(root);
                }
            }

            if remaining.is_empty() {
                return Ok(());
            }
            attempts = if missing < least_missing { 0 } else { attempts + 1 };
            least_missing = least_missing.min(missing);

            // A volume that is not mounted has no eviction thread.
            self.pass()?;
        }

        Err(StoreError::NoSpace.into())
    }

    /// Evicts about `wanted` bytes, from the pins in `only` if it is given. Returns `None` if a job
    /// such as a backup is blocking collections.
    fn evict_among(&self, only: Option<&HashSet<Cid>>, wanted: u64) -> Result<Option<Eviction>> {
        // Downloaded blocks can be evicted only once they are durable.
        self.store.sync_kept()?;

        // The collection will not remove any block that is written from here on.
        let Some(collection) = self.store.begin_collection() else { return Ok(None) };
        failpoint::reach("replication.evict.begun");
        let scan = self.scan(only)?;

        // Leaves that were read ahead are spared, unless the user has requested this eviction or a
        // writer is waiting for space.
        let is_urgent = only.is_some() || self.store.has_waiting_writer();
        let spared = (!is_urgent).then(|| self.store.upcoming_leaves());
        let mut chosen = self.choose(&scan, spared.as_ref(), wanted)?;
        let mut report = CollectReport::default();

        // A follower has no other collector for the blocks of deleted files, so it removes every
        // unmarked block, even if there are no victims.
        let is_following = self.shared.registry.is_following();
        if !chosen.victims.is_empty() || is_following {
            let mark = self.mark_survivors(&chosen.roots, &scan.downloaded, is_following)?;
            chosen.victims.retain(|id| !mark.contains(id));
            let is_kept = |id: &Cid| {
                if is_following { mark.contains(id) } else { !chosen.victims.contains(id) }
            };
            report = self.collect(collection, &is_kept)?;
        }

        telemetry::metrics().store_cache_evicted_bytes.inc_by(report.bytes_removed);
        // If under half of a partial selection could be removed, the next pass evicts whole files.
        *self.evicts_whole_files.lock() =
            chosen.is_partial && report.bytes_removed < chosen.bytes / 2;
        let remaining = wanted.saturating_sub(report.bytes_freed);
        if remaining > 0 {
            self.request_verification(&[chosen.unverified, scan.unverified].concat(), remaining)?;
        }

        let has_freed = report.blocks_removed > 0 || report.segments_removed > 0;
        let evicted = Evicted {
            wanted,
            blocks: report.blocks_removed,
            bytes: report.bytes_removed,
            more: report.more || (has_freed && remaining > 0),
        };
        let state = CacheState { stuck: !has_freed && !report.more, ..scan.state };
        Ok(Some(Eviction { evicted, state }))
    }

    /// Marks the blocks that must stay: those of every pin but the `chosen` ones, and those of the
    /// chosen pins whose replicas cannot be confirmed. A follower confirms nothing.
    fn mark_survivors(
        &self,
        chosen: &HashSet<Cid>,
        downloaded: &HashSet<Cid>,
        is_following: bool,
    ) -> Result<Mark> {
        let mut mark = self.mark(|root, _| !chosen.contains(root))?;
        if !is_following {
            let allowed = self.safe_to_evict(chosen, downloaded)?;
            failpoint::reach("replication.evict.decided");
            for refused in chosen.difference(&allowed) {
                self.mark_cached(&mut mark, refused)?;
            }
        }
        Ok(mark)
    }

    /// Publishes the state after a pass, and wakes the threads that wait for space.
    fn finish_pass(&self, state: CacheState) {
        *self.state.lock() = state;
        self.store.finish_eviction_pass(state.stuck);
    }

    /// Classifies the pins that have local blocks, or those of them that are in `only`.
    fn scan(&self, only: Option<&HashSet<Cid>>) -> Result<Scan> {
        let machine = &self.shared.machine;
        let locations = machine.locations();
        let moment = machine.moment(&locations);
        let busy = self.busy_roots()?;

        let mut evictable = LruHeap::new(MAX_EVICTED_PINS);
        let mut unverified = LruHeap::new(MAX_VERIFICATIONS);
        let mut state = CacheState { at_s: moment.now.seconds, ..CacheState::default() };
        let kept = KeptPaths::load(&self.shared.namespace)?.root_filter(&self.shared.namespace)?;
        let is_spared = |root: &Cid| {
            only.is_some_and(|only| !only.contains(root))
                || kept.as_ref().is_some_and(|kept| kept.contains(root))
        };

        let mut downloaded = HashSet::new();
        let mut outcome = Ok(());
        self.shared.namespace.each_content(&mut |root, record| {
            let is_evictable = record.refs > 0 && record.ignored_refs == 0;
            if !is_evictable || inline_block(root).is_some() || is_spared(root) {
                return ControlFlow::Continue(());
            }

            let last_used_us = match self.store.last_used(root) {
                Ok(Some(last)) => last,
                Ok(None) => return ControlFlow::Continue(()),
                Err(error) => {
                    outcome = Err(error.into());
                    return ControlFlow::Break(());
                }
            };

            let policy = machine.policy_of(record);
            let entry = LruEntry { last_used_us, root: *root };
            let bytes = record.stored_bytes();
            let content = Content { root, record, policy: &policy };
            // A pin is *dirty* while it has too few replicas (`Copies`), or while they lack a
            // recent verification (`Proof`). Data that was downloaded from them needs no such
            // verification.
            let mut dirty =
                if self.shared.registry.is_following() { None } else { content.dirty(&moment) };
            if dirty == Some(Dirty::Proof)
                && self.is_download(root)
                && content.may_drop_downloads(&content.readable_holders(&moment), &moment)
            {
                downloaded.insert(*root);
                dirty = None;
            }

            match dirty {
                None => {
                    state.evictable_bytes += bytes;
                    if !busy.contains(root) {
                        evictable.offer(entry);
                    }
                }
                Some(Dirty::Copies) => state.waits_for_copies_bytes += bytes,
                Some(Dirty::Proof) => {
                    state.waits_for_proof_bytes += bytes;
                    unverified.offer(entry);
                }
            }

            if self.shared.is_stopped() {
                outcome = Err(ReplicationError::ShuttingDown);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        outcome?;

        let evictable = evictable.into_sorted_roots();
        let downloaded =
            evictable.iter().copied().filter(|root| downloaded.contains(root)).collect();
        Ok(Scan { state, evictable, unverified: unverified.into_sorted_roots(), downloaded })
    }

    /// Returns the pins that replication is working on, or that a staged file is based on.
    fn busy_roots(&self) -> Result<HashSet<Cid>> {
        let mut busy: HashSet<Cid> =
            self.shared.machine.queues().lock().all_in_hand().into_iter().collect();
        let staged = self.shared.namespace.staged()?;
        busy.extend(staged.into_iter().filter_map(|(_, staged)| staged.base));
        Ok(busy)
    }

    /// Returns whether the local copy of a block came from a backend. Returns false if the index
    /// cannot be read, which fails the pass elsewhere.
    fn is_download(&self, block: &Cid) -> bool {
        let location = self.store.locate(block).unwrap_or_default();
        location.is_some_and(|location| self.store.is_download(block, &location))
    }

    /// Selects about `wanted` bytes, starting with the oldest pin. The `spared` leaves stay.
    fn choose(&self, scan: &Scan, spared: Option<&HashSet<Cid>>, wanted: u64) -> Result<Selection> {
        let mut chosen = Selection::default();
        let evicts_whole_files = *self.evicts_whole_files.lock();
        for root in &scan.evictable {
            if chosen.bytes >= wanted || chosen.victims.len() >= MAX_VICTIMS {
                break;
            }
            let mut blocks = self.local_blocks(root)?;
            let is_download =
                |block: &StoredBlock| self.store.is_download(&block.cid, &block.location);
            if scan.downloaded.contains(root) && !blocks.stored().all(is_download) {
                chosen.unverified.push(*root);
                continue;
            }

            if let Some(spared) = spared {
                blocks.spare(spared, self.store.was_read_within(root, READING_PERIOD));
            }
            if blocks.leaves.is_empty() && blocks.nodes.is_empty() {
                continue;
            }

            let bytes = blocks.bytes();
            let remaining = wanted - chosen.bytes;
            let free_slots = MAX_VICTIMS - chosen.victims.len();
            chosen.roots.insert(*root);
            if blocks.leaves.len() <= free_slots
                && (bytes <= remaining.max(SMALL_CONTENT_BYTES) || evicts_whole_files)
            {
                chosen.bytes += bytes;
                chosen.victims.extend(blocks.stored().map(|block| block.cid));
                continue;
            }

            // Evict only a part of this pin. The position in the store orders its leaves by age.
            blocks.leaves.sort_by_key(|leaf| (leaf.location.segment, leaf.location.offset));
            for leaf in blocks.leaves.into_iter().take(free_slots) {
                if chosen.bytes >= wanted {
                    break;
                }
                chosen.bytes += u64::from(leaf.location.len);
                chosen.victims.insert(leaf.cid);
            }
            chosen.is_partial = true;
            break;
        }

        Ok(chosen)
    }

    /// Returns the local blocks of a pin that are reachable through local nodes. At most
    /// `MAX_VICTIMS + 1` leaves are listed, so more than `MAX_VICTIMS` means that there may be
    /// others.
    fn local_blocks(&self, root: &Cid) -> Result<LocalBlocks> {
        let mut blocks = LocalBlocks::default();
        let mut stack = vec![*root];
        let mut visited = HashSet::new();
        while let Some(id) = stack.pop() {
            if inline_block(&id).is_some() || !visited.insert(id) {
                continue;
            }
            let Some(location) = self.store.locate(&id)? else {
                blocks.missing.push(id);
                continue;
            };

            // The leaves of a CIDv0 file are dag-pb blocks too.
            let mut children = Vec::new();
            if id.codec() == cid::DAG_PB {
                let Some(data) = self.shared.fetcher.here(&id)? else {
                    // An unreadable block counts as a node, without known children.
                    blocks.nodes.push(StoredBlock { cid: id, location });
                    continue;
                };
                children = parse_node(&id, &data).map_err(std::io::Error::other)?.children();
            }

            if !children.is_empty() {
                blocks.nodes.push(StoredBlock { cid: id, location });
                stack.extend(children);
            } else if blocks.leaves.len() <= MAX_VICTIMS {
                blocks.leaves.push(StoredBlock { cid: id, location });
            }
        }

        Ok(blocks)
    }

    /// Marks every block reachable from the pins for which `stays` returns true, and from the
    /// contents that staged files are based on.
    fn mark(&self, stays: impl Fn(&Cid, &ContentRecord) -> bool) -> Result<Mark> {
        let namespace = &self.shared.namespace;
        let stats = namespace.stats();
        let bytes = stats.bytes.saturating_add(stats.ignored_bytes);
        let mut mark = Mark::new(stats.pins + stats.ignored_files + bytes / TYPICAL_BLOCK_BYTES);
        for (_, staged) in namespace.staged()? {
            if let Some(base) = staged.base {
                self.mark_cached(&mut mark, &base)?;
            }
        }

        let is_writer = !self.shared.registry.is_following();
        let mut outcome = Ok(());
        namespace.each_content(&mut |root, record| {
            if record.ignored_refs > 0 && is_writer {
                outcome = self.mark_local_blocks(&mut mark, root);
            } else if record.refs > 0 && stays(root, record) {
                // A pin with no other replica must be marked completely, or the pass fails.
                let has_replica = record.good_copies().next().is_some();
                outcome = if record.is_lost() {
                    self.mark_local_blocks(&mut mark, root)
                } else if has_replica || self.shared.registry.is_following() {
                    self.mark_cached(&mut mark, root)
                } else {
                    self.mark_complete(&mut mark, root)
                };
            } else if record.refs == 0 && record.copies.is_empty() && is_writer {
                // Local garbage collection keeps such a content if a restore point needs it.
                outcome = self.mark_local_blocks(&mut mark, root);
            }

            if outcome.is_ok() && self.shared.is_stopped() {
                outcome = Err(ReplicationError::ShuttingDown);
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;

        outcome?;
        Ok(mark)
    }

    /// Marks the blocks that intact local nodes lead to. Downloads nothing.
    fn mark_local_blocks(&self, mark: &mut Mark, root: &Cid) -> Result<()> {
        mark.partial_dag(root, &mut |id| self.shared.fetcher.here(id))
    }

    /// Marks a pin's cached blocks. An absent node's subtree is skipped, and an unreadable node is
    /// downloaded.
    fn mark_cached(&self, mark: &mut Mark, root: &Cid) -> Result<()> {
        mark.partial_dag(root, &mut |id| match self.store.get(id) {
            Ok(data) => Ok(data),
            Err(_) => self.shared.fetcher.block(id).map(Some),
        })
    }

    /// Marks every block of a pin, and fails if no location has one of its nodes.
    fn mark_complete(&self, mark: &mut Mark, root: &Cid) -> Result<()> {
        mark.complete_dag(root, &mut |id| self.shared.fetcher.block(id).map(Some))
    }

    /// Returns the roots that are safe to evict. Confirms their replicas with the backends, then
    /// rechecks their records in one transaction. Only recently verified replicas count, except for
    /// the `downloaded` roots, for which any readable replica does.
    fn safe_to_evict(
        &self,
        roots: &HashSet<Cid>,
        downloaded: &HashSet<Cid>,
    ) -> Result<HashSet<Cid>> {
        let shared = &self.shared;
        let locations = shared.machine.locations();
        let moment = shared.machine.moment(&locations);
        let holders = |root: &Cid, record: &ContentRecord| {
            let policy = shared.machine.policy_of(record);
            let content = Content { root, record, policy: &policy };
            if downloaded.contains(root) {
                content.readable_holders(&moment)
            } else {
                content.witnesses(&moment)
            }
        };
        let confirmed = self.confirm_replicas(roots, holders)?;
        Ok(shared.machine.may_evict(&confirmed, downloaded)?)
    }

    /// Asks the backends that `holders` selects for each content whether they have its root block.
    /// Returns, for each content, the backends that do.
    pub(crate) fn confirm_replicas(
        &self,
        roots: &HashSet<Cid>,
        holders: impl Fn(&Cid, &ContentRecord) -> Vec<BackendId>,
    ) -> Result<HashMap<Cid, Vec<BackendId>>> {
        let shared = &self.shared;
        let mut roots_by_backend: HashMap<BackendId, Vec<Cid>> = HashMap::new();
        let mut confirmed: HashMap<Cid, Vec<BackendId>> = HashMap::new();
        for root in roots {
            let Some(record) = shared.namespace.content(root)? else { continue };
            for id in holders(root, &record) {
                roots_by_backend.entry(id).or_default().push(*root);
            }
            confirmed.insert(*root, Vec::new());
        }

        for (id, roots) in roots_by_backend {
            let Some((backend, down)) = shared.registry.get_with_cancel(&id) else { continue };
            let calls = shared.calls.until(down);
            for batch in roots.chunks(PRESENCE_BATCH) {
                let presences = match calls.wait(backend.presence(batch)) {
                    Ok(presences) => presences,
                    Err(ReplicationError::ShuttingDown) => {
                        return Err(ReplicationError::ShuttingDown);
                    }
                    Err(ReplicationError::Backend(error)) => {
                        shared.registry.failed(&id, &error);
                        break;
                    }
                    // The remaining replicas on this backend stay unconfirmed, which is safe.
                    Err(_) => break,
                };

                for (root, presence) in batch.iter().zip(presences) {
                    if matches!(presence, Presence::Present(_))
                        && let Some(backends) = confirmed.get_mut(root)
                    {
                        backends.push(id.clone());
                    }
                }
            }
        }

        Ok(confirmed)
    }

    /// Requests verification of the oldest pins, so that a later pass can evict them.
    fn request_verification(&self, unverified: &[Cid], wanted: u64) -> Result<()> {
        let shared = &self.shared;
        let mut bytes = 0;
        for root in unverified {
            if bytes >= wanted {
                break;
            }

            let Some(record) = shared.namespace.content(root)?.filter(|record| record.refs > 0)
            else {
                continue;
            };
            bytes += record.stored_bytes();
            if !shared.machine.queues().lock().is_busy(root) {
                shared.machine.verify_for_eviction(root, &record);
            }
        }

        shared.wake_workers();
        Ok(())
    }
}

impl CacheState {
    /// Returns the time of the scan.
    #[must_use]
    pub fn at(&self) -> Timestamp {
        Timestamp { seconds: self.at_s, nanoseconds: 0 }
    }
}
