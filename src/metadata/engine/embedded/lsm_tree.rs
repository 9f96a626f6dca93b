//! The log-structured merge tree: a write-ahead log and memtables on top of fjall's tables.
//!
//! Each memtable holds the contents of one log file. When it is full, both are *sealed*: they take
//! no more commits, and a background thread flushes the memtable to tables. Tables never contain
//! data that the log could still lose, and replaying data that is already in tables has no effect.
//!
//! A memtable only appends, so a snapshot of it is just its length at the time, the *watermark*.
//!
//! Lock order: `sealed`, `memtables`, a memtable's own lock, the log's lock.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, PersistMode, Readable, Snapshot};
use parking_lot::{Condvar, Mutex, RwLock};

use super::damage_note::DamageNote;
use super::errors::{io_error, is_damage, open_error, storage_error};
use super::versioned_rows::{LATEST, VersionedRows, Visit, scan_over};
use super::wal::{Replayed, Wal};
use crate::engine::row_buffer::{Row, rows_in};
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys;

/// Key of the log position up to which tables are flushed, stored as a big-endian u64.
pub(super) const LOG_KEY: &[u8] = b"Flog";
/// Number of sealed memtables at which writers block before starting a transaction (backpressure).
/// At one more, the commit itself blocks, along with everything that needs its lock.
const MAX_SEALED_MEMTABLES: usize = 2;
/// Maximum size of one commit. Memtable offsets and log record lengths are 32-bit.
const MAX_COMMIT_BYTES: usize = 1 << 30;
/// Number of L0 runs at which a flush waits for compaction, because reads check every run.
const MAX_L0_RUNS: usize = 20;
/// Poll interval for that wait; fjall does not signal the end of a compaction.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The log, memtables and tables of the embedded engine.
pub(super) struct LsmTree {
    pub database: Database,
    /// Everything but the block index.
    pub rows: Keyspace,
    /// The index of the blocks in the local store. It is written in bulk and read by exact key.
    pub blocks: Keyspace,
    pub log: Wal,
    /// Records that a read has found a damaged table.
    pub damage: DamageNote,
    /// Newest first. The newest memtable receives commits.
    memtables: RwLock<Arc<VecDeque<Arc<Memtable>>>>,
    /// Size at which a memtable and its log file are sealed.
    memtable_bytes: u64,
    sealed: Mutex<FlushQueue>,
    /// Notified whenever `sealed` changes.
    sealed_changed: Condvar,
}

/// The in-memory contents of one log file.
struct Memtable {
    rows: RwLock<VersionedRows>,
    /// Total size of all memtables, including those that only snapshots keep alive.
    total_bytes: Arc<AtomicU64>,
}

/// The state that the committing threads share with the flusher.
#[derive(Default)]
struct FlushQueue {
    /// Log end position of each memtable that awaits a flush, oldest first.
    ends: VecDeque<u64>,
    /// Whether flushing has stopped.
    stopped: bool,
}

pub(super) fn is_block_index_key(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(keys::BLOCK | keys::PACK)))
}

impl Memtable {
    fn new(bytes: u64, total_bytes: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self { rows: VersionedRows::with_capacity(bytes as usize, 0).into(), total_bytes })
    }

    /// Applies a commit atomically with respect to readers.
    fn apply<'r>(&self, commit: impl IntoIterator<Item = Row<'r>>) {
        let mut rows = self.rows.write();
        let before = rows.bytes();
        commit.into_iter().for_each(|row| rows.put(row));
        self.total_bytes.fetch_add((rows.bytes() - before) as u64, Ordering::Relaxed);
    }

    /// Seals this memtable at log position `end` and returns a successor with a capacity of
    /// `bytes`.
    fn seal(&self, end: u64, bytes: u64) -> Arc<Self> {
        // The position reaches the tables together with the rows, and tells the next open where to
        // start its replay.
        self.apply([(LOG_KEY, Some(&end.to_be_bytes()[..]))]);
        Self::new(bytes, Arc::clone(&self.total_bytes))
    }
}

impl Drop for Memtable {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.rows.get_mut().bytes() as u64, Ordering::Relaxed);
    }
}

/// A memtable as one reader sees it.
struct Layer<'m> {
    memtable: &'m Memtable,
    /// Versions at or after this watermark are invisible.
    watermark: usize,
}

/// Looks up `key` in each memtable at its watermark, and falls back on `read_tables` if none has an
/// entry.
fn value_in<'m>(
    layers: impl IntoIterator<Item = Layer<'m>>,
    key: &[u8],
    read_tables: impl FnOnce() -> Result<Option<fjall::Slice>>,
) -> Result<Option<Vec<u8>>> {
    for Layer { memtable, watermark } in layers {
        if let Some((_, value)) = memtable.rows.read().get(key, watermark) {
            return Ok(value.map(<[u8]>::to_vec));
        }
    }
    Ok(read_tables()?.map(|value| value.to_vec()))
}

impl LsmTree {
    /// Replays the log in `dir` over the tables. The caller must run [`LsmTree::run_flusher`] on a
    /// thread.
    pub fn open(
        dir: &Path,
        database: Database,
        [rows, blocks]: [Keyspace; 2],
        memtable_bytes: u64,
    ) -> Result<Self> {
        let stored = rows.get(LOG_KEY).map_err(|e| open_error(&e))?;
        let flushed_until =
            stored.and_then(|bytes| Some(u64::from_be_bytes(*bytes.first_chunk()?)));
        let mut memtables = VecDeque::from([Memtable::new(memtable_bytes, Arc::default())]);
        let mut sealed = FlushQueue::default();
        let log = Wal::open(dir, flushed_until, &mut |replayed| match replayed {
            Replayed::Commit(rows) => memtables[0].apply(rows_in(rows)),
            // A new log file begins, so the memtable of the previous one is complete.
            Replayed::File(start) => {
                memtables.push_front(memtables[0].seal(start, memtable_bytes));
                sealed.ends.push_back(start);
            }
        })?;

        let memtables = Arc::new(memtables).into();
        let sealed = sealed.into();
        let sealed_changed = Condvar::new();
        let damage = DamageNote::load(dir).map_err(io_error)?;
        Ok(Self {
            database,
            rows,
            blocks,
            log,
            damage,
            memtables,
            memtable_bytes,
            sealed,
            sealed_changed,
        })
    }

    fn keyspace(&self, key: &[u8]) -> &Keyspace {
        if is_block_index_key(key) { &self.blocks } else { &self.rows }
    }

    /// Converts the error of a read, and records it if it shows that a table is damaged.
    fn read_error(&self, error: &fjall::Error) -> MetadataError {
        if !is_damage(error) {
            return storage_error(error);
        }
        if self.damage.get().is_none() {
            tracing::error!(%error, "a table of the local metadata is damaged");
        }
        self.damage.record("a part of a table cannot be read");
        MetadataError::Storage("a table is damaged; unmount, and run `cairn fsck --repair`".into())
    }

    /// Returns the total size of all memtables, in bytes.
    pub fn bytes(&self) -> u64 {
        self.memtables.read()[0].total_bytes.load(Ordering::Relaxed)
    }

    /// Returns the latest committed value of `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let memtables = Arc::clone(&self.memtables.read());
        let read_tables = || self.keyspace(key).get(key).map_err(|error| self.read_error(&error));
        value_in(
            memtables.iter().map(|memtable| Layer { memtable, watermark: LATEST }),
            key,
            read_tables,
        )
    }

    /// Takes a snapshot. Must not be called during a commit.
    pub fn view(&self) -> View<'_> {
        // Take the table snapshot under the lock: a memtable is removed only after new snapshots
        // see its tables.
        let memtables = self.memtables.read();
        let newest_rows = memtables[0].rows.read();
        let watermark = newest_rows.watermark();
        let tables = self.database.snapshot();
        drop(newest_rows);
        View { tree: self, watermark, memtables: Arc::clone(&memtables), tables }
    }

    /// Writes one commit atomically. Callers must serialize commits.
    pub fn commit(&self, writes: &VersionedRows) -> Result<()> {
        if writes.bytes() > MAX_COMMIT_BYTES {
            return Err(MetadataError::Invalid("the transaction exceeds 1 GiB"));
        }

        let bytes = self.memtables.read()[0].rows.read().bytes();
        if bytes as u64 >= self.memtable_bytes {
            self.wait_for_flush(MAX_SEALED_MEMTABLES)?;
            self.rotate()?;
        }

        self.log.append(writes.iter())?;
        self.memtables.read()[0].apply(writes.iter());
        Ok(())
    }

    /// Blocks while flushes lag behind writes (backpressure).
    pub fn admit(&self) -> Result<()> {
        self.wait_for_flush(MAX_SEALED_MEMTABLES - 1)
    }

    /// Flushes all commits to tables and waits for completion. Must not be called during a commit.
    pub fn flush_all(&self) -> Result<()> {
        if !self.log.newest().is_empty() {
            self.rotate()?;
        }
        self.wait_for_flush(0)
    }

    /// Seals the newest memtable and its log file, and hands them to the flusher.
    fn rotate(&self) -> Result<()> {
        let end = self.log.rotate()?;
        let next = self.memtables.read()[0].seal(end, self.memtable_bytes);
        Arc::make_mut(&mut self.memtables.write()).push_front(next);

        let mut sealed = self.sealed.lock();
        debug_assert!(
            sealed.ends.back().is_none_or(|last| *last < end),
            "log positions went backwards"
        );
        sealed.ends.push_back(end);
        drop(sealed);
        self.sealed_changed.notify_all();
        Ok(())
    }

    /// Blocks until at most `max_sealed` memtables await a flush.
    pub fn wait_for_flush(&self, max_sealed: usize) -> Result<()> {
        let mut sealed = self.sealed.lock();
        self.sealed_changed
            .wait_while(&mut sealed, |sealed| sealed.ends.len() > max_sealed && !sealed.stopped);
        if sealed.stopped { self.log.check() } else { Ok(()) }
    }

    /// Stops [`LsmTree::run_flusher`]. Unflushed data remains in the log.
    pub fn stop(&self) {
        self.sealed.lock().stopped = true;
        self.sealed_changed.notify_all();
    }

    /// Flushes sealed memtables until stopped. A failure poisons the log, so that no further
    /// commits are accepted.
    pub fn run_flusher(&self) {
        loop {
            let mut sealed = self.sealed.lock();
            self.sealed_changed
                .wait_while(&mut sealed, |sealed| sealed.ends.is_empty() && !sealed.stopped);
            if sealed.stopped {
                return;
            }
            let Some(&end) = sealed.ends.front() else { return };
            drop(sealed);

            let Some(oldest) = self.memtables.read().back().cloned() else { return };
            if let Err(error) = self.flush(&oldest) {
                tracing::error!(
                    %error,
                    "cannot flush metadata tables; commits are refused, and the log keeps all data"
                );
                self.log.poison(format!("cannot write a table: {error}"));
                return self.stop();
            }

            Arc::make_mut(&mut self.memtables.write()).pop_back();
            drop(oldest);
            self.log.remove_before(end);
            let flushed = self.sealed.lock().ends.pop_front();
            debug_assert_eq!(flushed, Some(end), "memtables were flushed out of order");
            self.sealed_changed.notify_all();
        }
    }

    /// Syncs the log and then writes a sealed memtable to tables.
    fn flush(&self, memtable: &Memtable) -> Result<()> {
        // Fjall has many assertions. Catch a panic, so that waiting threads learn that the flusher
        // has stopped.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            self.log.sync()?;
            self.ingest(memtable).map_err(|error| storage_error(&error))
        }));
        outcome.unwrap_or(Err(MetadataError::Invalid("internal error in the metadata engine")))
    }

    /// Writes a memtable to tables. The `rows` keyspace is finished last, because it holds
    /// [`LOG_KEY`], which records that the log file is no longer needed.
    fn ingest(&self, memtable: &Memtable) -> fjall::Result<()> {
        let rows = memtable.rows.read();
        let keyspaces = [&self.blocks, &self.rows];
        // An ingestion writes sorted rows directly to new tables. Each keyspace gets its own, at
        // the same index as in `keyspaces`.
        let mut ingestions = [None, None];
        for (key, value) in rows.sorted() {
            let index = usize::from(!is_block_index_key(key));
            // Start ingestion lazily: an empty one would leave a file behind.
            let tables = match &mut ingestions[index] {
                Some(tables) => tables,
                none => none.insert(keyspaces[index].start_ingestion()?),
            };
            match value {
                Some(value) => tables.write(key, value)?,
                None => tables.write_tombstone(key)?,
            }
        }

        for (keyspace, tables) in keyspaces.into_iter().zip(ingestions) {
            self.wait_for_compaction(keyspace)?;
            if let Some(tables) = tables {
                tables.finish()?;
            }
            self.delete_replaced_tables(keyspace)?;
        }

        Ok(())
    }

    /// Deletes the tables that compactions have replaced. Fjall itself does this only after
    /// flushing its own memtables, which are not used.
    fn delete_replaced_tables(&self, keyspace: &Keyspace) -> fjall::Result<()> {
        let obsolete_below = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
        keyspace.tree.get_version_history_lock().maintenance(keyspace.path(), obsolete_below)?;
        Ok(())
    }

    /// Blocks while `keyspace` has too many L0 runs and a compaction is running.
    #[expect(clippy::disallowed_methods, reason = "fjall does not signal a finished compaction")]
    fn wait_for_compaction(&self, keyspace: &Keyspace) -> fjall::Result<()> {
        while keyspace.tree.l0_run_count() >= MAX_L0_RUNS && self.database.active_compactions() > 0
        {
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
        // Surfaces a failed compaction.
        self.database.persist(PersistMode::Buffer)
    }
}

/// A snapshot of the tree. It keeps alive the memtables that existed when it was taken, but no
/// later ones.
pub(super) struct View<'t> {
    tree: &'t LsmTree,
    /// Watermark in the newest memtable. The others are sealed.
    watermark: usize,
    memtables: Arc<VecDeque<Arc<Memtable>>>,
    tables: Snapshot,
}

impl View<'_> {
    /// Returns the memtables of the snapshot, newest first.
    fn layers(&self) -> impl Iterator<Item = Layer<'_>> {
        self.memtables.iter().enumerate().map(|(index, memtable)| {
            let watermark = if index == 0 { self.watermark } else { LATEST };
            Layer { memtable, watermark }
        })
    }

    /// Scans the memtable at index `layer` overlaid on all older ones and on the tables.
    fn scan_from(&self, layer: usize, range: Range<&[u8]>, visit: &mut Visit<'_>) -> Result<()> {
        if let Some(Layer { memtable, watermark }) = self.layers().nth(layer) {
            let scan_older =
                |visit: &mut Visit<'_>| self.scan_from(layer + 1, range.clone(), visit);
            return scan_over(|| memtable.rows.read(), watermark, range.clone(), scan_older, visit);
        }

        for row in self.tables.range(self.tree.keyspace(range.start), range) {
            let (key, value) = row.into_inner().map_err(|error| self.tree.read_error(&error))?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Reader for View<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let read_tables = || self.tables.get(self.tree.keyspace(key), key);
        value_in(self.layers(), key, || read_tables().map_err(|error| self.tree.read_error(&error)))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        if start < end { self.scan_from(0, start..end, visit) } else { Ok(()) }
    }
}
