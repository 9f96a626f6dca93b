//! Decides which data a node may read without a call to the leader.
//!
//! The kernel keeps a file's pages from one open to the next if the file has not changed. And the
//! leader can answer a read of a committed file with its CID. The node then reads that content
//! from the block stores, until the answer is `SHARED_TTL` old.
//!
//! Each file has a *generation*, which rises whenever a program on this node may have learnt of a
//! change to it. Data that was cached in an earlier generation is not used.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use cairnfs_base::content::{LeafSpan, Link};
use cairnfs_base::runtime::buffers;
use cairnfs_base::types::{Cid, Ino, Timestamp};
use cairnfs_metadata::InodeRecord;
use parking_lot::Mutex;
use quick_cache::sync::Cache;

use crate::active::{CACHED_FILES, ChangeStamp, SHARED_TTL};
use crate::appends::may_grow;
use crate::error::Result;
use crate::filesystem::Vfs;
use crate::handle::{HandleId, OpenOptions};
use crate::interface::{Entry, Opened};
use crate::read::content::PrefetchSource;
use crate::read::demand_fetch::DemandFetch;
use crate::read::readahead::Readahead;

/// The number of generation counters, which all files share.
const STRIPES: usize = 1024;
/// A failed listing of a file's leaves (its data blocks) is repeated after this many times its
/// duration.
const LISTING_BACKOFF: u32 = 100;

/// Tracks whether the data that this node has cached of each file is still valid.
pub(super) struct Pages {
    /// Files that may change can be opened with direct I/O, which bypasses the kernel's cache.
    pub allows_direct_io: AtomicBool,
    /// Each file's version and ctime at its last open.
    stamps_at_open: Cache<Ino, ChangeStamp>,
    /// Counts the occasions on which a program may have learnt of a change to a file. Files share
    /// the counters by their inode numbers.
    generations: Vec<AtomicU64>,
    /// Counts the occasions that concern every file, such as taking a lock.
    global_generation: AtomicU64,
}

impl Pages {
    pub fn new() -> Self {
        Self {
            allows_direct_io: AtomicBool::default(),
            stamps_at_open: Cache::new(CACHED_FILES),
            generations: (0..STRIPES).map(|_| AtomicU64::default()).collect(),
            global_generation: AtomicU64::default(),
        }
    }

    fn generation_counter(&self, Ino(number): Ino) -> &AtomicU64 {
        &self.generations[number as usize % STRIPES]
    }

    /// Returns the file's generation. Data that was cached in an earlier one must not be used.
    pub fn generation(&self, ino: Ino) -> u64 {
        self.generation_counter(ino).load(Ordering::Acquire)
            + self.global_generation.load(Ordering::Acquire)
    }

    pub fn invalidate(&self, ino: Ino) {
        self.generation_counter(ino).fetch_add(1, Ordering::AcqRel);
    }

    pub fn invalidate_all(&self) {
        self.global_generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether the kernel's pages of a file may be from another version than `record`.
    pub fn has_changed_since_open(&self, ino: Ino, record: &InodeRecord) -> bool {
        self.stamps_at_open.get(&ino) != Some(ChangeStamp::from(record))
    }

    /// Notes an open, and decides whether the kernel keeps its pages or bypasses its cache.
    pub fn open(
        &self,
        id: HandleId,
        entry: &Entry,
        options: OpenOptions,
        is_append_only: bool,
        now: Timestamp,
    ) -> Opened {
        let stamp = ChangeStamp::from(&entry.record);
        let keeps_pages = self.stamps_at_open.get(&entry.ino) == Some(stamp);
        self.stamps_at_open.insert(entry.ino, stamp);

        let may_change = options.write || is_append_only || may_grow(entry.ino, &entry.record, now);
        // An append always bypasses the cache. Only the leader knows the end of the file, so the
        // kernel could cache the data at the wrong offset.
        let is_direct = (options.write && options.append)
            || (may_change && self.allows_direct_io.load(Ordering::Relaxed));
        // The kernel must report every close, since each one releases the process's POSIX locks.
        Opened { id, keeps_pages, needs_flush: true, is_direct }
    }
}

/// The committed content of a file, which the leader has named in answer to a read.
#[derive(Clone, Copy)]
pub(super) struct CommittedContent {
    pub cid: Cid,
    pub size: u64,
    /// The file's [`Pages::generation`] before the leader was asked.
    pub generation: u64,
    pub requested_at: Instant,
    /// This node knows of a store that has it, and no read from there has failed.
    pub is_reachable: bool,
}

/// The cached list of a file's leaves. Without it, each read would decode the inner nodes of the
/// content's DAG again.
struct LeafList {
    root: Cid,
    /// `None` if there are too many, or some nodes have not been fetched.
    spans: Option<Arc<Vec<LeafSpan>>>,
    /// If `spans` is `None`, the listing is not repeated before this time.
    retry_at: Instant,
}

/// Reads the committed content of one open file from the stores.
#[derive(Default)]
pub(super) struct CommittedReader {
    pub content: Mutex<Option<CommittedContent>>,
    readahead: Readahead,
    leaves: Mutex<Option<LeafList>>,
}

impl CommittedReader {
    /// Returns the content that the leader named last, unless it has expired or is from another
    /// generation.
    pub fn current(&self, generation: u64) -> Option<CommittedContent> {
        self.content.lock().filter(|cached| {
            cached.generation == generation && cached.requested_at.elapsed() < SHARED_TTL
        })
    }

    /// Returns the leaves of `content` if they can be listed, from the cache where possible.
    fn leaves(&self, vfs: &Vfs, content: &CommittedContent) -> Result<Option<Arc<Vec<LeafSpan>>>> {
        let mut cached = self.leaves.lock();
        let start = Instant::now();
        if let Some(list) = &*cached
            && list.root == content.cid
            && (list.spans.is_some() || start < list.retry_at)
        {
            return Ok(list.spans.clone());
        }

        let known_hole_bytes = 0;
        let spans = vfs.base.reader.list_leaves(content.cid, content.size, known_hole_bytes)?;
        *cached = Some(LeafList {
            root: content.cid,
            spans: spans.clone(),
            retry_at: start + start.elapsed() * LISTING_BACKOFF,
        });
        Ok(spans)
    }

    /// Reads from this node's cache, which fetches from the stores.
    pub fn read(
        &self,
        vfs: &Vfs,
        content: &CommittedContent,
        offset: u64,
        len: usize,
    ) -> Result<Bytes> {
        let CommittedContent { cid, size, .. } = *content;
        let len = size.saturating_sub(offset).min(len as u64);
        let reader = &vfs.base.reader;
        let leaves = self.leaves(vfs, content)?;
        let leaves = leaves.as_deref().map(Vec::as_slice);
        vfs.shared.store.note_read(&cid);

        let result = buffers::filled(len as usize, |buffer| {
            reader.read_content(&Link { cid, size, tsize: 0 }, leaves, offset, buffer)
        });
        let is_cache_miss = result.is_err() && DemandFetch::has_missing_blocks();
        let source = PrefetchSource { root: cid, size, leaves };
        reader.read_ahead(&self.readahead, &source, &(offset..offset + len), is_cache_miss);
        result
    }
}
