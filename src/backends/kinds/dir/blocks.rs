//! Block files in a directory: durable writes, reads, listing and deletion.
//!
//! Each block is one file, `blocks/<shard>/<cid>`. A write goes to a temporary file, which is
//! synced and renamed into its shard, and the shard's directory is then synced too. Syncs dominate
//! the cost, so blocks are written in batches that share them. A lone leaf is written as a
//! provisional file instead, and is verified before it counts if that write was interrupted.
//!
//! Packs are stored elsewhere, but count toward the same capacity.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cairnfs_base::runtime::{buffers, descriptor_share, failpoint};
use cairnfs_base::types::{Block, Cid, cid};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::errno::errno_of;
use super::provisional::{Provisional, is_provisional};
use super::root::{Root, Temporary, entries, make_dir, open_dir};
use super::usage::Counter;
use crate::backend::{ListPage, Presence};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::blocks::shard_of;

/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;
/// Maximum number of files written and then synced as one batch. A low file descriptor limit
/// reduces it.
const BATCH_FILES: usize = 128;
/// Maximum size of one batch, in bytes.
const BATCH_BYTES: usize = 32 << 20;
/// Maximum number of files in a batch of leaves. Leaves are not held in memory while the batch is
/// written.
const BATCH_LEAVES: usize = 32;

/// A lone leaf of this size is the data of a file that a program waits for. Smaller files get there
/// through the journal.
const MIN_PROVISIONAL_BYTES: usize = 128 << 10;

/// A batch may hold one in this many of the process's file descriptors.
const DESCRIPTOR_DIVISOR: usize = 32;

/// Whether written blocks stay in the page cache.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caching {
    Cached,
    /// Blocks are written with direct I/O where it works. Elsewhere, their write-back starts at
    /// once, and they are evicted once synced.
    Uncached,
}

/// Whether a write may exceed the backend's capacity.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Capacity {
    Enforced,
    Waived,
}

/// The block files of a backend, stored as `blocks/<shard>/<cid>`.
pub(super) struct Blocks {
    pub root_dir: Root,
    /// The total size of the block files.
    pub counter: Counter,
    /// The limit that `capacity=` sets, in bytes.
    pub capacity: Option<u64>,
    /// Total size of the packs in bytes. Counts toward the used space.
    pub pack_bytes: AtomicU64,
    /// The sync state of each shard that this process has used, by name.
    shards: Mutex<HashMap<String, ShardState>>,
    /// The number of files that listings have skipped because they are not blocks.
    ignored_files: AtomicU64,
}

/// Tracks whether a shard's directory entries are durable.
///
/// A visible file can still be lost in a power failure, so neither `put` nor `presence` reports it
/// as stored until its directory is synced. After a failed sync, the shard's existing files are not
/// trusted, because the kernel reports a write-back error only once.
#[derive(Default)]
struct ShardState {
    /// Number of renames into the shard that have ended.
    finished_renames: u64,
    /// Number of renames in progress.
    renames_in_progress: u64,
    /// The value of `finished_renames` that the last successful sync covers.
    synced_renames: Option<u64>,
    /// Whether a sync has failed.
    sync_failed: bool,
    /// Whether the shard's own entry in `blocks` is durable.
    is_named: bool,
}

impl ShardState {
    /// Returns whether the directory may have entries that no sync has covered. That includes a
    /// shard that this process has never synced.
    fn needs_sync(&self) -> bool {
        self.renames_in_progress > 0 || self.synced_renames != Some(self.finished_renames)
    }
}

/// A shard directory that is about to be synced.
struct UnsyncedShard<'a> {
    name: &'a str,
    dir: BorrowedFd<'a>,
    /// The number of renames that the sync will cover.
    renames: u64,
}

/// A block of a batch, with the location of its file.
struct BatchEntry {
    cid: Cid,
    len: u64,
    shard: String,
    file_name: String,
}

impl BatchEntry {
    fn new(cid: Cid, len: u64) -> Self {
        let file_name = cid.to_string();
        Self { cid, len, shard: shard_of(&file_name), file_name }
    }
}

/// Returns the CID of the block file `name`, or `None` if no block belongs at that path.
fn parse_block_name(shard: &str, name: &str) -> Option<Cid> {
    let cid = name.parse::<Cid>().ok()?;
    (shard_of(name) == shard && cid.to_string() == name).then_some(cid)
}

/// Returns how many of the first `blocks` form the next batch. It has at least one block.
fn batch_len(blocks: &[Block]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for block in blocks.iter().take(descriptor_share(DESCRIPTOR_DIVISOR, BATCH_FILES)) {
        bytes += block.data.len();
        if bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

impl Blocks {
    pub(super) fn new(root_dir: Root, capacity: Option<u64>) -> Self {
        Self {
            root_dir,
            counter: Counter::default(),
            capacity,
            pack_bytes: AtomicU64::new(0),
            shards: Mutex::default(),
            ignored_files: AtomicU64::new(0),
        }
    }

    /// Returns how many non-block files listings have skipped in `blocks`.
    pub(super) fn ignored_files(&self) -> u64 {
        self.ignored_files.load(Ordering::Relaxed)
    }

    fn open_shard(&self, shard: &str) -> Result<Option<OwnedFd>, Errno> {
        match open_dir(&self.root_dir.blocks, shard) {
            Ok(dir) => Ok(Some(dir)),
            Err(Errno::NOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    /// Opens shards for writing, creating them if needed. On return, their entries in `blocks` are
    /// durable.
    fn make_shards(&self, shards: &BTreeSet<String>) -> Result<BTreeMap<String, OwnedFd>, Errno> {
        let new_shards: Vec<&String> = {
            let states = self.shards.lock();
            let is_named = |shard| states.get(shard).is_some_and(|state| state.is_named);
            shards.iter().filter(|shard| !is_named(*shard)).collect()
        };
        for shard in &new_shards {
            // Sync even if the shard already exists: another process may have just created it.
            self.counter.create(shard, || make_dir(&self.root_dir.blocks, shard))?;
        }

        if !new_shards.is_empty() {
            self.sync_shard_names(new_shards)?;
        }

        shards
            .iter()
            .map(|shard| Ok((shard.clone(), self.open_or_recreate_shard(shard)?)))
            .collect()
    }

    /// Makes the entries of these existing shards in `blocks` durable.
    fn sync_shard_names<'s>(
        &self,
        shards: impl IntoIterator<Item = &'s String>,
    ) -> Result<(), Errno> {
        self.root_dir.sync.dir(&self.root_dir.blocks)?;
        let mut states = self.shards.lock();
        for shard in shards {
            states.entry(shard.clone()).or_default().is_named = true;
        }
        Ok(())
    }

    /// Opens a shard that is known to have existed. Another program may have removed it while it
    /// was empty, in which case it is created again.
    fn open_or_recreate_shard(&self, shard: &str) -> Result<OwnedFd, Errno> {
        match open_dir(&self.root_dir.blocks, shard) {
            Err(Errno::NOENT) => {
                make_dir(&self.root_dir.blocks, shard)?;
                self.root_dir.sync.dir(&self.root_dir.blocks)?;
                open_dir(&self.root_dir.blocks, shard)
            }
            other => other,
        }
    }

    /// Syncs the shard directories that may have unsynced entries. A failure marks them as suspect.
    fn sync_shards(&self, dirs: &[(&str, &OwnedFd)]) -> Result<(), Errno> {
        let mut unsynced = Vec::new();
        for (shard, dir) in dirs {
            let mut shards = self.shards.lock();
            let state = shards.entry((*shard).to_owned()).or_default();
            if state.needs_sync() {
                unsynced.push(UnsyncedShard {
                    name: shard,
                    dir: dir.as_fd(),
                    renames: state.finished_renames,
                });
            }
        }

        let fds: Vec<_> = unsynced.iter().map(|shard| shard.dir).collect();
        let result = self.root_dir.sync.dirs(&fds);

        let mut shards = self.shards.lock();
        for UnsyncedShard { name, renames, .. } in unsynced {
            let state = shards.entry(name.to_owned()).or_default();
            debug_assert!(
                renames <= state.finished_renames,
                "a shard's rename count went backwards"
            );
            match result {
                Ok(()) => state.synced_renames = state.synced_renames.max(Some(renames)),
                Err(_) => state.sync_failed = true,
            }
        }
        result
    }

    /// Returns whether a sync of `shard` has failed, so that its files may not be durable.
    fn is_suspect(&self, shard: &str) -> bool {
        self.shards.lock().get(shard).is_some_and(|state| state.sync_failed)
    }

    /// Returns the length of a block file, or `None` if it does not exist. Fails with `EISDIR` for
    /// anything but a regular file.
    fn file_len(dir: &OwnedFd, name: &str) -> Result<Option<u64>, Errno> {
        match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile => {
                Ok(Some(stat.st_size.unsigned_abs()))
            }
            Ok(_) => Err(Errno::ISDIR),
            Err(Errno::NOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    /// Like [`Self::file_len`], but first verifies a file that is provisional. A torn one counts as
    /// missing, and is removed.
    fn stored_len(&self, cid: &Cid, dir: &OwnedFd, file_name: &str) -> Result<Option<u64>, Errno> {
        if let Some(found) = Provisional::find(dir.as_fd(), file_name)? {
            let shard = &shard_of(file_name);
            let mut data = Vec::new();
            let read = found.file().take(Block::MAX_LEN as u64 + 1).read_to_end(&mut data);
            read.map_err(|error| errno_of(&error))?;
            if cid::verify(cid, &data) != cid::Verdict::Match {
                tracing::warn!(%cid, "ignoring a block whose write was interrupted");
                if self.root_dir.is_writable {
                    self.unlink(shard, dir, file_name)?;
                }
                return Ok(None);
            }
            if self.root_dir.is_writable {
                self.sync_shard_names([shard])?;
                found.confirm();
            }
        }
        Self::file_len(dir, file_name)
    }

    /// Stores a leaf as a provisional file. Its data, its name and a new shard are synced at once.
    fn put_alone(&self, block: &Block, capacity: Capacity) -> Result<()> {
        let fail = |errno| self.root_dir.fail("write a block in", errno);
        let entry = BatchEntry::new(block.cid, block.data.len() as u64);
        let shard = &entry.shard;
        let is_named = self.shards.lock().get(shard).is_some_and(|state| state.is_named);
        if !is_named {
            self.counter.create(shard, || make_dir(&self.root_dir.blocks, shard)).map_err(fail)?;
        }
        let dir = self.open_or_recreate_shard(shard).map_err(fail)?;
        let sync_name = || {
            if !is_named {
                self.sync_shard_names([shard])?;
            }
            self.sync_shards(&[(shard.as_str(), &dir)])
        };

        let stored_len = self.stored_len(&entry.cid, &dir, &entry.file_name).map_err(fail)?;
        if stored_len == Some(entry.len) && !self.is_suspect(shard) {
            return sync_name().map_err(fail);
        }
        if capacity == Capacity::Enforced {
            self.refuse_beyond_capacity(entry.len)?;
        }

        let file = self.root_dir.write_provisional(&block.data)?;
        let shown = self.publish(&entry, &dir, || file.show(dir.as_fd(), &entry.file_name));
        shown.and_then(|file| file.sync(sync_name)).map_err(fail)
    }

    /// Stores `blocks` in order, and returns only once all of them are durable.
    ///
    /// The files of a batch are synced together and then renamed into place. Directories are synced
    /// once per run of raw blocks, and before any other block becomes visible. A crash therefore
    /// leaves a prefix of `blocks`, except that raw blocks (which have no links) between two nodes
    /// may persist in any order.
    pub(super) fn put_all(&self, blocks: &[Block], capacity: Capacity) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        self.root_dir.check()?;

        if let [leaf] = blocks
            && leaf.cid.codec() == cid::RAW
            && leaf.data.len() >= MIN_PROVISIONAL_BYTES
            && self.root_dir.is_local
        {
            return self.put_alone(leaf, capacity);
        }

        let mut rest = blocks;
        while !rest.is_empty() {
            let (batch, remaining) = rest.split_at(batch_len(rest));
            let entries: Vec<_> = batch
                .iter()
                .map(|block| BatchEntry::new(block.cid, block.data.len() as u64))
                .collect();
            let read = |index: usize| Ok(batch[index].data.clone());
            self.put_batch(&entries, &read, Caching::Cached, capacity)?;
            rest = remaining;
        }

        Ok(())
    }

    /// Like [`Blocks::put_all`], for leaves given as CID and length. Each leaf is read just before
    /// it is written.
    pub(super) fn put_leaves(
        &self,
        leaves: &[(Cid, u64)],
        read: &dyn Fn((Cid, u64)) -> Result<Bytes>,
    ) -> Result<()> {
        self.root_dir.check()?;
        for batch in leaves.chunks(descriptor_share(DESCRIPTOR_DIVISOR, BATCH_LEAVES)) {
            let entries: Vec<_> =
                batch.iter().map(|&(cid, len)| BatchEntry::new(cid, len)).collect();
            let read_checked = |index: usize| {
                let BatchEntry { cid, len, .. } = entries[index];
                let block = Block { cid, data: read((cid, len))? };
                check::block(&block)?;
                Ok(block.data)
            };
            self.put_batch(&entries, &read_checked, Caching::Uncached, Capacity::Enforced)?;
        }
        Ok(())
    }

    /// Writes, syncs and publishes one batch. `read` returns the data of the entry at the given
    /// index.
    fn put_batch(
        &self,
        batch: &[BatchEntry],
        read: &dyn Fn(usize) -> Result<Bytes>,
        caching: Caching,
        capacity: Capacity,
    ) -> Result<()> {
        let fail = |errno| self.root_dir.fail("write a block in", errno);
        let shards = batch.iter().map(|entry| entry.shard.clone()).collect();
        let dirs = self.make_shards(&shards).map_err(fail)?;
        let dir_of = |entry: &BatchEntry| dirs.get(&entry.shard).ok_or(Errno::NOENT).map_err(fail);

        // Write a temporary file for each block. A block that is already stored, or that occurs
        // earlier in the batch, gets `None`.
        let mut written_cids = HashSet::new();
        let mut new_bytes = 0;
        let mut files: Vec<Option<Temporary<'_>>> = Vec::with_capacity(batch.len());
        for (index, entry) in batch.iter().enumerate() {
            let stored_len =
                self.stored_len(&entry.cid, dir_of(entry)?, &entry.file_name).map_err(fail)?;
            let is_stored = stored_len == Some(entry.len) && !self.is_suspect(&entry.shard);
            if is_stored || !written_cids.insert(entry.cid) {
                files.push(None);
                continue;
            }

            new_bytes += entry.len;
            if capacity == Capacity::Enforced {
                self.refuse_beyond_capacity(new_bytes)?;
            }
            files.push(Some(self.write_temporary(&read(index)?, caching)?));
        }
        debug_assert_eq!(files.len(), batch.len(), "files and rows are out of step");

        let fds: Vec<_> = files.iter().flatten().map(Temporary::as_fd).collect();
        failpoint::reach("backend.put.written");
        self.root_dir.sync.files(&fds).map_err(fail)?;
        failpoint::reach("backend.put.synced");

        // Rename the files into their shards. The shard of an existing block is synced too, because
        // its entry may not be durable yet.
        let mut unsynced = BTreeMap::new();
        for (entry, file) in batch.iter().zip(files) {
            // A node may link to the blocks before it, so they must be durable first.
            if entry.cid.codec() != cid::RAW {
                self.sync_and_clear(&mut unsynced)?;
            }

            let dir = dir_of(entry)?;
            if let Some(file) = file {
                if caching == Caching::Uncached {
                    file.uncache();
                }
                self.publish(entry, dir, || file.move_to(dir.as_fd(), &entry.file_name))
                    .map_err(fail)?;
                failpoint::reach("backend.put.shown");
            }
            unsynced.insert(entry.shard.as_str(), dir);
        }

        self.sync_and_clear(&mut unsynced)
    }

    fn write_temporary(&self, data: &[u8], caching: Caching) -> Result<Temporary<'_>> {
        match caching {
            Caching::Cached => self.root_dir.write_temporary(data),
            Caching::Uncached => {
                let file = self.root_dir.write_uncached(data)?;
                file.write_back();
                Ok(file)
            }
        }
    }

    /// Syncs the shards in `unsynced`, and empties it.
    fn sync_and_clear(&self, unsynced: &mut BTreeMap<&str, &OwnedFd>) -> Result<()> {
        let dirs: Vec<_> = std::mem::take(unsynced).into_iter().collect();
        self.sync_shards(&dirs).map_err(|errno| self.root_dir.fail("sync", errno))
    }

    /// Lets `rename` give a block's file its final name, and updates the byte count and the shard
    /// state.
    fn publish<T>(
        &self,
        entry: &BatchEntry,
        dir: &OwnedFd,
        rename: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let shard = entry.shard.as_str();
        let change = self.counter.change(shard);
        self.shards.lock().entry(shard.to_owned()).or_default().renames_in_progress += 1;

        // Check the length again under the lock: a concurrent put may have stored the block.
        let result = Self::file_len(dir, &entry.file_name).and_then(|old_len| {
            let renamed = rename()?;
            change.apply(old_len.unwrap_or(0), entry.len);
            Ok(renamed)
        });

        let mut shards = self.shards.lock();
        let state = shards.entry(shard.to_owned()).or_default();
        debug_assert!(state.renames_in_progress > 0, "a rename ended that had not begun");
        state.renames_in_progress -= 1;
        state.finished_renames += 1;
        result
    }

    /// Adds the size of the packs to that of the block files, which is `None` while it is unknown.
    pub(super) fn add_pack_bytes(&self, block_bytes: Option<u64>) -> Option<u64> {
        block_bytes.map(|used| used.saturating_add(self.pack_bytes.load(Ordering::Relaxed)))
    }

    /// Fails with `Full` if `len` more bytes would exceed the capacity. Waits until the existing
    /// blocks have been counted.
    pub(super) fn refuse_beyond_capacity(&self, len: u64) -> Result<()> {
        let Some(capacity) = self.capacity else { return Ok(()) };
        let Some(used) = self.add_pack_bytes(self.counter.wait()) else {
            let message = format!(
                "cannot enforce the capacity of {}: its blocks could not be counted; see the log",
                self.root_dir.path.display()
            );
            return Err(BackendError::new(ErrorKind::Unavailable, message));
        };
        if used.saturating_add(len) <= capacity {
            return Ok(());
        }

        let message = format!(
            "{} holds {used} of the {capacity} bytes that its setting `capacity` allows",
            self.root_dir.path.display()
        );
        Err(BackendError::new(ErrorKind::Full, message))
    }

    /// Reads a block, or the given byte range of it.
    pub(crate) fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        let fail = |errno| self.root_dir.fail(&format!("read block {cid} in"), errno);
        let name = cid.to_string();
        let path = format!("{}/{name}", shard_of(&name));

        // Use `O_NONBLOCK` in case the path is a FIFO.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let opened = rustix::fs::openat(&self.root_dir.blocks, &path, flags, Mode::empty());
        let unless_torn = |file: OwnedFd| {
            let is_torn = is_provisional(&rustix::fs::fstat(&file)?)
                && self.presence_of(cid)? == Presence::Absent;
            if is_torn { Err(Errno::NOENT) } else { Ok(file) }
        };
        let file = match opened.and_then(unless_torn) {
            Err(Errno::NOENT) => {
                // Report the block as missing only if the backend itself is still available.
                self.root_dir.check()?;
                let message = format!("{} has no block {cid}", self.root_dir.path.display());
                return Err(BackendError::new(ErrorKind::NotFound, message));
            }
            other => File::from(other.map_err(fail)?),
        };

        let meta = file.metadata().map_err(|error| fail(errno_of(&error)))?;
        let corrupt = |problem: &str| {
            let message = format!("block {cid} in {} {problem}", self.root_dir.path.display());
            BackendError::new(ErrorKind::Corrupt, message)
        };
        if !meta.is_file() || meta.len() > Block::MAX_LEN as u64 {
            return Err(corrupt("exceeds the maximum block size or is not a file"));
        }

        let range = check::range(cid, range, meta.len())?;
        let len = (range.end - range.start) as usize;
        match buffers::filled(len, |buf| file.read_exact_at(buf, range.start)) {
            Ok(bytes) => Ok(bytes),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                Err(corrupt("was truncated during the read"))
            }
            Err(error) => Err(fail(errno_of(&error))),
        }
    }

    /// Returns whether each block is durably stored.
    pub(super) fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let mut presences = Vec::with_capacity(cids.len());
        for cid in cids {
            presences.push(self.presence_of(cid).unwrap_or_else(|errno| {
                tracing::debug!(%errno, %cid, "cannot determine whether the block is stored");
                Presence::Unknown
            }));
        }

        // Check after the lookups: their results are valid only if the backend is still available.
        self.root_dir.check()?;
        Ok(presences)
    }

    /// Looks up one block. If its file exists, syncs its shard as needed before reporting it.
    fn presence_of(&self, cid: &Cid) -> Result<Presence, Errno> {
        let name = cid.to_string();
        let shard = shard_of(&name);
        let Some(dir) = self.open_shard(&shard)? else { return Ok(Presence::Absent) };
        let Some(len) = self.stored_len(cid, &dir, &name)? else { return Ok(Presence::Absent) };
        self.sync_shards(&[(&shard, &dir)])?;
        Ok(if self.is_suspect(&shard) { Presence::Unknown } else { Presence::Present(len) })
    }

    /// Deletes blocks and syncs their directories.
    pub(super) fn delete_all(&self, cids: &[Cid]) -> Result<()> {
        self.root_dir.check()?;
        for chunk in cids.chunks(descriptor_share(DESCRIPTOR_DIVISOR, BATCH_FILES)) {
            let mut dirs = BTreeMap::new();
            for cid in chunk {
                let fail = |errno| self.root_dir.fail(&format!("remove block {cid} from"), errno);
                let name = cid.to_string();
                let shard = shard_of(&name);
                let Some(dir) = self.open_shard(&shard).map_err(fail)? else { continue };
                self.unlink(&shard, &dir, &name).map_err(fail)?;

                // Sync even if the file was already gone: its removal may not be durable yet.
                dirs.insert(shard, dir);
            }

            let dirs: Vec<_> = dirs.values().map(AsFd::as_fd).collect();
            self.root_dir.sync.dirs(&dirs).map_err(|errno| self.root_dir.fail("sync", errno))?;
        }

        Ok(())
    }

    /// Removes a block file, if it exists, and updates the byte count.
    fn unlink(&self, shard: &str, dir: &OwnedFd, name: &str) -> Result<(), Errno> {
        let change = self.counter.change(shard);
        let len = Self::file_len(dir, name)?;
        match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
            Ok(()) => change.apply(len.unwrap_or(0), 0),
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// Returns one page of blocks, ordered by shard and then by CID string. The cursor is the last
    /// CID of the previous page.
    pub(super) fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let fail = |errno| self.root_dir.fail("list the blocks of", errno);
        let limit = limit.clamp(1, PAGE_MAX);
        if let Some(text) = from
            && text.parse::<Cid>().is_err()
        {
            return Err(check::invalid_cursor(text));
        }

        let first_shard = from.map(shard_of);
        let mut page = ListPage::default();
        for shard in self.shard_names().map_err(fail)? {
            if first_shard.as_ref().is_some_and(|first_shard| shard < *first_shard) {
                continue;
            }

            // Skip a shard that was removed during the listing.
            let Some(dir) = self.open_shard(&shard).map_err(fail)? else { continue };
            for name in entries(&dir).map_err(fail)? {
                let is_on_earlier_page = first_shard.as_ref() == Some(&shard)
                    && from.is_some_and(|cursor| name.as_str() <= cursor);
                if is_on_earlier_page {
                    continue;
                }

                let Some(cid) = parse_block_name(&shard, &name) else {
                    self.ignored_files.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(name, shard, "ignoring a file that is not a block");
                    continue;
                };

                match self.stored_len(&cid, &dir, &name) {
                    Ok(Some(len)) => page.blocks.push((cid, len)),
                    Ok(None) => continue,
                    Err(errno) => return Err(fail(errno)),
                }

                if page.blocks.len() == limit {
                    page.next = Some(name);
                    self.root_dir.check()?;
                    return Ok(page);
                }
            }
        }

        self.root_dir.check()?;
        Ok(page)
    }

    /// Counts the bytes in all shards. Returns `false` if `should_continue` stops it early.
    pub(super) fn count(&self, should_continue: impl Fn() -> bool) -> Result<bool, Errno> {
        for shard in self.shard_names()? {
            if !should_continue() {
                return Ok(false);
            }

            self.counter.count(&shard, || {
                let Some(dir) = self.open_shard(&shard)? else { return Ok(0) };
                let mut sum = 0;
                for name in entries(&dir)? {
                    // Only regular files count as blocks.
                    sum += Self::file_len(&dir, &name).ok().flatten().unwrap_or(0);
                }
                Ok::<u64, Errno>(sum)
            })?;
        }

        Ok(true)
    }

    /// Returns the sorted entries of `blocks` whose names have the form of a shard.
    fn shard_names(&self) -> Result<Vec<String>, Errno> {
        let mut names = entries(&self.root_dir.blocks)?;
        names.retain(|name| name.len() <= 2 && name.bytes().all(|b| b.is_ascii_alphanumeric()));
        Ok(names)
    }
}
