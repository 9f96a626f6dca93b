//! The default engine: a log-structured merge tree with its own write-ahead log.
//!
//! The engine is the transactional key-value store that holds a volume's metadata.
//!
//! This file opens and closes the engine and implements its transactions. `lsm_tree` combines the
//! log (`wal`), the memtables (`versioned_rows`) and the tables of the fjall crate. `conflicts`
//! decides whether a transaction may commit.

mod bulk;
mod conflicts;
mod damage_note;
mod errors;
mod expiry;
mod external_sort;
mod fjall_journal;
mod free_space;
mod lsm_tree;
pub(crate) mod redo;
mod salvage;
mod versioned_rows;
mod wal;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use cairnfs_base::runtime::{DiskSpace, Worker, descriptor_share};
use cairnfs_base::telemetry::metrics;
use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, CompressionPolicy};
use fjall::{CompressionType, Database, KeyspaceCreateOptions};
use parking_lot::Mutex;

use self::conflicts::{ActiveTransaction, ConflictDetector, ReadSet};
use self::errors::{io_error, open_error};
use self::expiry::ExpiredRange;
use self::free_space::{CommitKind, FreeSpace};
use self::lsm_tree::{LsmTree, View};
use self::versioned_rows::{LATEST, VersionedRows, Visit, scan_over};
#[cfg(any(test, fuzzing))]
pub use self::wal::fuzz::fuzz_log;
use super::traits::{Commit, Engine, Reader, Transaction};
use crate::error::Result;

/// Default memtable size at which it is flushed, in bytes.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// Smaller memtables would produce more tables than compaction handles well.
const MIN_MEMTABLE_BYTES: u64 = 1 << 20;
/// Bounds recovery time: up to four memtables are replayed after a crash.
const MAX_MEMTABLE_BYTES: u64 = 32 << 20;
/// Number of L0 tables that triggers a compaction with all of L1. With `TABLE_BYTES`, this limits
/// L1 to 64 MiB, mostly of rows whose older versions still occupy space in lower levels. Fjall's
/// defaults (4 tables, 64 MiB) assume larger memtables and would rewrite 256 MiB of L1 for every 32
/// MiB of new data. A keyspace keeps the values that it was created with.
const L0_COMPACTION_THRESHOLD: u8 = 8;
const TABLE_BYTES: u64 = 8 << 20;
/// Size of a table block, the unit of compression, reading and caching.
const BLOCK_BYTES: u32 = 8 << 10;
/// Table files kept open, if the file descriptor limit allows.
const CACHED_FILES: usize = 128;
/// The open table files may use one in this many of the process's file descriptors.
const DESCRIPTOR_DIVISOR: usize = 8;
/// A log of at least this size is flushed to tables on close. A smaller one replays in a few
/// milliseconds.
const FLUSH_ON_CLOSE_BYTES: u64 = 1 << 20;

// The initial capacity of a transaction, which is enough for a create or a rename.
const WRITE_SET_BYTES: usize = 1000;
const WRITE_SET_KEYS: usize = 14;
const READ_SET_BYTES: usize = 256;
const READ_SET_KEYS: usize = 7;

/// The default engine: a write-ahead log and memtables over fjall's tables, stored in the volume's
/// `meta` folder.
///
/// Commits reach the operating system immediately and survive a process crash. [`Engine::persist`]
/// makes them survive a power failure.
pub struct EmbeddedEngine {
    dir: PathBuf,
    tree: Arc<LsmTree>,
    /// The thread that flushes memtables to tables.
    flusher: Option<JoinHandle<()>>,
    conflicts: ConflictDetector,
    /// The keys that compactions may drop; see [`Engine::expire`].
    expired: ExpiredRange,
    /// Whether a bulk transaction has written tables.
    has_bulk_loaded: AtomicBool,
    /// End position of the log when the engine was opened.
    log_end_at_open: u64,
    /// Refuses commits when the disk is nearly full.
    space: FreeSpace,
}

impl EmbeddedEngine {
    /// Opens or creates the engine in `dir`. `cache_bytes` bounds its block cache.
    ///
    /// # Errors
    /// Fails with `Unopenable` if the files are damaged, or with `Storage` if they are in use or
    /// have a newer format.
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self> {
        Self::open_sized(dir, cache_bytes, MEMTABLE_BYTES)
    }

    /// Like [`EmbeddedEngine::open`], with a size for the active memtable, clamped to 1 to 32 MiB.
    /// Up to three more memtables can be waiting for a flush.
    ///
    /// # Errors
    /// Same as [`EmbeddedEngine::open`].
    pub fn open_sized(dir: &Path, cache_bytes: u64, memtable_bytes: u64) -> Result<Self> {
        let path = dir.to_path_buf();
        let space = FreeSpace::new(move || Ok(DiskSpace::at(&path)?.available));
        Self::open_with(dir, cache_bytes, memtable_bytes, space)
    }

    fn open_with(
        dir: &Path,
        cache_bytes: u64,
        memtable_bytes: u64,
        space: FreeSpace,
    ) -> Result<Self> {
        fjall_journal::check(dir)?;
        let expired = ExpiredRange::default();
        let database = Database::builder(dir)
            .cache_size(cache_bytes)
            .with_compaction_filter_factories(expired.filters())
            .worker_threads(1)
            .max_cached_files(Some(descriptor_share(DESCRIPTOR_DIVISOR, CACHED_FILES)))
            .open()
            .map_err(|e| open_error(&e))?;

        let memtable_bytes = memtable_bytes.clamp(MIN_MEMTABLE_BYTES, MAX_MEMTABLE_BYTES);
        let levels = Leveled::default()
            .with_l0_threshold(L0_COMPACTION_THRESHOLD)
            .with_table_target_size(TABLE_BYTES);
        let levels = Arc::new(levels);
        let options = || {
            KeyspaceCreateOptions::default()
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
                .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
                .compaction_strategy(levels.clone())
        };
        let rows = database.keyspace("rows", options).map_err(|e| open_error(&e))?;
        let blocks = database.keyspace("blocks", options).map_err(|e| open_error(&e))?;
        fjall_journal::release_space(dir).map_err(io_error)?;

        let tree = Arc::new(LsmTree::open(dir, database, [rows, blocks], memtable_bytes)?);
        let shared = Arc::clone(&tree);
        let flusher = Worker::new("cairn-tables").spawn(move || shared.run_flusher())?;
        Ok(Self {
            dir: dir.to_owned(),
            log_end_at_open: tree.log.newest().end,
            tree,
            flusher: Some(flusher),
            conflicts: ConflictDetector::default(),
            expired,
            has_bulk_loaded: AtomicBool::new(false),
            space,
        })
    }

    /// Minimizes the replay on the next open. If this is interrupted at any point, the log and the
    /// tables together still hold every commit.
    fn close(&self) -> Result<()> {
        let logged = self.tree.log.newest();
        let is_large = logged.end - logged.start >= FLUSH_ON_CLOSE_BYTES;
        if is_large && self.space.admit(CommitKind::Adding).is_ok() {
            return self.tree.flush_all();
        }
        // Otherwise the log stays. It needs a closing record only if this session has added to it.
        if logged.end > self.log_end_at_open {
            self.tree.log.close()?;
        }
        let max_sealed_memtables = 0;
        self.tree.wait_for_flush(max_sealed_memtables)
    }

    /// Takes a snapshot that has no partial commit.
    fn view(&self) -> View<'_> {
        self.conflicts.between_commits(|| self.tree.view())
    }
}

impl Drop for EmbeddedEngine {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::warn!(
                %error,
                "cannot close the metadata engine cleanly; the next open will replay its log"
            );
        }

        self.tree.stop();
        if let Some(flusher) = self.flusher.take()
            && flusher.join().is_err()
        {
            tracing::error!("the metadata flush thread panicked");
        }

        // A single compaction may cover all bulk-loaded data. Abort it: the next open restarts it
        // in the background.
        if *self.has_bulk_loaded.get_mut() {
            self.expired.abort_compactions();
        }
    }
}

impl Engine for EmbeddedEngine {
    fn expire(&self, start: &[u8], end: &[u8]) -> bool {
        self.expired.set(start.into()..end.into());
        true
    }

    fn write_buffer_bytes(&self) -> u64 {
        self.tree.bytes()
    }

    fn reclaiming(&self) -> Box<dyn Send> {
        Box::new(self.space.reclaim_guard())
    }

    fn damage(&self) -> Option<String> {
        self.tree.damage.get()
    }

    fn admit(&self) -> Result<()> {
        self.tree.admit()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.tree.get(key)
    }

    fn snapshot(&self) -> Result<Box<dyn Reader + '_>> {
        Ok(Box::new(self.view()))
    }

    fn begin(&self) -> Result<Box<dyn Transaction + '_>> {
        let (running, view) = self.conflicts.begin(|| self.tree.view());
        let writes = VersionedRows::with_capacity(WRITE_SET_BYTES, WRITE_SET_KEYS);
        let keys = VersionedRows::with_capacity(READ_SET_BYTES, READ_SET_KEYS);
        let reads = Mutex::new(ReadSet { keys, ranges: Vec::new() });
        Ok(Box::new(EmbeddedTransaction { engine: self, running, view, writes, reads }))
    }

    fn begin_bulk(&self) -> Result<Box<dyn Transaction + '_>> {
        Ok(Box::new(bulk::BulkTransaction::new(self)))
    }

    fn persist(&self) -> Result<()> {
        self.tree.log.sync()
    }
}

/// A transaction that reads from its starting snapshot and sees its own writes.
struct EmbeddedTransaction<'e> {
    engine: &'e EmbeddedEngine,
    /// The transaction's registration with the conflict detector.
    running: ActiveTransaction<'e>,
    view: View<'e>,
    writes: VersionedRows,
    reads: Mutex<ReadSet>,
}

impl Reader for EmbeddedTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some((_, written)) = self.writes.get(key, LATEST) {
            return Ok(written.map(<[u8]>::to_vec));
        }
        // The read set needs only the key, so no value is stored.
        self.reads.lock().keys.put((key, None));
        self.view.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        if start >= end {
            return Ok(());
        }
        self.reads.lock().ranges.push(start.into()..end.into());
        let scan_snapshot = |visit: &mut Visit<'_>| self.view.scan(start, end, visit);
        scan_over(|| &self.writes, LATEST, start..end, scan_snapshot, visit)
    }
}

impl Transaction for EmbeddedTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.writes.put((key, Some(value)));
    }

    fn delete(&mut self, key: &[u8]) {
        self.writes.put((key, None));
    }

    fn commit(self: Box<Self>) -> Result<Commit> {
        let Self { engine, running, view, writes, reads } = *self;
        // Release the snapshot early, because it keeps old memtables and tables alive.
        drop(view);
        if writes.len() == 0 {
            return Ok(Commit::Done);
        }

        let deletes_rows = writes.iter().any(|(_, value)| value.is_none());
        engine.space.admit(if deletes_rows { CommitKind::Deleting } else { CommitKind::Adding })?;
        let write = |writes: &VersionedRows| engine.tree.commit(writes);
        let outcome = running.commit(&reads.into_inner(), writes, write)?;
        if outcome == Commit::Conflict {
            metrics().metadata_conflicts.inc();
        }
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests;
