//! The pack writer: appends small blocks in `CARv1` framing and makes them durable by group commit.
//!
//! A pack consists of a header and one section per block. A *group commit* is one sync on behalf of
//! all callers that are waiting for one.
//!
//! An appended block is *pending* until a group commit has synced its pack and indexed it. The
//! commit also records each pack's mark, the length to which recovery truncates it. A *ticket* is a
//! position in the stream of all appends, up to which a caller can wait for durability.
//!
//! The header is fixed, so a pack can be started before its content is known. Its single root is
//! the CID of the empty raw block, which is also the first section. This satisfies readers that
//! reject a CAR with no root or with a missing root block.
//!
//! Locking: `state` is held during an append, but never during a sync or an index update. One
//! caller at a time leads a group commit while the others wait for it. The pending maps are locked
//! last and briefly, so that a reader never waits for a write.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::runtime::failpoint;
use cairnfs_base::telemetry;
use cairnfs_base::types::{Block, Checksum, Cid, RangeChecksums, SegmentId, cid};
use parking_lot::{Condvar, Mutex};

use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Result, StoreError};
use crate::index::{BlockIndex, IndexChange, Location};
use crate::layout;
use crate::layout::{Layout, SegmentKind};

/// Preallocation step in bytes. Syncing preallocated space is faster (measured: 115 instead of 158
/// microseconds).
const PREALLOCATION_BYTES: u64 = 8 << 20;
/// The preallocated end of a pack whose preallocation has failed. No write exceeds it, so there is
/// no further attempt.
const PREALLOCATION_DISABLED: u64 = u64::MAX;
/// Number of unsynced blocks above which an append syncs first, to bound `pending`.
const MAX_PENDING_BLOCKS: usize = 64 * 1024;
/// The size at which the framing buffer is written. It bounds the copy, and larger writes are no
/// faster.
const WRITE_BYTES: usize = 1 << 20;
/// Copying a larger block costs more than a separate write.
const MAX_COPIED_BYTES: usize = 256 << 10;

/// Bytes before the first block of every pack: header (59), empty block (37).
pub(crate) const PREFIX_LEN: u64 = 96;

/// Returns the header and first section of a pack.
pub(crate) fn prefix() -> Vec<u8> {
    let root = cid::of_raw(b"").to_bytes();
    // DAG-CBOR {"roots": [42(h'00' root)], "version": 1}, with keys sorted by length.
    let mut header = vec![0xa2, 0x65]; // a map of 2 entries, a text of 5 bytes
    header.extend(b"roots");
    header.extend([0x81, 0xd8, 0x2a]); // an array of 1 item, tag 42
    header.extend([0x58, 0x25, 0x00]); // 37 bytes: a zero, and the CID
    header.extend(&root);
    header.push(0x67); // a text of 7 bytes
    header.extend(b"version");
    header.push(0x01);

    let mut out = Vec::with_capacity(PREFIX_LEN as usize);
    begin_section(&mut out, &[], header.len());
    out.extend(header);
    begin_section(&mut out, &root, 0);
    debug_assert_eq!(out.len() as u64, PREFIX_LEN, "the prefix does not match its declared length");
    out
}

/// Appends a length-prefixed section up to its `len` bytes of data.
fn begin_section(out: &mut Vec<u8>, cid: &[u8], len: usize) {
    let mut varint = unsigned_varint::encode::u64_buffer();
    out.extend(unsigned_varint::encode::u64((cid.len() + len) as u64, &mut varint));
    out.extend(cid);
}

/// The sections of one write to a pack.
struct Frames<'b> {
    buffer: Vec<u8>,
    /// The data of a last, large block, which is written from its own memory.
    uncopied: &'b [u8],
}

impl<'b> Frames<'b> {
    fn reusing(mut buffer: Vec<u8>) -> Self {
        buffer.clear();
        Self { buffer, uncopied: &[] }
    }

    fn len(&self) -> u64 {
        (self.buffer.len() + self.uncopied.len()) as u64
    }

    /// Returns whether no further section may be added.
    fn is_full(&self) -> bool {
        !self.uncopied.is_empty() || self.buffer.len() >= WRITE_BYTES
    }

    /// Adds the section of a block, and returns the offset of its data within the write.
    fn push(&mut self, block: &'b Block) -> u64 {
        begin_section(&mut self.buffer, &block.cid.to_bytes(), block.data.len());
        let data_start = self.buffer.len() as u64;
        if block.data.len() > MAX_COPIED_BYTES {
            self.uncopied = &block.data;
        } else {
            self.buffer.extend_from_slice(&block.data);
        }
        data_start
    }
}

/// A pack that is still being appended to, or that is full and not yet synced.
struct OpenPack {
    id: SegmentId,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// The end of the preallocated space, or [`PREALLOCATION_DISABLED`].
    preallocated_end: u64,
    /// Whether the directory entry is durable.
    is_name_durable: bool,
}

/// The packs that are being written, and the work that awaits the next group commit.
#[derive(Default)]
struct State {
    open: Option<OpenPack>,
    /// Full packs that the next group commit syncs and closes.
    full: Vec<OpenPack>,
    /// Bytes appended since the store was opened, which is the latest ticket.
    appended: u64,
    /// The ticket up to which all appends are durable and indexed.
    synced: u64,
    /// Index changes for the next group commit, in append order.
    unindexed: Vec<IndexChange>,
    /// The checksums of the large blocks in `unindexed`.
    checksums: HashMap<Cid, RangeChecksums>,
    /// Framing buffer, reused between appends. At most 2 MiB of it are used.
    frames: Vec<u8>,
    /// A group commit is in progress.
    committing: bool,
    /// The full packs that the running group commit is syncing.
    closing: Vec<SegmentId>,
}

impl State {
    fn end_commit(&mut self) {
        debug_assert!(self.committing, "a group commit ended twice");
        self.committing = false;
        self.closing.clear();
    }
}

/// The handling of a block that is pending: appended earlier, but not yet indexed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfPending {
    /// The pending copy is used, and nothing is written.
    Skip,
    /// The block is written again, as a repair or a compaction requires.
    Rewrite,
}

/// The result of [`PackWriter::append`].
pub(crate) struct Appended {
    /// The location of each block, in the order of the call.
    pub locations: Vec<Location>,
    /// The position up to which [`PackWriter::sync`] must go to make the blocks durable.
    pub ticket: u64,
}

/// Appends to the open pack, and starts a new one when it is full.
pub(crate) struct PackWriter {
    disk: Arc<dyn Disk>,
    layout: Layout,
    index: Arc<dyn BlockIndex>,
    /// The length at which a pack counts as full.
    pack_bytes: u64,
    /// Set after a failed sync; see [`Self::poison`]. The store shares this flag.
    poisoned: Arc<AtomicBool>,
    state: Mutex<State>,
    /// Blocks that are appended but not yet indexed.
    pending: Mutex<HashMap<Cid, Location>>,
    /// The checksums of the large ones among them.
    pending_checksums: Mutex<HashMap<Cid, Checksum>>,
    /// Notified when a group commit ends, whether or not it has succeeded.
    group_done: Condvar,
}

impl PackWriter {
    pub fn new(
        disk: Arc<dyn Disk>,
        layout: Layout,
        index: Arc<dyn BlockIndex>,
        pack_bytes: u64,
        poisoned: Arc<AtomicBool>,
    ) -> Self {
        let pack_bytes = pack_bytes.max(PREFIX_LEN + 1);
        Self {
            disk,
            layout,
            index,
            pack_bytes,
            poisoned,
            state: Mutex::default(),
            pending: Mutex::default(),
            pending_checksums: Mutex::default(),
            group_done: Condvar::new(),
        }
    }

    /// Resumes appending to an existing pack that was truncated to its indexed length.
    pub fn resume(&self, id: SegmentId, file: Arc<dyn DiskFile>, len: u64) {
        if len < self.pack_bytes {
            let path = self.layout.file(id);
            let pack =
                OpenPack { id, path, file, len, preallocated_end: len, is_name_durable: true };
            self.state.lock().open = Some(pack);
        }
    }

    /// Returns the location of a block that has been appended but not yet indexed.
    pub fn pending_location(&self, cid: &Cid) -> Option<Location> {
        self.pending.lock().get(cid).copied()
    }

    pub fn pending_checksum(&self, cid: &Cid) -> Option<Checksum> {
        self.pending_checksums.lock().get(cid).copied()
    }

    /// Returns the packs that may still be written.
    pub fn active(&self) -> HashSet<SegmentId> {
        let state = self.state.lock();
        let packs = state.open.iter().chain(&state.full).map(|pack| pack.id);
        packs.chain(state.closing.iter().copied()).collect()
    }

    /// Stops appending to pack `id` if it is the open one, so that its garbage can be collected. It
    /// stays active until all of it is durable.
    pub fn stop_appending(&self, id: SegmentId) {
        let mut state = self.state.lock();
        let Some(pack) = state.open.take_if(|pack| pack.id == id) else { return };
        if state.committing || state.synced < state.appended || !pack.is_name_durable {
            state.full.push(pack);
            return;
        }
        drop(state);
        release_preallocation(&pack);
    }

    /// Appends blocks without consulting the index.
    pub fn append(&self, blocks: &[&Block], if_pending: IfPending) -> Result<Appended> {
        if blocks.iter().any(|block| block.data.len() > Block::MAX_LEN) {
            return Err(StoreError::TooLarge);
        }

        let large = blocks.iter().filter(|block| Checksum::is_kept_for(block.data.len()));
        let checksums: Vec<_> =
            large.map(|block| (block.cid, RangeChecksums::of(&block.data))).collect();

        let mut state = self.state.lock();
        if state.unindexed.len() > MAX_PENDING_BLOCKS {
            let ticket = state.appended;
            drop(state);
            self.sync(ticket)?;
            state = self.state.lock();
        }

        if self.poisoned.load(Ordering::Acquire) {
            return Err(StoreError::Poisoned);
        }

        let mut locations = Vec::with_capacity(blocks.len());
        let mut rest = blocks;
        while !rest.is_empty() {
            let count = self.append_run(&mut state, rest, if_pending, &mut locations)?;
            debug_assert!(count > 0, "an append made no progress");
            rest = &rest[count..];
        }

        let block_checksums = checksums.iter().map(|(cid, ranges)| (*cid, ranges.whole()));
        self.pending_checksums.lock().extend(block_checksums);
        state.checksums.extend(checksums);
        Ok(Appended { locations, ticket: state.appended })
    }

    /// Takes the open pack out of `state`, or begins a new one if there is none or it is full.
    fn take_open_pack(&self, state: &mut State) -> Result<OpenPack> {
        match state.open.take() {
            Some(pack) if pack.len < self.pack_bytes => Ok(pack),
            Some(full) => {
                state.full.push(full);
                let pack = self.create_pack()?;
                failpoint::reach("store.pack.rolled_over");
                Ok(pack)
            }
            None => self.create_pack(),
        }
    }

    /// Appends as many blocks as fit in a single write to one pack and returns the count, which is
    /// at least one.
    fn append_run(
        &self,
        state: &mut State,
        blocks: &[&Block],
        if_pending: IfPending,
        locations: &mut Vec<Location>,
    ) -> Result<usize> {
        let mut pack = self.take_open_pack(state)?;

        let mut frames = Frames::reusing(std::mem::take(&mut state.frames));
        let mut new_locations: HashMap<Cid, Location> = HashMap::new();
        let mut unindexed = Vec::new();
        let mut count = 0;
        for block in blocks {
            if frames.is_full() || pack.len + frames.len() >= self.pack_bytes {
                break;
            }

            let existing = new_locations
                .get(&block.cid)
                .copied()
                .or_else(|| self.pending_location(&block.cid));
            let location = match existing {
                Some(location) if if_pending == IfPending::Skip => location,
                _ => {
                    let offset = pack.len + frames.push(block);
                    let location =
                        Location { segment: pack.id, offset, len: block.data.len() as u32 };
                    new_locations.insert(block.cid, location);
                    unindexed.push(IndexChange::Put(block.cid, location));
                    location
                }
            };
            locations.push(location);
            count += 1;
        }

        let written = self.write(&mut pack, &frames.buffer, frames.uncopied);
        failpoint::reach("store.pack.appended");
        // The pack goes back into `state` even if the write has failed.
        state.open = Some(pack);
        written?;
        self.pending.lock().extend(new_locations);

        let metrics = telemetry::metrics();
        metrics.store_packs_appended.inc_by(unindexed.len() as u64);
        let bytes = frames.len();
        metrics.store_bytes_written.inc_by(bytes);
        state.unindexed.append(&mut unindexed);
        state.appended += bytes;
        state.frames = frames.buffer;
        Ok(count)
    }

    /// Appends `buf`, followed by `uncopied`. On error the pack's length is unchanged, so the next
    /// append overwrites any partial write.
    fn write(&self, pack: &mut OpenPack, buf: &[u8], uncopied: &[u8]) -> Result<()> {
        let uncopied_offset = pack.len + buf.len() as u64;
        let end = uncopied_offset + uncopied.len() as u64;
        if end > pack.preallocated_end {
            // Preallocate no further than the pack's limit. Space beyond it would stay allocated
            // until the pack is synced, and could push a cache over its size limit.
            let remaining = self.pack_bytes.saturating_sub(pack.len);
            let step = PREALLOCATION_BYTES.min(remaining).max(end - pack.len);
            // Preallocation is only an optimization. If the disk is full, the write reports it.
            match pack.file.reserve(pack.len, step) {
                Ok(()) => pack.preallocated_end = pack.len + step,
                Err(error) => {
                    tracing::debug!(%error, "cannot preallocate space for the pack");
                    pack.preallocated_end = PREALLOCATION_DISABLED;
                }
            }
        }

        pack.file.write_at(pack.len, buf).map_err(|error| StoreError::io(&pack.path, error))?;
        if !uncopied.is_empty() {
            pack.file
                .write_at(uncopied_offset, uncopied)
                .map_err(|error| StoreError::io(&pack.path, error))?;
        }
        pack.len = end;
        Ok(())
    }

    /// Creates a pack, and writes its prefix.
    fn create_pack(&self) -> Result<OpenPack> {
        let id = layout::new_id(SegmentKind::Pack);
        let path = self.layout.file(id);
        let file = self
            .disk
            .open(&path, OpenMode::CreateNew)
            .map_err(|error| StoreError::io(&path, error))?;
        let mut pack =
            OpenPack { id, path, file, len: 0, preallocated_end: 0, is_name_durable: false };
        if let Err(error) = self.write(&mut pack, &prefix(), &[]) {
            if let Err(error) = self.disk.remove(&pack.path) {
                tracing::warn!(%error, pack = %pack.id, "cannot remove an incomplete pack");
            }
            return Err(error);
        }
        failpoint::reach("store.pack.begun");
        Ok(pack)
    }

    /// Returns the ticket that covers everything appended so far.
    pub fn latest_ticket(&self) -> u64 {
        self.state.lock().appended
    }

    /// Blocks until everything up to `ticket` is durable and indexed.
    pub fn sync(&self, ticket: u64) -> Result<()> {
        let mut state = self.state.lock();
        loop {
            if state.synced >= ticket {
                return Ok(());
            }
            if self.poisoned.load(Ordering::Acquire) {
                return Err(StoreError::Poisoned);
            }
            if !state.committing {
                break;
            }
            self.group_done.wait(&mut state);
        }

        // No commit is running, so this caller leads the next one on behalf of all waiting callers.
        let group = Group::take(&mut state);
        drop(state);
        let result = self.commit(&group);
        if result.is_ok() {
            self.finish_group(group);
        } else {
            self.requeue_group(group);
        }
        result
    }

    /// Syncs and indexes a group. The leader calls this without holding the lock.
    fn commit(&self, group: &Group) -> Result<()> {
        for GroupFile { path, file } in &group.files {
            file.sync_data().map_err(|error| self.poison(StoreError::io(path, error)))?;
            telemetry::metrics().store_syncs.inc();
        }
        failpoint::reach("store.pack.synced");

        if group.needs_directory_sync {
            let packs = self.layout.packs();
            self.disk
                .sync_dir(&packs)
                .map_err(|error| self.poison(StoreError::io(&packs, error)))?;
            failpoint::reach("store.pack.named");
        }

        self.index.apply_with_range_checksums(&group.changes, &group.checksums)?;
        failpoint::reach("store.pack.indexed");
        Ok(())
    }

    /// Rejects all writes until the store is reopened. A sync failure is reported only once and may
    /// have discarded the data (the fsync findings of `PostgreSQL`, 2018).
    pub(super) fn poison(&self, error: StoreError) -> StoreError {
        tracing::error!(%error, "sync failed; the store rejects further writes");
        self.poisoned.store(true, Ordering::Release);
        error
    }

    /// Ends a group commit that has succeeded: its blocks are no longer pending.
    fn finish_group(&self, group: Group) {
        let mut state = self.state.lock();
        state.end_commit();
        debug_assert!(group.end <= state.appended, "more bytes were synced than appended");
        state.synced = state.synced.max(group.end);

        self.pending_checksums.lock().retain(|cid, _| !group.checksums.contains_key(cid));
        let mut pending = self.pending.lock();
        for change in &group.changes {
            // A block that was written again meanwhile stays pending at its new location.
            if let IndexChange::Put(cid, location) = change
                && pending.get(cid) == Some(location)
            {
                pending.remove(cid);
            }
        }
        drop(pending);

        if let Some(pack) = &mut state.open {
            pack.is_name_durable |= group.open == Some(pack.id);
        }
        self.group_done.notify_all();
        drop(state);

        group.full.iter().for_each(release_preallocation);
    }

    /// Ends a group commit after the index update has failed or the store was poisoned, and leaves
    /// its changes to the next group.
    fn requeue_group(&self, group: Group) {
        let mut state = self.state.lock();
        state.end_commit();

        // The next group writes its own marks. An old one would undo them, and the next open would
        // truncate the pack there.
        let mut changes = group.changes;
        changes.retain(|change| !matches!(change, IndexChange::Mark(..)));
        let later = std::mem::replace(&mut state.unindexed, changes);
        state.unindexed.extend(later);
        state.checksums.extend(group.checksums);
        state.full.extend(group.full);
        self.group_done.notify_all();
    }
}

/// Frees the preallocated space beyond the end of a pack.
fn release_preallocation(pack: &OpenPack) {
    if let Err(error) = pack.file.set_len(pack.len) {
        tracing::warn!(%error, pack = %pack.id, "cannot free a pack's preallocated space");
    }
    failpoint::reach("store.pack.closed");
}

/// A pack that a group commit syncs.
struct GroupFile {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
}

/// The files and index changes of one group commit.
struct Group {
    files: Vec<GroupFile>,
    /// The packs that are closed once the commit has succeeded.
    full: Vec<OpenPack>,
    /// The pack that was open when the commit began.
    open: Option<SegmentId>,
    /// The directory entry of some pack is not durable yet.
    needs_directory_sync: bool,
    changes: Vec<IndexChange>,
    checksums: HashMap<Cid, RangeChecksums>,
    /// The ticket up to which the group makes appends durable.
    end: u64,
}

impl Group {
    /// Begins a group commit of everything appended so far.
    fn take(state: &mut State) -> Self {
        debug_assert!(!state.committing, "two group commits run at once");
        state.committing = true;
        let full = std::mem::take(&mut state.full);
        state.closing = full.iter().map(|pack| pack.id).collect();
        let unindexed = std::mem::take(&mut state.unindexed);
        let checksums = std::mem::take(&mut state.checksums);
        let packs = || full.iter().chain(&state.open);

        // Marks come first, so that even if the index applies only a prefix of the changes, no
        // indexed block is beyond its pack's mark.
        let marks = packs().map(|pack| IndexChange::Mark(pack.id, pack.len));
        let changes = marks.chain(unindexed).collect();
        Self {
            files: packs()
                .map(|pack| GroupFile { path: pack.path.clone(), file: pack.file.clone() })
                .collect(),
            needs_directory_sync: packs().any(|pack| !pack.is_name_durable),
            open: state.open.as_ref().map(|pack| pack.id),
            end: state.appended,
            full,
            changes,
            checksums,
        }
    }
}
