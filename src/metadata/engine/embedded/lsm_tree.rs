//! The log-structured tree: the log, memtables with what it has, and fjall's tables below.
//!
//! A memtable is sealed together with its file of the log, and written as tables by a thread of
//! its own. Tables never have what the log could still lose, and replaying what they have already
//! changes nothing. Locks, in their order: `sealed`, `memtables`, a memtable's own, the log's.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fjall::{AbstractTree, Database, Keyspace, PersistMode, Readable, Snapshot};
use parking_lot::{Condvar, Mutex, RwLock};

use super::errors::{open_error, storage_error};
use super::versioned_rows::{LATEST, VersionedRows, Visit, scan_over};
use super::wal::{Replayed, Wal};
use crate::metadata::engine::row_buffer::{Row, rows_in};
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;

/// The row with the position of the log up to which tables have it, a big-endian u64.
const LOG_KEY: &[u8] = b"Flog";
/// Sealed memtables at which writers wait before they begin. At one more a commit waits, and with
/// it everybody who needs its lock.
const MAX_SEALED_MEMTABLES: usize = 2;
/// Of one commit at most: offsets in memtables and lengths in the log have 32 bits.
const MAX_COMMIT_BYTES: usize = 1 << 30;
/// Runs of the newest level at which the next table waits for the compaction; reads look at each.
const MAX_L0_RUNS: usize = 20;
/// How often it looks whether that has ended: fjall tells nobody.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// See the module.
pub(super) struct LsmTree {
    pub database: Database,
    /// Everything but the block index.
    pub rows: Keyspace,
    /// The block index: written in bulk, read by exact key.
    pub blocks: Keyspace,
    pub log: Wal,
    /// The newest first: that one takes commits.
    memtables: RwLock<Arc<VecDeque<Arc<Memtable>>>>,
    /// A memtable is full at so many bytes, and its file of the log with it.
    memtable_bytes: u64,
    sealed: Mutex<Sealed>,
    changed: Condvar,
}

/// What the log has in one file.
struct Memtable {
    rows: RwLock<VersionedRows>,
    /// Bytes of all memtables, also of those that only snapshots hold.
    all_bytes: Arc<AtomicU64>,
}

#[derive(Default)]
struct Sealed {
    /// Where in the log each memtable ends that is to be written, the oldest first.
    ends: VecDeque<u64>,
    /// No more are written.
    stopped: bool,
}

pub(super) fn is_block_index_key(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(keys::BLOCK | keys::PACK)))
}

impl Memtable {
    fn new(bytes: u64, all_bytes: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self { rows: VersionedRows::with_capacity(bytes as usize, 0).into(), all_bytes })
    }

    /// Readers see all of a commit or nothing.
    fn apply<'r>(&self, commit: impl IntoIterator<Item = Row<'r>>) {
        let mut rows = self.rows.write();
        let before = rows.bytes();
        commit.into_iter().for_each(|row| rows.put(row));
        self.all_bytes.fetch_add((rows.bytes() - before) as u64, Ordering::Relaxed);
    }

    /// Ends it at this position of the log; the next one, for so many bytes.
    fn seal(&self, end: u64, bytes: u64) -> Arc<Self> {
        self.apply([(LOG_KEY, Some(&end.to_be_bytes()[..]))]);
        Self::new(bytes, Arc::clone(&self.all_bytes))
    }
}

impl Drop for Memtable {
    fn drop(&mut self) {
        self.all_bytes.fetch_sub(self.rows.get_mut().bytes() as u64, Ordering::Relaxed);
    }
}

/// The value in the first memtable that says anything of `key` at its moment, else that `below`.
fn value_in<'m>(
    memtables: impl IntoIterator<Item = (&'m Arc<Memtable>, usize)>,
    key: &[u8],
    below: impl FnOnce() -> fjall::Result<Option<fjall::Slice>>,
) -> Result<Option<Vec<u8>>, MetadataError> {
    for (memtable, watermark) in memtables {
        if let Some((_, value)) = memtable.rows.read().get(key, watermark) {
            return Ok(value.map(<[u8]>::to_vec));
        }
    }
    Ok(below().map_err(|e| storage_error(&e))?.map(|value| value.to_vec()))
}

impl LsmTree {
    /// Replays the log in `dir` over the tables. A thread has to [`LsmTree::run_flusher`].
    pub fn open(
        dir: &Path,
        database: Database,
        [rows, blocks]: [Keyspace; 2],
        memtable_bytes: u64,
    ) -> Result<Self, MetadataError> {
        let from = rows.get(LOG_KEY).map_err(|e| open_error(&e))?;
        let from = from.and_then(|bytes| Some(u64::from_be_bytes(*bytes.first_chunk()?)));
        let mut memtables = VecDeque::from([Memtable::new(memtable_bytes, Arc::default())]);
        let mut sealed = Sealed::default();
        let log = Wal::open(dir, from, &mut |replayed| match replayed {
            Replayed::Commit(rows) => memtables[0].apply(rows_in(rows)),
            Replayed::File(start) => {
                memtables.push_front(memtables[0].seal(start, memtable_bytes));
                sealed.ends.push_back(start);
            }
        })?;
        let (memtables, sealed, changed) =
            (Arc::new(memtables).into(), sealed.into(), Condvar::new());
        Ok(Self { database, rows, blocks, log, memtables, memtable_bytes, sealed, changed })
    }

    fn keyspace(&self, key: &[u8]) -> &Keyspace {
        if is_block_index_key(key) { &self.blocks } else { &self.rows }
    }

    /// Bytes of all memtables.
    pub fn bytes(&self) -> u64 {
        self.memtables.read()[0].all_bytes.load(Ordering::Relaxed)
    }

    /// The newest committed value.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        let memtables = Arc::clone(&self.memtables.read());
        value_in(memtables.iter().map(|one| (one, LATEST)), key, || self.keyspace(key).get(key))
    }

    /// This moment. Not during a commit.
    pub fn view(&self) -> View<'_> {
        // Under the lock: a memtable leaves only when snapshots have its tables.
        let memtables = self.memtables.read();
        let (watermark, tables) = (memtables[0].rows.read().watermark(), self.database.snapshot());
        View { tree: self, watermark, memtables: Arc::clone(&memtables), tables }
    }

    /// Writes one commit, whole or not at all. One at a time.
    pub fn commit(&self, writes: &VersionedRows) -> Result<(), MetadataError> {
        if writes.bytes() > MAX_COMMIT_BYTES {
            return Err(MetadataError::Invalid("a transaction has more than 1 GiB"));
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

    /// Waits while tables are written more slowly than memtables fill.
    pub fn admit(&self) -> Result<(), MetadataError> {
        self.wait_for_flush(MAX_SEALED_MEMTABLES - 1)
    }

    /// Returns when tables have all commits. Not during one.
    pub fn flush_all(&self) -> Result<(), MetadataError> {
        if !self.log.newest().is_empty() {
            self.rotate()?;
        }
        self.wait_for_flush(0)
    }

    fn rotate(&self) -> Result<(), MetadataError> {
        let end = self.log.rotate()?;
        let next = self.memtables.read()[0].seal(end, self.memtable_bytes);
        Arc::make_mut(&mut self.memtables.write()).push_front(next);
        self.sealed.lock().ends.push_back(end);
        self.changed.notify_all();
        Ok(())
    }

    /// Until so many memtables at most are still to be written.
    pub fn wait_for_flush(&self, max_sealed: usize) -> Result<(), MetadataError> {
        let mut sealed = self.sealed.lock();
        self.changed
            .wait_while(&mut sealed, |sealed| sealed.ends.len() > max_sealed && !sealed.stopped);
        if sealed.stopped { self.log.check() } else { Ok(()) }
    }

    /// Ends [`LsmTree::run_flusher`]; what is sealed stays in the log.
    pub fn stop(&self) {
        self.sealed.lock().stopped = true;
        self.changed.notify_all();
    }

    /// Writes sealed memtables until it is stopped. After a failure nothing is committed any more.
    pub fn run_flusher(&self) {
        loop {
            let mut sealed = self.sealed.lock();
            self.changed
                .wait_while(&mut sealed, |sealed| sealed.ends.is_empty() && !sealed.stopped);
            let Some(end) = sealed.ends.front().copied().filter(|_| !sealed.stopped) else {
                return;
            };
            drop(sealed);
            let Some(oldest) = self.memtables.read().back().cloned() else { return };
            // Fjall asserts much; who waits for this thread must learn of its end.
            let written = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                self.log.sync()?;
                self.ingest(&oldest).map_err(|error| storage_error(&error))
            }));
            if let Err(error) =
                written.unwrap_or(Err(MetadataError::Invalid("a bug in the engine")))
            {
                tracing::error!(%error, "tables of the metadata cannot be written; the log has all");
                self.log.poison(format!("a table was not written: {error}"));
                return self.stop();
            }
            Arc::make_mut(&mut self.memtables.write()).pop_back();
            drop(oldest);
            self.log.remove_before(end);
            self.sealed.lock().ends.pop_front();
            self.changed.notify_all();
        }
    }

    /// `rows` comes last: it says that the log is not needed.
    fn ingest(&self, memtable: &Memtable) -> fjall::Result<()> {
        let (rows, keyspaces) = (memtable.rows.read(), [&self.blocks, &self.rows]);
        let mut all = [None, None];
        for (key, value) in rows.sorted() {
            let which = usize::from(!is_block_index_key(key));
            // One that is begun without a row would leave a file.
            let tables = match &mut all[which] {
                Some(tables) => tables,
                none => none.insert(keyspaces[which].start_ingestion()?),
            };
            match value {
                Some(value) => tables.write(key, value)?,
                None => tables.write_tombstone(key)?,
            }
        }
        for (keyspace, tables) in keyspaces.into_iter().zip(all) {
            self.wait_for_compaction(keyspace)?;
            if let Some(tables) = tables {
                tables.finish()?;
            }
            // Tables that compactions replaced go; fjall sees to that after its own memtables only.
            let unseen = self.database.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
            keyspace.tree.get_version_history_lock().maintenance(keyspace.path(), unseen)?;
        }
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "fjall tells nobody that a compaction has ended")]
    fn wait_for_compaction(&self, keyspace: &Keyspace) -> fjall::Result<()> {
        while keyspace.tree.l0_run_count() >= MAX_L0_RUNS && self.database.active_compactions() > 0
        {
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
        // It fails when a compaction has.
        self.database.persist(PersistMode::Buffer)
    }
}

/// The rows of one moment. It keeps the memtables of that moment, and none that came later.
pub(super) struct View<'t> {
    tree: &'t LsmTree,
    /// Of the newest memtable; the others are sealed.
    watermark: usize,
    memtables: Arc<VecDeque<Arc<Memtable>>>,
    tables: Snapshot,
}

impl View<'_> {
    fn layers(&self) -> impl Iterator<Item = (&Arc<Memtable>, usize)> {
        self.memtables.iter().zip(std::iter::once(self.watermark).chain(std::iter::repeat(LATEST)))
    }

    fn scan_from(
        &self,
        layer: usize,
        range: (&[u8], &[u8]),
        visit: &mut Visit<'_>,
    ) -> Result<(), MetadataError> {
        if let Some((memtable, watermark)) = self.layers().nth(layer) {
            let lower = |visit: &mut Visit<'_>| self.scan_from(layer + 1, range, visit);
            return scan_over((|| memtable.rows.read(), watermark), range, lower, visit);
        }
        for row in self.tables.range(self.tree.keyspace(range.0), range.0..range.1) {
            let (key, value) = row.into_inner().map_err(|e| storage_error(&e))?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Reader for View<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        value_in(self.layers(), key, || self.tables.get(self.tree.keyspace(key), key))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), MetadataError> {
        if start < end { self.scan_from(0, (start, end), visit) } else { Ok(()) }
    }
}
