//! [`LocalStore`]: opening the store, and reading and appending blocks.
//!
//! This type is the entry point to the store. Its other methods are in the modules for their jobs,
//! such as garbage collection and cache admission.
//!
//! Blocks are stored in segment files, and located through an index. Small blocks are appended to a
//! pack, and are pending until a sync has made them durable and indexed them. A large file is
//! written to a staging file, which sealing turns into a segment without copying it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use cairnfs_base::runtime::{SpaceReserve, buffers, descriptor_share};
use cairnfs_base::telemetry;
use cairnfs_base::types::{Block, Checksum, Cid, Ino, SegmentId, cid};
use parking_lot::{Mutex, RwLock};

use super::cache::budget::Budget;
use super::cache::downloads::Downloads;
use super::cache::read_cache::ReadCache;
use super::disk::Disk;
use super::error::{Result, StoreError};
use super::file_pool::system_disk;
use super::gc::demand::SpaceDemand;
use super::gc::recent::RecentBlocks;
use super::gc::retained::RetainCounts;
use super::index::{BlockIndex, IndexChange, Location};
use super::layout::Layout;
use super::options::StoreOptions;
use super::segments::open_files::{OpenSegments, SealingFile};
use super::segments::pack::{Appended, IfPending, PackWriter};
use super::staging::backing_file::StagedSizes;
use super::staging::overlay::{Staging, StagingOptions};
use super::staging::retired::RetiredFiles;
use super::used_bytes::UsedBytes;

/// A position in the stream of pack appends. Pass it to [`LocalStore::sync`] to make everything up
/// to it durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct PackTicket(pub u64);

/// Disk usage of the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreUsage {
    /// Bytes allocated to all segments.
    pub used_bytes: u64,
    /// Size of the underlying filesystem in bytes.
    pub capacity_bytes: u64,
    /// Bytes of the underlying filesystem that the store may still use.
    pub available_bytes: u64,
}

/// A block that failed verification.
#[derive(Debug)]
pub struct VerifyProblem {
    /// The affected block.
    pub cid: Cid,
    /// The reason for the failure.
    pub error: StoreError,
}

/// The verification of a block that is read from the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// Verifies the block by its checksum or, if it has none, by its hash.
    Fast,
    /// Always verifies the block by its hash.
    Hash,
}

/// The local block store of one volume. All methods are thread-safe.
///
/// The *gate* is a reader-writer lock. A reader holds it shared from looking up a block until it
/// has finished with the location. Garbage collection (GC) takes it exclusively before freeing
/// data, so no reader is left with a freed location.
///
/// Lock order: the gate, then the state of the [`PackWriter`].
pub struct LocalStore {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) layout: Layout,
    pub(super) index: Arc<dyn BlockIndex>,
    pub(super) files: OpenSegments,
    pub(super) packs: PackWriter,
    pub(super) cache: ReadCache,
    /// Set after a failed sync. The store then refuses writes until it is reopened.
    pub(super) poisoned: Arc<AtomicBool>,
    /// The *gate*, which keeps garbage collection from freeing a location that is in use. It also
    /// holds the blocks that the running pass must keep.
    pub(super) gate: RwLock<RecentBlocks>,
    /// Serializes GC passes.
    pub(super) collecting: Mutex<()>,
    /// The number of live [`LocalStore::hold`] guards, which suspend garbage collection.
    pub(super) holds: Arc<AtomicUsize>,
    /// The blocks that callers have protected from garbage collection individually.
    pub(super) retained: Arc<RetainCounts>,
    /// The number of live [`LocalStore::begin_commit`] guards, indexed by the parity of the
    /// [`RecentBlocks`] generation in which they were taken.
    pub(super) commits: [AtomicUsize; 2],
    /// The files whose sealing has begun. One that is still open may be sealed again.
    pub(super) sealing: Mutex<Vec<SealingFile>>,
    /// The subdirectory of `segments/` that was last sealed into. Its own entry is durable.
    pub(super) durable_shard: Mutex<Option<PathBuf>>,
    /// Discarded staging files that cannot be removed until the metadata is durable.
    pub(super) retired: Arc<RetiredFiles>,
    /// The running total of the disk space that the segments take.
    pub(super) used: UsedBytes,
    /// The size limit, if the store is a cache.
    pub(super) budget: Option<Budget>,
    /// The blocks that came from a backend, if the store is a cache.
    pub(super) downloads: Option<Downloads>,
    /// Bytes that may be written before free space is queried again.
    space_credit: AtomicU64,
    #[doc(hidden)]
    pub space_demand: SpaceDemand,
}

/// Free space that file data may not use.
///
/// The metadata store refuses additions below 64 MiB and removals below 16 MiB, so if file data
/// could fill the disk, no file could be deleted. On top of the 64 MiB, 8 MiB cover pack
/// preallocation and 8 MiB the overhead of a commit.
pub const RESERVE_BYTES: u64 = 80 << 20;
/// The approximate size of the length and the CID before each block in a pack.
const FRAMING_BYTES: u64 = 40;
/// Maximum space credit granted per free-space query.
const SPACE_CREDIT_BYTES: u64 = 8 << 20;

/// The space credit is at most the free space divided by this.
const SPACE_CREDIT_DIVISOR: u64 = 4;
/// The number of open segments is limited to the process's descriptor limit divided by this.
const DESCRIPTOR_DIVISOR: usize = 8;
const MIN_OPEN_FILES: usize = 16;

/// Describes the file that reserves disk space for deletions, for the store in the folder `root`.
/// The file lies beside that folder.
pub fn space_reserve(root: &Path) -> SpaceReserve {
    // Twice the free space that the metadata engine requires for a deletion.
    let bytes = 32 << 20;
    SpaceReserve {
        path: root.with_extension("reserve"),
        bytes,
        margin_bytes: RESERVE_BYTES + bytes,
    }
}

impl LocalStore {
    /// Opens or creates the store in `dir` (`segments/`, `packs/`, `staging/`), truncates unindexed
    /// pack tails and removes incomplete files. Staging files are kept until
    /// [`LocalStore::discard_staging_except`].
    ///
    /// The state of `index` must be durable: persist the engine that holds it after the engine's
    /// own recovery and before this call.
    ///
    /// # Errors
    /// `Io`, `Index`.
    pub fn open(dir: &Path, index: Arc<dyn BlockIndex>, options: StoreOptions) -> Result<Self> {
        Self::open_on(system_disk(), dir, index, &options)
    }

    pub fn open_on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        index: Arc<dyn BlockIndex>,
        options: &StoreOptions,
    ) -> Result<Self> {
        let layout = Layout::new(dir);
        let poisoned = Arc::new(AtomicBool::new(false));
        let budget = options.budget.map(Budget::new);
        let pack_bytes = match &budget {
            Some(budget) => budget.pack_bytes(options.pack_bytes),
            None => options.pack_bytes,
        };
        let packs = PackWriter::new(
            disk.clone(),
            layout.clone(),
            index.clone(),
            pack_bytes,
            poisoned.clone(),
        );
        super::recover::recover(disk.as_ref(), &layout, index.as_ref(), &packs)?;

        Ok(Self {
            files: OpenSegments::new(
                disk.clone(),
                layout.clone(),
                descriptor_share(DESCRIPTOR_DIVISOR, options.open_files.max(MIN_OPEN_FILES)),
            ),
            cache: ReadCache::new(options),
            disk,
            layout,
            index,
            packs,
            poisoned,
            gate: RwLock::new(RecentBlocks::new()),
            collecting: Mutex::new(()),
            holds: Arc::default(),
            retained: Arc::default(),
            commits: Default::default(),
            sealing: Mutex::default(),
            durable_shard: Mutex::default(),
            retired: Arc::default(),
            used: UsedBytes::default(),
            downloads: budget.is_some().then(|| Downloads::load(dir)),
            budget,
            space_credit: AtomicU64::new(0),
            space_demand: SpaceDemand::default(),
        })
    }

    /// Returns whether the block is pending, or is indexed in a segment that exists and is long
    /// enough. The data is not read. A running GC pass keeps a block found by this call.
    ///
    /// # Errors
    /// `Index`, `Io`.
    pub fn contains(&self, cid: &Cid) -> Result<bool> {
        let recent = self.gate.read();
        self.is_present(&recent, cid)
    }

    /// Returns the whole block, or `None` if it is not stored. Verifies whatever it reads from the
    /// disk.
    ///
    /// # Errors
    /// `Corrupt`, `SegmentMissing`, `Index`, `Io`.
    pub fn get(&self, cid: &Cid) -> Result<Option<Bytes>> {
        if let Some(data) = inline_data(cid).or_else(|| self.cache.get(cid)) {
            return Ok(Some(data));
        }
        let _gate = self.gate.read();
        match self.find_and_count(cid)? {
            Some(location) => self.load(cid, location).map(Some),
            None => Ok(None),
        }
    }

    /// Fills `buf` from `offset` within a block. Verifies the ranges that are read if the block has
    /// checksums for them, and otherwise all of it. Returns false if the block is not stored.
    ///
    /// # Errors
    /// Same as [`LocalStore::get`], and `Io` if the range exceeds the block.
    pub fn read(&self, cid: &Cid, offset: u64, buf: &mut [u8]) -> Result<bool> {
        if let Some(data) = inline_data(cid).or_else(|| self.cache.get(cid)) {
            self.copy_part(cid, &data, offset, buf)?;
            return Ok(true);
        }

        let _gate = self.gate.read();
        let Some(location) = self.find_and_count(cid)? else { return Ok(false) };
        let is_in_range =
            offset.checked_add(buf.len() as u64).is_some_and(|end| end <= location.len.into());
        let is_whole = is_in_range && buf.len() == location.len as usize;

        // A partial read first tries the range checksums, which avoid reading the whole block.
        if is_in_range && !is_whole && self.read_ranges(cid, location, offset as usize, buf)? {
            return Ok(true);
        }

        if is_whole && !ReadCache::is_cacheable(buf.len()) {
            // Verify in the caller's buffer, which saves a copy on sequential reads.
            self.retry_if_moved(cid, location, |location| {
                self.read_verified(cid, location, buf, Check::Fast)
            })?;
        } else if let Some(slot) = self.cache.shared_slot(cid, &location) {
            // Concurrent partial reads of a large block share one load and verification.
            let mut slot = slot.lock();
            let data = match slot.take() {
                Some(data) => data,
                None => {
                    self.load(cid, location).inspect(|data| self.add_range_checksums(cid, data))?
                }
            };
            self.copy_part(cid, slot.insert(data), offset, buf)?;
        } else {
            self.copy_part(cid, &self.load(cid, location)?, offset, buf)?;
        }

        Ok(true)
    }

    /// Returns the block's location if it is durably stored.
    ///
    /// # Errors
    /// `Index`.
    pub fn locate(&self, cid: &Cid) -> Result<Option<Location>> {
        self.index.get(cid)
    }

    /// Checks that `bytes` more bytes of file data may be written. `owed` is the amount admitted
    /// earlier but not yet allocated on disk.
    ///
    /// # Errors
    /// `NoSpace` if the write would use the disk's reserve; `Io`.
    pub fn admit(&self, bytes: u64, owed: u64) -> Result<()> {
        let fits = self.take_credit(&self.space_credit, bytes, |_| owed)?;
        if fits { Ok(()) } else { Err(StoreError::NoSpace) }
    }

    /// Returns whether `bytes` fit on the disk, besides the reserve and the space promised to other
    /// writes, which `owed` computes from the disk's capacity.
    ///
    /// `credit` is the amount that the last query of the free space found safe to write. It is used
    /// up first, so that most calls need no system call.
    pub(super) fn take_credit(
        &self,
        credit: &AtomicU64,
        bytes: u64,
        owed: impl FnOnce(u64) -> u64,
    ) -> Result<bool> {
        let take = |credit: u64| credit.checked_sub(bytes);
        if credit.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok() {
            return Ok(true);
        }

        let root = self.layout.root();
        let space = self.disk.space(root).map_err(|error| StoreError::io(root, error))?;
        let free = space.available.saturating_sub(RESERVE_BYTES);
        let remaining = free.saturating_sub(owed(space.capacity)).checked_sub(bytes);
        // Take only part of the free space as credit, because the disk has other writers.
        let new_credit = (remaining.unwrap_or(0) / SPACE_CREDIT_DIVISOR).min(SPACE_CREDIT_BYTES);
        credit.store(new_credit, Ordering::Relaxed);
        Ok(remaining.is_some())
    }

    /// Returns whether a write of `bytes` should wait for a collection, and if so requests one.
    /// `owed` is as for [`Self::admit`]. `released_bytes` returns the total that files have given up.
    pub fn awaits_collection(
        &self,
        bytes: u64,
        owed: u64,
        released_bytes: impl FnOnce() -> u64,
    ) -> Result<bool> {
        let reserved = |_| owed.saturating_add(crate::gc::demand::MARGIN_BYTES);
        let has_space = self.take_credit(&self.space_demand.credit, bytes, reserved)?;
        Ok(!has_space && self.space_demand.request(released_bytes()))
    }

    /// Returns the bytes in the block cache and the number of verified locations.
    #[must_use]
    pub fn cached(&self) -> (u64, u64) {
        self.cache.usage()
    }

    /// Returns up to `limit` blocks after `after` with their lengths, ordered by CID bytes.
    ///
    /// # Errors
    /// `Index`.
    pub fn list(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, u64)>> {
        let page = self.index.page(after, limit)?;
        Ok(page.into_iter().map(|(cid, location)| (cid, location.len.into())).collect())
    }

    /// Returns the store's root directory.
    #[must_use]
    pub fn root(&self) -> &Path {
        self.layout.root()
    }

    /// Returns the path of a segment file. Reading it directly bypasses verification.
    #[must_use]
    pub fn segment_path(&self, segment: SegmentId) -> PathBuf {
        self.layout.file(segment)
    }

    /// Returns whether the block at `location` was verified since the store was opened.
    #[must_use]
    pub fn is_verified(&self, location: &Location) -> bool {
        self.cache.is_verified(location)
    }

    /// Appends blocks to the open pack. They are readable immediately, and durable and indexed
    /// after `sync`.
    ///
    /// A block that is already stored is skipped if the stored copy is intact, which is checked
    /// once after the store is opened. The caller must have hashed `blocks`, and must hold a
    /// [`LocalStore::begin_commit`] guard or a [`LocalStore::hold`] if it will refer to them.
    ///
    /// # Errors
    /// `NoSpace`, `TooLarge` (over [`Block::MAX_LEN`]), `Poisoned`, `Index`, `Io`.
    pub fn append(&self, blocks: &[Block]) -> Result<PackTicket> {
        let recent = self.gate.read();
        let mut new_blocks = Vec::with_capacity(blocks.len());
        let mut corrupt = Vec::new();
        for block in blocks {
            if !self.is_indexed(&recent, &block.cid)? {
                new_blocks.push(block);
            } else if !self.is_intact_on_disk(&block.cid)? {
                corrupt.push(block);
            }
        }

        let mut ticket = PackTicket(0);
        if !corrupt.is_empty() {
            ticket = self.put(&recent, &corrupt, IfPending::Rewrite)?;
        }

        if !new_blocks.is_empty() {
            ticket = self.put(&recent, &new_blocks, IfPending::Skip)?.max(ticket);
        }
        Ok(ticket)
    }

    /// Returns whether an indexed block matches its hash, so that new data is never deduplicated
    /// against a corrupt copy.
    fn is_intact_on_disk(&self, cid: &Cid) -> Result<bool> {
        let Some(location) = self.index.get(cid)? else { return Ok(inline_data(cid).is_some()) };
        if self.cache.is_verified(&location) {
            return Ok(true);
        }

        match self.load(cid, location) {
            Ok(_) => Ok(true),
            Err(
                error @ (StoreError::Corrupt { .. }
                | StoreError::SegmentMissing { .. }
                | StoreError::Io { .. }),
            ) => {
                tracing::warn!(%error, "a local block is corrupt or unreadable; rewriting it");
                self.cache.forget(cid, Some(&location));
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Blocks until everything appended up to `ticket` is durable and indexed. Concurrent calls
    /// share one flush.
    ///
    /// # Errors
    /// `Poisoned`, `Index`, `NoSpace`, `Io`.
    pub fn sync(&self, ticket: PackTicket) -> Result<()> {
        let PackTicket(position) = ticket;
        self.packs.sync(position)
    }

    /// Like [`LocalStore::sync`], for everything appended so far.
    pub fn sync_appended(&self) -> Result<()> {
        self.packs.sync(self.packs.latest_ticket())
    }

    /// Replaces a corrupt or missing block: verifies `block`, then appends, syncs and indexes it.
    ///
    /// # Errors
    /// `Io` if the data does not match the CID; otherwise the same as [`LocalStore::append`] and
    /// [`LocalStore::sync`].
    pub fn repair(&self, block: &Block) -> Result<()> {
        if !block.is_intact() {
            let reason =
                format!("the replacement data for block {} does not match its CID", block.cid);
            return Err(StoreError::invalid(self.layout.root(), reason));
        }
        let ticket = self.put_replacement(block)?;
        self.sync(ticket)
    }

    /// Replaces a corrupt or missing block with data that the caller has verified. The replacement
    /// is durable and indexed after `sync`; a crash before that restores the old entry.
    pub(super) fn put_replacement(&self, block: &Block) -> Result<PackTicket> {
        let recent = self.gate.read();
        self.cache.forget(&block.cid, self.find(&block.cid)?.as_ref());
        self.put(&recent, &[block], IfPending::Rewrite)
    }

    /// Starts staging the writes to a file on this store's disk. They overlay the file's *base*,
    /// which is its committed content of `base_size` bytes.
    #[must_use]
    pub fn stage(&self, ino: Ino, base_size: u64, options: StagingOptions) -> Staging {
        let disk = self.disk.clone();
        let mut staging = Staging::on(disk, &self.layout.staging(), ino, base_size, options);
        staging.retired = self.retired.clone();
        staging
    }

    /// Reopens a staging file from its saved `pages`, like [`Staging::adopt`] on this store's disk.
    ///
    /// `sizes` has, in this order, the size of the file, the size of the part of its base that is
    /// still visible, and the full size of the base.
    ///
    /// # Errors
    /// `Io` if the file is missing or the pages are invalid.
    pub fn adopt(
        &self,
        ino: Ino,
        sizes: (u64, u64, u64),
        pages: &[(u64, Vec<u8>)],
        options: StagingOptions,
    ) -> Result<Staging> {
        let disk = self.disk.clone();
        let dir = self.layout.staging();
        let (size, base_size, original_size) = sizes;
        let sizes = StagedSizes { size, base_size, original_size };
        let mut staging = Staging::adopt_on(disk, &dir, ino, sizes, pages, options)?;
        staging.retired = self.retired.clone();
        Ok(staging)
    }

    /// Returns the path of the staging directory.
    #[must_use]
    pub fn staging_dir(&self) -> PathBuf {
        self.layout.staging()
    }

    /// Applies index changes directly, for example to drop a corrupt block that cannot be repaired.
    ///
    /// # Errors
    /// `Index`.
    pub fn apply(&self, changes: &[IndexChange]) -> Result<()> {
        let _gate = self.gate.write();
        for change in changes {
            if let IndexChange::Remove(cid) | IndexChange::Put(cid, _) = change {
                self.cache.forget(cid, self.index.get(cid)?.as_ref());
            }
        }
        self.index.apply(changes)
    }

    /// Appends blocks to the open pack, and protects them from the running GC pass. The caller
    /// passes `recent` from the gate, which proves that it holds that lock.
    pub(super) fn put(
        &self,
        recent: &RecentBlocks,
        blocks: &[&Block],
        if_pending: IfPending,
    ) -> Result<PackTicket> {
        for block in blocks {
            recent.touch(&block.cid);
        }

        let Appended { locations, ticket } = self.packs.append(blocks, if_pending)?;
        debug_assert_eq!(locations.len(), blocks.len(), "an appended block has no location");
        for (block, location) in blocks.iter().zip(&locations) {
            self.cache.set_verified(location);
            self.cache.put(&block.cid, &block.data);
        }
        self.add_used_bytes(
            blocks.iter().map(|block| block.data.len() as u64 + FRAMING_BYTES).sum(),
        );
        Ok(PackTicket(ticket))
    }

    /// Like [`Self::is_indexed`], but a pending block counts too.
    fn is_present(&self, recent: &RecentBlocks, cid: &Cid) -> Result<bool> {
        if self.packs.pending_location(cid).is_some() {
            recent.touch(cid);
            return Ok(true);
        }
        self.is_indexed(recent, cid)
    }

    /// Returns whether a block is durably stored, and if so protects it from the running GC pass.
    /// Pending blocks do not count, because the caller would still have to wait for their sync.
    fn is_indexed(&self, recent: &RecentBlocks, cid: &Cid) -> Result<bool> {
        if inline_data(cid).is_some() {
            return Ok(true);
        }

        let present = match self.index.get(cid)? {
            Some(location) => self.files.holds(&location)?,
            None => false,
        };
        if present {
            recent.touch(cid);
        }
        Ok(present)
    }

    /// Like [`Self::find`], and counts the lookup as a hit or a miss.
    fn find_and_count(&self, cid: &Cid) -> Result<Option<Location>> {
        let found = self.find(cid)?;
        let metrics = telemetry::metrics();
        let counter =
            if found.is_some() { &metrics.store_block_hits } else { &metrics.store_block_misses };
        counter.inc();
        Ok(found)
    }

    /// Looks up a block. Pending blocks are checked first, because a concurrent sync moves them
    /// into the index.
    pub(super) fn find(&self, cid: &Cid) -> Result<Option<Location>> {
        match self.packs.pending_location(cid) {
            Some(location) => Ok(Some(location)),
            None => self.index.get(cid),
        }
    }

    /// Reads and verifies a whole block.
    fn load(&self, cid: &Cid, location: Location) -> Result<Bytes> {
        self.retry_if_moved(cid, location, |location| self.load_from(cid, location, Check::Fast))
    }

    /// Runs `read`, retrying at the new location if a repair moved the block in the meantime.
    pub(super) fn retry_if_moved<T>(
        &self,
        cid: &Cid,
        mut location: Location,
        mut read: impl FnMut(&Location) -> Result<T>,
    ) -> Result<T> {
        loop {
            let error = match read(&location) {
                Ok(data) => return Ok(data),
                Err(error) => error,
            };
            match self.find(cid)? {
                Some(moved) if moved != location => location = moved,
                _ => return Err(error),
            }
        }
    }

    /// Reads and verifies the whole block at `location`, and caches it if it is small.
    fn load_from(&self, cid: &Cid, location: &Location, check: Check) -> Result<Bytes> {
        let len = location.len as usize;
        if len > Block::MAX_LEN {
            return Err(StoreError::Corrupt {
                cid: *cid,
                segment: location.segment,
                offset: location.offset,
            });
        }

        let data = buffers::filled(len, |buf| self.read_verified(cid, location, buf, check))?;
        self.cache.put(cid, &data);
        Ok(data)
    }

    /// Reads the whole block into `buf`. After an error, the contents of `buf` must not be used.
    fn read_verified(
        &self,
        cid: &Cid,
        location: &Location,
        buf: &mut [u8],
        check: Check,
    ) -> Result<()> {
        self.files.read(cid, location, 0, buf)?;
        let may_have_checksum = check == Check::Fast
            && Checksum::is_kept_for(buf.len())
            && !self.cache.is_corrupt(location);
        let checksum = if may_have_checksum { self.checksum_of(cid)? } else { None };
        let matches_checksum = checksum.is_some_and(|checksum| Checksum::of(buf) == checksum);

        // Without a matching checksum the hash decides. A mismatch alone proves nothing, because
        // the checksum itself may be the damaged part.
        if !matches_checksum {
            let metrics = telemetry::metrics();
            metrics.store_blocks_verified.inc();
            if cid::verify(cid, buf) != cid::Verdict::Match {
                metrics.store_blocks_corrupt.inc();
                self.cache.forget(cid, Some(location));
                self.cache.set_corrupt(location);
                let Location { segment, offset, .. } = *location;
                return Err(StoreError::Corrupt { cid: *cid, segment, offset });
            }
        }

        self.cache.set_verified(location);
        Ok(())
    }

    /// Returns the checksum of a pending or indexed block. Small blocks have none.
    pub fn checksum_of(&self, cid: &Cid) -> Result<Option<Checksum>> {
        match self.packs.pending_checksum(cid) {
            Some(checksum) => Ok(Some(checksum)),
            None => self.index.checksum(cid),
        }
    }

    /// Reads and hashes a block even if it was verified before, or has a checksum.
    pub(super) fn rehash(&self, cid: &Cid, location: Location) -> Result<Bytes> {
        self.cache.forget(cid, Some(&location));
        self.retry_if_moved(cid, location, |location| self.load_from(cid, location, Check::Hash))
    }

    /// Fills `buf` from `offset` within `data`. Fails if the range exceeds the block.
    fn copy_part(&self, cid: &Cid, data: &Bytes, offset: u64, buf: &mut [u8]) -> Result<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let part = start.checked_add(buf.len()).and_then(|end| data.get(start..end));
        let part = part.ok_or_else(|| {
            let reason = format!(
                "cannot read {} bytes at offset {offset} of block {cid}: out of range",
                buf.len()
            );
            StoreError::invalid(self.layout.root(), reason)
        })?;
        buf.copy_from_slice(part);
        Ok(())
    }

    /// Checks that the store accepts writes.
    ///
    /// # Errors
    /// `Poisoned` after a failed sync.
    pub fn check_poison(&self) -> Result<()> {
        if self.poisoned.load(Ordering::Acquire) { Err(StoreError::Poisoned) } else { Ok(()) }
    }

    /// Counts newly written bytes, and wakes the evictor if they fill the cache.
    pub(super) fn add_used_bytes(&self, bytes: u64) {
        let used = self.used.add(bytes);
        if let Some(used) = used
            && let Some(budget) = &self.budget
        {
            budget.wake_evictor_if_full(used);
        }
    }

    /// Removes the staging files that are not in `keep` and returns their number.
    ///
    /// # Errors
    /// `Io`.
    pub fn discard_staging_except(&self, keep: &[SegmentId]) -> Result<u64> {
        super::recover::discard_staging(self.disk.as_ref(), &self.layout, keep)
    }
}

/// Returns the data embedded in an identity CID. Such blocks are never stored.
fn inline_data(cid: &Cid) -> Option<Bytes> {
    (cid.hash().code() == cid::IDENTITY).then(|| Bytes::copy_from_slice(cid.hash().digest()))
}
