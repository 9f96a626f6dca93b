//! Block files in a directory: durable writes, reads, listing and deletion.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::errno::errno_of;
use super::root::{Root, Temporary, entries, make_dir, open_dir};
use super::usage::Counter;
use crate::backends::backend::{ListPage, Presence};
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind, Result};
use crate::backends::layout::blocks::shard_of;
use crate::runtime::{buffers, descriptor_share, failpoint};
use crate::types::{Block, Cid, cid};

/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;
/// Maximum number of files written and then synced as one batch. A low file descriptor limit
/// reduces it.
const CHUNK_FILES: usize = 128;
/// Maximum size of one batch, in bytes.
const CHUNK_BYTES: usize = 32 << 20;
/// Maximum number of files in a batch of leaves. Leaves are not held in memory while the batch is
/// written.
const CHUNK_LEAVES: usize = 32;

/// Whether blocks stay out of the page cache, so that later reads hit the disk. Bulk blocks use direct
/// I/O where it works. Elsewhere, their write-back starts at once, and they are dropped once synced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bulk {
    Yes,
    No,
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
    pub counter: Counter,
    pub capacity: Option<u64>,
    /// Total size of the packs in bytes. Counts toward the used space.
    pub packed: AtomicU64,
    shards: Mutex<HashMap<String, ShardState>>,
    ignored: AtomicU64,
}

/// Tracks whether a shard's directory entries are durable.
///
/// A visible file can still be lost in a power failure, so neither `put` nor `presence` reports it
/// as stored until its directory is synced. After a failed sync, the shard's existing files are not
/// trusted, because the kernel reports a write-back error only once.
#[derive(Default)]
struct ShardState {
    /// Number of renames into the shard that have ended.
    renames: u64,
    /// Number of renames in progress.
    renaming: u64,
    /// The value of `renames` that the last successful sync covers.
    synced: Option<u64>,
    /// Whether a sync has failed.
    suspect: bool,
}

/// Returns how many of the first `blocks` form the next batch. It has at least one block.
fn batch_len(blocks: &[Block]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for block in blocks.iter().take(descriptor_share(32, CHUNK_FILES)) {
        bytes += block.data.len();
        if bytes > CHUNK_BYTES {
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
            packed: AtomicU64::new(0),
            shards: Mutex::default(),
            ignored: AtomicU64::new(0),
        }
    }

    /// Returns how many non-block files listings have skipped in `blocks`.
    pub(super) fn ignored(&self) -> u64 {
        self.ignored.load(Ordering::Relaxed)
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
            let known = self.shards.lock();
            shards.iter().filter(|shard| !known.contains_key(*shard)).collect()
        };
        for shard in &new_shards {
            // Sync even if the shard already exists: another process may have just created it.
            self.counter.create(shard, || make_dir(&self.root_dir.blocks, shard))?;
        }

        if !new_shards.is_empty() {
            self.root_dir.sync.dir(&self.root_dir.blocks)?;
            let mut known = self.shards.lock();
            for shard in new_shards {
                known.entry(shard.clone()).or_default();
            }
        }

        let open = |shard: &String| {
            let dir = match open_dir(&self.root_dir.blocks, shard) {
                // The empty shard directory was removed externally.
                Err(Errno::NOENT) => {
                    make_dir(&self.root_dir.blocks, shard)?;
                    self.root_dir.sync.dir(&self.root_dir.blocks)?;
                    open_dir(&self.root_dir.blocks, shard)
                }
                other => other,
            };
            Ok((shard.clone(), dir?))
        };
        shards.iter().map(open).collect()
    }

    /// Syncs the shard directories that may have unsynced entries. A failure marks them as suspect.
    fn sync_shards(&self, dirs: &[(&str, &OwnedFd)]) -> Result<(), Errno> {
        let mut unsynced = Vec::new();
        for (shard, dir) in dirs {
            let mut shards = self.shards.lock();
            let state = shards.entry((*shard).to_owned()).or_default();
            if state.renaming > 0 || state.synced != Some(state.renames) {
                unsynced.push((*shard, dir.as_fd(), state.renames));
            }
        }

        let fds: Vec<_> = unsynced.iter().map(|(_, dir, _)| *dir).collect();
        let synced = self.root_dir.sync.dirs(&fds);

        let mut shards = self.shards.lock();
        for (shard, _, renames) in unsynced {
            let state = shards.entry(shard.to_owned()).or_default();
            debug_assert!(renames <= state.renames, "a shard's rename count went backwards");
            match synced {
                Ok(()) => state.synced = state.synced.max(Some(renames)),
                Err(_) => state.suspect = true,
            }
        }
        synced
    }

    fn is_suspect(&self, shard: &str) -> bool {
        self.shards.lock().get(shard).is_some_and(|state| state.suspect)
    }

    /// Returns the length of a block file, or `None` if it does not exist.
    fn length(dir: &OwnedFd, name: &str) -> Result<Option<u64>, Errno> {
        match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile => {
                Ok(Some(stat.st_size.unsigned_abs()))
            }
            Ok(_) => Err(Errno::ISDIR),
            Err(Errno::NOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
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

        let mut rest = blocks;
        while !rest.is_empty() {
            let count = batch_len(rest);
            let rows: Vec<_> = rest[..count].iter().map(|b| (b.cid, b.data.len() as u64)).collect();
            self.put_chunk(&rows, &|index| Ok(rest[index].data.clone()), Bulk::No, capacity)?;
            rest = &rest[count..];
        }

        Ok(())
    }

    /// Like [`Blocks::put_all`], for leaves given as CID and length. Each leaf is read just before
    /// it is written.
    pub(super) fn put_leaves(
        &self,
        rows: &[(Cid, u64)],
        read: &dyn Fn((Cid, u64)) -> Result<Bytes>,
    ) -> Result<()> {
        self.root_dir.check()?;
        for rows in rows.chunks(descriptor_share(32, CHUNK_LEAVES)) {
            let checked = |index: usize| {
                let block = Block { cid: rows[index].0, data: read(rows[index])? };
                check::block(&block).map(|()| block.data)
            };
            self.put_chunk(rows, &checked, Bulk::Yes, Capacity::Enforced)?;
        }
        Ok(())
    }

    /// Writes, syncs and publishes one batch. `read` returns the data of the row at the given
    /// index.
    fn put_chunk(
        &self,
        rows: &[(Cid, u64)],
        read: &dyn Fn(usize) -> Result<Bytes>,
        bulk: Bulk,
        capacity: Capacity,
    ) -> Result<()> {
        let fail = |errno| self.root_dir.fail("write a block in", errno);
        let names: Vec<(String, String)> =
            rows.iter().map(|(id, _)| id.to_string()).map(|name| (shard_of(&name), name)).collect();
        let shards = names.iter().map(|(shard, _)| shard.clone()).collect();
        let dirs = self.make_shards(&shards).map_err(fail)?;
        let dir_of = |shard: &String| dirs.get(shard).ok_or(Errno::NOENT).map_err(fail);

        let mut written_cids = HashSet::new();
        let mut bytes = 0;
        let mut files: Vec<Option<Temporary<'_>>> = Vec::with_capacity(rows.len());
        for (index, (&(id, len), (shard, name))) in rows.iter().zip(&names).enumerate() {
            let stored_len = Self::length(dir_of(shard)?, name).map_err(fail)?;
            let is_stored = stored_len == Some(len) && !self.is_suspect(shard);
            if is_stored || !written_cids.insert(id) {
                files.push(None);
                continue;
            }

            bytes += len;
            if capacity == Capacity::Enforced {
                self.refuse_beyond_capacity(bytes)?;
            }

            let data = read(index)?;
            let file = match bulk {
                Bulk::Yes => {
                    let file = self.root_dir.write_uncached(&data)?;
                    file.write_back();
                    file
                }
                Bulk::No => self.root_dir.write_temporary(&data)?,
            };
            files.push(Some(file));
        }
        debug_assert_eq!(files.len(), rows.len(), "files and rows are out of step");

        let written: Vec<_> = files.iter().flatten().map(Temporary::as_fd).collect();
        failpoint::reach("backend.put.written");
        self.root_dir.sync.files(&written).map_err(fail)?;
        failpoint::reach("backend.put.synced");

        let mut unsynced = BTreeMap::new();
        for ((&(id, len), (shard, name)), file) in rows.iter().zip(&names).zip(files) {
            // A node may link to the blocks before it, so they must be durable first.
            if id.codec() != cid::RAW {
                self.sync_all(&mut unsynced)?;
            }

            let dir = dir_of(shard)?;
            if let Some(file) = file {
                if bulk == Bulk::Yes {
                    file.uncache();
                }
                self.publish(shard, dir, name, file, len).map_err(fail)?;
                failpoint::reach("backend.put.shown");
            }
            unsynced.insert(shard.as_str(), dir);
        }

        self.sync_all(&mut unsynced)
    }

    fn sync_all(&self, unsynced: &mut BTreeMap<&str, &OwnedFd>) -> Result<()> {
        let dirs: Vec<_> = std::mem::take(unsynced).into_iter().collect();
        self.sync_shards(&dirs).map_err(|errno| self.root_dir.fail("sync", errno))
    }

    /// Renames a temporary file to its final name, and updates the byte count and the shard state.
    fn publish(
        &self,
        shard: &str,
        dir: &OwnedFd,
        name: &str,
        file: Temporary<'_>,
        len: u64,
    ) -> Result<(), Errno> {
        let change = self.counter.change(shard);
        self.shards.lock().entry(shard.to_owned()).or_default().renaming += 1;

        // Check the length again under the lock: a concurrent put may have stored the block.
        let moved = Self::length(dir, name).and_then(|before| {
            file.move_to(dir.as_fd(), name)?;
            change.apply(before.unwrap_or(0), len);
            Ok(())
        });

        let mut shards = self.shards.lock();
        let state = shards.entry(shard.to_owned()).or_default();
        debug_assert!(state.renaming > 0, "a rename ended that had not begun");
        state.renaming -= 1;
        state.renames += 1;
        moved
    }

    /// Returns the used bytes: the block total `blocks` plus the size of the packs.
    pub(super) fn used(&self, blocks: Option<u64>) -> Option<u64> {
        blocks.map(|used| used.saturating_add(self.packed.load(Ordering::Relaxed)))
    }

    pub(super) fn refuse_beyond_capacity(&self, len: u64) -> Result<()> {
        let Some(capacity) = self.capacity else { return Ok(()) };
        let Some(used) = self.used(self.counter.wait()) else {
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
        let file = match rustix::fs::openat(&self.root_dir.blocks, &path, flags, Mode::empty()) {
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
        let found = cids.iter().map(|cid| {
            self.presence_of(cid).unwrap_or_else(|errno| {
                tracing::debug!(%errno, %cid, "cannot determine whether the block is stored");
                Presence::Unknown
            })
        });
        let found: Vec<Presence> = found.collect();

        // Check after the lookups: their results are valid only if the backend is still available.
        self.root_dir.check()?;
        Ok(found)
    }

    fn presence_of(&self, cid: &Cid) -> Result<Presence, Errno> {
        let name = cid.to_string();
        let shard = shard_of(&name);
        let Some(dir) = self.open_shard(&shard)? else { return Ok(Presence::Absent) };
        let Some(len) = Self::length(&dir, &name)? else { return Ok(Presence::Absent) };
        self.sync_shards(&[(&shard, &dir)])?;
        Ok(if self.is_suspect(&shard) { Presence::Unknown } else { Presence::Present(len) })
    }

    /// Deletes blocks and syncs their directories.
    pub(super) fn delete_all(&self, cids: &[Cid]) -> Result<()> {
        self.root_dir.check()?;
        for chunk in cids.chunks(descriptor_share(32, CHUNK_FILES)) {
            let mut dirs = BTreeMap::new();
            for cid in chunk {
                let fail = |errno| self.root_dir.fail(&format!("remove block {cid} from"), errno);
                let name = cid.to_string();
                let shard = shard_of(&name);
                let Some(dir) = self.open_shard(&shard).map_err(fail)? else { continue };
                {
                    let change = self.counter.change(&shard);
                    let len = Self::length(&dir, &name).map_err(fail)?;
                    match rustix::fs::unlinkat(&dir, &name, AtFlags::empty()) {
                        Ok(()) => change.apply(len.unwrap_or(0), 0),
                        Err(Errno::NOENT) => {}
                        Err(errno) => return Err(fail(errno)),
                    }
                }

                // Sync even if the file was already gone: its removal may not be durable yet.
                dirs.insert(shard, dir);
            }

            let dirs: Vec<_> = dirs.values().map(AsFd::as_fd).collect();
            let synced = self.root_dir.sync.dirs(&dirs);
            synced.map_err(|errno| self.root_dir.fail("sync", errno))?;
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

        let after = from.map(|text| (shard_of(text), text));
        let mut page = ListPage::default();
        for shard in self.shard_names().map_err(fail)? {
            if after.as_ref().is_some_and(|(start, _)| shard < *start) {
                continue;
            }

            // Skip a shard that was removed during the listing.
            let Some(dir) = self.open_shard(&shard).map_err(fail)? else { continue };
            for name in entries(&dir).map_err(fail)? {
                if after.as_ref().is_some_and(|(start, last)| shard == *start && *name <= **last) {
                    continue;
                }

                let cid = name
                    .parse::<Cid>()
                    .ok()
                    .filter(|cid| shard_of(&name) == shard && cid.to_string() == name);
                let Some(cid) = cid else {
                    self.ignored.fetch_add(1, Ordering::Relaxed);
                    tracing::debug!(name, shard, "ignoring a file that is not a block");
                    continue;
                };

                match Self::length(&dir, &name) {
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
                    sum += Self::length(&dir, &name).ok().flatten().unwrap_or(0);
                }
                Ok::<u64, Errno>(sum)
            })?;
        }

        Ok(true)
    }

    fn shard_names(&self) -> Result<Vec<String>, Errno> {
        let mut names = entries(&self.root_dir.blocks)?;
        names.retain(|name| name.len() <= 2 && name.bytes().all(|b| b.is_ascii_alphanumeric()));
        Ok(names)
    }
}
