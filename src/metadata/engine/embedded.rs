//! The default engine: a log-structured merge tree with its own write-ahead log.

mod bulk;
mod conflicts;
mod errors;
mod expiry;
mod external_sort;
mod free_space;
mod legacy_journal;
mod lsm_tree;
mod versioned_rows;
mod wal;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, CompressionPolicy};
use fjall::{CompressionType, Database, KeyspaceCreateOptions};
use parking_lot::Mutex;

use crate::runtime::{Room, Worker, descriptor_share};
use crate::telemetry::metrics;

use self::conflicts::{ActiveTransaction, ConflictDetector, ReadSet};
use self::errors::{open_error, storage_error};
use self::expiry::ExpiredRange;
use self::free_space::FreeSpace;
use self::lsm_tree::{LsmTree, View};
use self::versioned_rows::{LATEST, VersionedRows, Visit, scan_over};
#[cfg(any(test, fuzzing))]
pub use self::wal::fuzz::fuzz_log;
use super::traits::{Commit, Engine, Reader, Transaction};
use crate::metadata::error::MetadataError;

/// Bytes of a memtable before it is written out, unless said.
const MEMTABLE_BYTES: u64 = 16 << 20;
/// And at least: smaller ones make more tables than compaction likes.
const MIN_MEMTABLE_BYTES: u64 = 1 << 20;
/// And at most: after a crash up to four are replayed.
const MAX_MEMTABLE_BYTES: u64 = 32 << 20;
/// Tables of the newest level that are merged at once, with all of the next: it then has
/// 64 MiB at most, mostly of rows whose older versions still take room below.
/// Fjall's own (4, and 64 MiB) are made for larger memtables, and write
/// the next level's 256 MiB for each 32 MiB that are new. Kept since a keyspace's creation, too.
const L0_COMPACTION_THRESHOLD: u8 = 8;
const TABLE_BYTES: u64 = 8 << 20;
/// What is compressed, read and cached together.
const BLOCK_BYTES: u32 = 8 << 10;
/// Table files that are kept open, where the limit of descriptors allows so many.
const CACHED_FILES: usize = 128;
/// A log of so many bytes is written as tables at the end; less is replayed in a few milliseconds.
const FLUSH_ON_CLOSE_BYTES: u64 = 1 << 20;

/// The default engine: a log and memtables over fjall's tables, in the volume's `meta` folder.
///
/// Commits reach the operating system at once (they survive the death of the
/// process); [`Engine::persist`] makes them survive the machine's.
pub struct EmbeddedEngine {
    dir: PathBuf,
    tree: Arc<LsmTree>,
    /// Writes memtables as tables.
    flusher: Option<JoinHandle<()>>,
    conflicts: ConflictDetector,
    expired: ExpiredRange,
    /// Rows came in bulk.
    loaded: AtomicBool,
    /// Where the log ended at the opening.
    opened_at: u64,
    space: FreeSpace,
}

impl EmbeddedEngine {
    /// Opens or makes the engine in `dir`; `cache_bytes` bounds its block cache.
    ///
    /// # Errors
    /// `Unopenable` when the files are damaged; `Storage` when they are in use or
    /// of a newer format.
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, MetadataError> {
        Self::open_sized(dir, cache_bytes, MEMTABLE_BYTES)
    }

    /// The same with a bound for the memtable that is filled, within limits of its
    /// own; up to three wait to be written.
    ///
    /// # Errors
    /// As [`EmbeddedEngine::open`].
    pub fn open_sized(
        dir: &Path,
        cache_bytes: u64,
        memtable_bytes: u64,
    ) -> Result<Self, MetadataError> {
        let path = dir.to_path_buf();
        let space = FreeSpace::new(move || Ok(Room::at(&path)?.available));
        Self::open_with(dir, cache_bytes, memtable_bytes, space)
    }

    fn open_with(
        dir: &Path,
        cache_bytes: u64,
        memtable_bytes: u64,
        space: FreeSpace,
    ) -> Result<Self, MetadataError> {
        legacy_journal::trim(dir)?;
        let expired = ExpiredRange::default();
        let database = Database::builder(dir)
            .cache_size(cache_bytes)
            .with_compaction_filter_factories(expired.filters())
            .worker_threads(1)
            .max_cached_files(Some(descriptor_share(8, CACHED_FILES)))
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
        legacy_journal::fold(dir, &database, [&rows, &blocks]).map_err(|e| storage_error(&e))?;
        let tree = Arc::new(LsmTree::open(dir, database, [rows, blocks], memtable_bytes)?);
        let shared = Arc::clone(&tree);
        let flusher = Worker::new("cairn-tables").spawn(move || shared.run_flusher())?;
        Ok(Self {
            dir: dir.to_owned(),
            opened_at: tree.log.newest().end,
            tree,
            flusher: Some(flusher),
            conflicts: ConflictDetector::default(),
            expired,
            loaded: AtomicBool::new(false),
            space,
        })
    }

    /// Leaves little to replay. Ended anywhere, log and tables together have all.
    fn close(&self) -> Result<(), MetadataError> {
        let logged = self.tree.log.newest();
        if logged.end - logged.start >= FLUSH_ON_CLOSE_BYTES && self.space.admit(false).is_ok() {
            return self.tree.flush_all();
        }
        if logged.end > self.opened_at {
            self.tree.log.close()?;
        }
        self.tree.wait_for_flush(0)
    }

    fn view(&self) -> View<'_> {
        self.conflicts.between_commits(|| self.tree.view())
    }
}

impl Drop for EmbeddedEngine {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::warn!(%error, "the next opening reads the log of the metadata");
        }
        self.tree.stop();
        if self.flusher.take().is_some_and(|flusher| flusher.join().is_err()) {
            tracing::error!("the thread that writes tables had ended by a bug");
        }
        // All that was loaded may be in one compaction. The next opening begins it anew, and
        // nobody waits for it there.
        if *self.loaded.get_mut() {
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

    fn admit(&self) -> Result<(), MetadataError> {
        self.tree.admit()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        self.tree.get(key)
    }

    fn snapshot(&self) -> Result<Box<dyn Reader + '_>, MetadataError> {
        Ok(Box::new(self.view()))
    }

    fn begin(&self) -> Result<Box<dyn Transaction + '_>, MetadataError> {
        let (running, view) = self.conflicts.begin(|| self.tree.view());
        // Room for what a create or a rename writes and reads.
        let (writes, keys) =
            (VersionedRows::with_capacity(1000, 14), VersionedRows::with_capacity(256, 7));
        let reads = Mutex::new(ReadSet { keys, ranges: Vec::new() });
        Ok(Box::new(EmbeddedTransaction { engine: self, running, view, writes, reads }))
    }

    fn begin_bulk(&self) -> Result<Box<dyn Transaction + '_>, MetadataError> {
        Ok(Box::new(bulk::BulkTransaction::new(self)))
    }

    fn persist(&self) -> Result<(), MetadataError> {
        self.tree.log.sync()
    }
}

/// Sees the moment of its beginning and its own writes.
struct EmbeddedTransaction<'e> {
    engine: &'e EmbeddedEngine,
    running: ActiveTransaction<'e>,
    view: View<'e>,
    writes: VersionedRows,
    reads: Mutex<ReadSet>,
}

impl Reader for EmbeddedTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        if let Some((_, written)) = self.writes.get(key, LATEST) {
            return Ok(written.map(<[u8]>::to_vec));
        }
        self.reads.lock().keys.put((key, None));
        self.view.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), MetadataError> {
        if start >= end {
            return Ok(());
        }
        self.reads.lock().ranges.push((start.into(), end.into()));
        let lower = |visit: &mut Visit<'_>| self.view.scan(start, end, visit);
        scan_over((|| &self.writes, LATEST), (start, end), lower, visit)
    }
}

impl Transaction for EmbeddedTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.writes.put((key, Some(value)));
    }

    fn delete(&mut self, key: &[u8]) {
        self.writes.put((key, None));
    }

    fn commit(self: Box<Self>) -> Result<Commit, MetadataError> {
        let Self { engine, running, view, writes, reads } = *self;
        // It would hold back what may be forgotten.
        drop(view);
        if writes.len() == 0 {
            return Ok(Commit::Done);
        }
        engine.space.admit(writes.iter().any(|(_, value)| value.is_none()))?;
        let write = |writes: &VersionedRows| engine.tree.commit(writes);
        if running.commit(&reads.into_inner(), writes, write)?.is_none() {
            metrics().metadata_conflicts.inc();
            return Ok(Commit::Conflict);
        }
        Ok(Commit::Done)
    }
}

#[cfg(test)]
mod tests;
