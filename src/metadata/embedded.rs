mod bulk;
mod sort;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fjall::compaction::Leveled;
use fjall::config::{BlockSizePolicy, CompressionPolicy};
use fjall::{
    AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, PersistMode,
    Readable, Slice, Snapshot,
};
use parking_lot::{Condvar, Mutex};

use crate::runtime::{Room, descriptor_share, failpoint};
use crate::telemetry::metrics;

use super::conflicts::{Conflicts, Reads, Running};
use super::expired::Expired;
use super::journal::{self, PERSIST_KEY, Tail};
use super::{Commit, Engine, MetadataError, Reader, Transaction, keys};

/// Bytes of each keyspace's memtable before it is written out, unless said.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// And at least: smaller ones make more tables than compaction likes.
const LEAST_MEMTABLE_BYTES: u64 = 1 << 20;
/// And at most: well below fjall's own limit, see [`EmbeddedEngine::rotate`].
const MOST_MEMTABLE_BYTES: u64 = 12 << 20;
/// Fjall's own limit; it is kept with a keyspace since its creation.
const FJALL_MEMTABLE_BYTES: u64 = 16 << 20;
/// Tables of the newest level that are merged at once, with all of the next: it then has
/// 64 MiB at most, mostly of rows whose older versions still take room below.
/// Fjall's own (4, and 64 MiB) are made for larger memtables, and write
/// the next level's 256 MiB for each 32 MiB that are new. Kept since a keyspace's creation, too.
const MERGED_TABLES: u8 = 8;
const TABLE_BYTES: u64 = 8 << 20;
/// What is compressed, read and cached together.
const BLOCK_BYTES: u32 = 8 << 10;
/// Memtables of a keyspace that wait to be written before writers wait. At four
/// fjall lets a commit wait, and with it everybody who needs its lock.
const MOST_SEALED: usize = 3;
/// How often a writer that waits looks, and asks whether the worker has failed.
const SEALED_LOOK: Duration = Duration::from_millis(2);
const FAILED_LOOK: u32 = 500;
/// Table files that are kept open, where the limit of descriptors allows so many.
const CACHED_FILES: usize = 128;
/// Journals beyond this are folded into tables, so that opening replays little.
const JOURNAL_BYTES: u64 = 128 << 20;
/// A journal of so many bytes is folded at the end: fjall reads all of it at each opening, also
/// what tables have, which takes seconds.
const FOLDED_BYTES: u64 = 2 << 20;
/// For so long the end waits for that.
const FOLD_WAIT: Duration = Duration::from_secs(10);
/// Below this much free space nothing is added. A journal that a full disk cut
/// takes no more commits until the volume is opened again (what was committed
/// is safe): better to refuse while there is room.
const RESERVE_BYTES: u64 = 64 << 20;
/// Below this nothing is removed either: removing writes, too.
const LAST_BYTES: u64 = 16 << 20;
/// Commits between two looks at the free space.
const SPACE_EVERY: u64 = 32;

/// The default engine: an LSM tree (fjall) in the volume's `meta` folder.
///
/// Commits reach the operating system at once (they survive the death of the
/// process); [`Engine::persist`] makes them survive the machine's.
pub struct EmbeddedEngine {
    dir: PathBuf,
    database: Database,
    /// Everything but the block index.
    rows: Keyspace,
    /// The block index: written in bulk, read by exact key.
    blocks: Keyspace,
    memtable_bytes: u64,
    conflicts: Conflicts,
    expired: Expired,
    /// Rows came in bulk.
    loaded: AtomicBool,
    flush: Mutex<Flush>,
    flushed: Condvar,
    /// Taken by who flushes.
    journal: Mutex<journal::Active>,
    space: Space,
}

/// Free bytes of the disk, looked at now and then.
struct Space {
    probe: Box<dyn Fn() -> std::io::Result<u64> + Send + Sync>,
    commits: AtomicU64,
    free: AtomicU64,
}

impl Space {
    fn new(probe: impl Fn() -> std::io::Result<u64> + Send + Sync + 'static) -> Self {
        Self { probe: Box::new(probe), commits: AtomicU64::new(0), free: AtomicU64::new(u64::MAX) }
    }

    /// Whether a commit has room: one that removes something may go further.
    fn admit(&self, removes: bool) -> Result<(), MetadataError> {
        let known = self.free.load(Ordering::Relaxed);
        let due = self.commits.fetch_add(1, Ordering::Relaxed).is_multiple_of(SPACE_EVERY);
        let free = if due || known < RESERVE_BYTES {
            // A disk that does not tell is not full: the journal will say.
            let free = (self.probe)().unwrap_or(u64::MAX);
            self.free.store(free, Ordering::Relaxed);
            free
        } else {
            known
        };
        let wanted = if removes { LAST_BYTES } else { RESERVE_BYTES };
        if free < wanted { Err(MetadataError::NoSpace) } else { Ok(()) }
    }
}

/// Group commit of [`Engine::persist`]: one caller flushes for all who came
/// before it began.
#[derive(Default)]
struct Flush {
    /// Flushes begun and ended.
    begun: u64,
    ended: u64,
    running: bool,
    failed: Option<String>,
    /// The newest mark in the journal.
    mark: u64,
}

/// What a transaction writes; `None` removes. Short keys and values lie in their `Slice`.
type Writes = BTreeMap<Slice, Option<Slice>>;

fn is_of_blocks(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(keys::BLOCK | keys::PACK)))
}

fn storage(error: &fjall::Error) -> MetadataError {
    if let fjall::Error::Io(io) | fjall::Error::Storage(fjall::LsmError::Io(io)) = error
        && io.kind() == std::io::ErrorKind::StorageFull
    {
        return MetadataError::NoSpace;
    }
    let text = match error {
        fjall::Error::Locked => "the metadata is in use by another process".into(),
        fjall::Error::Poisoned => {
            "a write or sync failed earlier, nothing more is accepted: see the log, free the disk or \
             mend it, then unmount and mount again"
                .into()
        }
        fjall::Error::InvalidVersion(found) => {
            format!("its files have another format ({found:?}) than this cairn's: use a newer cairn")
        }
        fjall::Error::JournalRecovery(reason) => format!(
            "its journal is damaged ({reason}): `cairn recover` brings the volume back from a backend"
        ),
        other => other.to_string(),
    };
    MetadataError::Storage(text)
}

/// An error while opening: damage, unless somebody else is to blame.
fn opening(error: &fjall::Error) -> MetadataError {
    use std::io::ErrorKind as Kind;
    match error {
        fjall::Error::Locked | fjall::Error::Poisoned | fjall::Error::InvalidVersion(Some(_)) => {
            storage(error)
        }
        fjall::Error::Io(io)
            if !matches!(
                io.kind(),
                Kind::NotFound | Kind::AlreadyExists | Kind::UnexpectedEof | Kind::InvalidData
            ) =>
        {
            storage(error)
        }
        other => MetadataError::Unopenable(other.to_string()),
    }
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

    /// The same with a bound for each of the two memtables that are filled, within
    /// limits of its own; up to four of each wait to be written, then writers do.
    ///
    /// # Errors
    /// As [`EmbeddedEngine::open`].
    pub fn open_sized(
        dir: &Path,
        cache_bytes: u64,
        memtable_bytes: u64,
    ) -> Result<Self, MetadataError> {
        let place = dir.to_path_buf();
        let space = Space::new(move || Ok(Room::at(&place)?.available));
        Self::open_with(dir, cache_bytes, memtable_bytes, space)
    }

    fn open_with(
        dir: &Path,
        cache_bytes: u64,
        memtable_bytes: u64,
        space: Space,
    ) -> Result<Self, MetadataError> {
        match journal::trim(dir) {
            Ok(None) => {}
            Ok(Some(Tail::Torn { bytes, kept })) => tracing::warn!(
                bytes, kept = %kept.display(),
                "the machine stopped amid a write: what was not synced is set aside"
            ),
            Ok(Some(Tail::Damaged { path, at, bytes })) => {
                return Err(MetadataError::Unopenable(format!(
                    "{} is damaged at byte {at}: the {bytes} bytes from there on were durable once, and are not what was written",
                    path.display()
                )));
            }
            Err(error) => {
                return Err(MetadataError::Storage(format!(
                    "the journal in {} cannot be checked: {error}",
                    dir.display()
                )));
            }
        }
        let expired = Expired::default();
        let database = Database::builder(dir)
            .cache_size(cache_bytes)
            .max_journaling_size(JOURNAL_BYTES)
            .journal_compression(CompressionType::None)
            .with_compaction_filter_factories(expired.filters())
            .worker_threads(1)
            .max_cached_files(Some(descriptor_share(8, CACHED_FILES)))
            .open()
            .map_err(|e| opening(&e))?;
        let memtable_bytes = memtable_bytes.clamp(LEAST_MEMTABLE_BYTES, MOST_MEMTABLE_BYTES);
        let levels =
            Leveled::default().with_l0_threshold(MERGED_TABLES).with_table_target_size(TABLE_BYTES);
        let levels = Arc::new(levels);
        let options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(FJALL_MEMTABLE_BYTES)
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
                .data_block_size_policy(BlockSizePolicy::all(BLOCK_BYTES))
                .compaction_strategy(levels.clone())
        };
        let rows = database.keyspace("rows", options).map_err(|e| opening(&e))?;
        let blocks = database.keyspace("blocks", options).map_err(|e| opening(&e))?;
        let mark = rows.get(PERSIST_KEY).map_err(|e| opening(&e))?;
        let mark = mark.and_then(|bytes| Some(u64::from_be_bytes(bytes.as_ref().try_into().ok()?)));
        let flush = Mutex::new(Flush { mark: mark.unwrap_or(0), ..Flush::default() });
        let (conflicts, flushed) = (Conflicts::default(), Condvar::new());
        let journal = Mutex::new(journal::Active::new(dir));
        Ok(Self {
            dir: dir.to_owned(),
            database,
            rows,
            blocks,
            memtable_bytes,
            conflicts,
            expired,
            loaded: AtomicBool::new(false),
            flush,
            flushed,
            journal,
            space,
        })
    }

    /// Commits go on meanwhile.
    fn sync_journal(&self) -> fjall::Result<()> {
        self.database.persist(PersistMode::Buffer)?;
        let synced = self.journal.lock().sync();
        match synced {
            Ok(true) => Ok(()),
            Ok(false) => self.database.persist(PersistMode::SyncData),
            // Fjall's descriptor is told of it, too; then it takes no more commits.
            Err(error) => self.database.persist(PersistMode::SyncData).and(Err(error.into())),
        }
    }

    /// Writes the memtables out and empties the journal. Nobody can commit any more, and fjall's
    /// lock keeps other processes out; ended anywhere, the journal is whole or not needed.
    #[expect(clippy::disallowed_methods, reason = "fjall tells nobody that a table is written")]
    fn fold_journal(&mut self) -> fjall::Result<()> {
        let (journal, keyspaces) = (self.journal.get_mut(), [&self.rows, &self.blocks]);
        let has_sealed = || self.database.journal_count() > 1;
        let is_sound = self.flush.get_mut().failed.is_none() && self.space.admit(false).is_ok();
        if !is_sound || (!has_sealed() && journal.bytes()? < FOLDED_BYTES) {
            return Ok(());
        }
        for keyspace in keyspaces {
            keyspace.rotate_memtable()?;
        }
        let start = Instant::now();
        while keyspaces.iter().any(|one| one.tree.sealed_memtable_count() > 0) || has_sealed() {
            // It fails when the worker has.
            self.database.persist(PersistMode::Buffer)?;
            if start.elapsed() > FOLD_WAIT {
                return Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into());
            }
            std::thread::sleep(SEALED_LOOK);
        }
        Ok(journal.empty()?)
    }

    /// Writes one commit, whole or not at all.
    fn write(&self, writes: Writes) -> fjall::Result<()> {
        let mut batch = self.database.batch();
        for (key, value) in writes {
            let keyspace = self.keyspace(&key);
            match value {
                Some(value) => batch.insert(keyspace, key, value),
                None => batch.remove(keyspace, key),
            }
        }
        batch.commit()?;
        self.rotate();
        Ok(())
    }

    fn keyspace(&self, key: &[u8]) -> &Keyspace {
        if is_of_blocks(key) { &self.blocks } else { &self.rows }
    }

    /// Gives memtables that are full to the worker, in a commit. Left to itself
    /// fjall asks its worker with each commit, through a queue of a thousand that
    /// the worker writes to as well: a busy moment fills it, the worker waits for
    /// itself for ever, and memtables and journals grow (fjall#323).
    fn rotate(&self) {
        for keyspace in [&self.rows, &self.blocks] {
            if keyspace.tree.active_memtable().size() >= self.memtable_bytes
                && let Err(error) = keyspace.rotate_memtable()
            {
                tracing::warn!(error = %storage(&error), "a memtable of the metadata stays in memory");
            }
        }
    }
}

impl Drop for EmbeddedEngine {
    fn drop(&mut self) {
        if let Err(error) = self.fold_journal() {
            tracing::warn!(error = %storage(&error), "the next opening reads the journal of the metadata");
        }
        // All that was loaded may be in one compaction. The next opening begins it anew, and
        // nobody waits for it there.
        if *self.loaded.get_mut() {
            self.expired.end_compactions();
        }
    }
}

fn scan_in(
    reader: &impl Readable,
    keyspace: &Keyspace,
    start: &[u8],
    end: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), MetadataError> {
    if start >= end {
        return Ok(());
    }
    for row in reader.range(keyspace, start..end) {
        let (key, value) = row.into_inner().map_err(|e| storage(&e))?;
        if visit(&key, &value).is_break() {
            break;
        }
    }
    Ok(())
}

impl Engine for EmbeddedEngine {
    fn expire(&self, start: &[u8], end: &[u8]) -> bool {
        self.expired.set(start.into()..end.into());
        true
    }

    fn write_buffer_bytes(&self) -> u64 {
        self.database.write_buffer_size()
    }

    #[expect(clippy::disallowed_methods, reason = "fjall tells nobody that a table is written")]
    fn admit(&self) -> Result<(), MetadataError> {
        let behind = |keyspace: &Keyspace| keyspace.tree.sealed_memtable_count() >= MOST_SEALED;
        let mut looks = 0u32;
        while behind(&self.rows) || behind(&self.blocks) {
            std::thread::sleep(SEALED_LOOK);
            looks = looks.wrapping_add(1);
            if looks.is_multiple_of(FAILED_LOOK) {
                // It fails when the worker has.
                self.database.persist(PersistMode::Buffer).map_err(|e| storage(&e))?;
            }
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        let value = self.keyspace(key).get(key).map_err(|e| storage(&e))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn snapshot(&self) -> Result<Box<dyn Reader + '_>, MetadataError> {
        let snapshot = self.conflicts.between_commits(|| self.database.snapshot());
        Ok(Box::new(View { engine: self, snapshot }))
    }

    fn begin(&self) -> Result<Box<dyn Transaction + '_>, MetadataError> {
        let (running, snapshot) = self.conflicts.begin(|| self.database.snapshot());
        let view = View { engine: self, snapshot };
        let (writes, reads) = (BTreeMap::new(), Mutex::default());
        Ok(Box::new(EmbeddedTransaction { running, view, writes, reads }))
    }

    fn begin_bulk(&self) -> Result<Box<dyn Transaction + '_>, MetadataError> {
        let snapshot = self.conflicts.between_commits(|| self.database.snapshot());
        Ok(Box::new(bulk::Bulk::new(View { engine: self, snapshot })))
    }

    fn persist(&self) -> Result<(), MetadataError> {
        let mut flush = self.flush.lock();
        // A flush that begins after this moment covers us.
        let mine = flush.begun + 1;
        loop {
            if let Some(reason) = &flush.failed {
                return Err(MetadataError::Storage(reason.clone()));
            }
            if flush.ended >= mine {
                return Ok(());
            }
            if flush.running {
                self.flushed.wait(&mut flush);
                continue;
            }
            flush.running = true;
            flush.begun += 1;
            // A full disk must not cut the journal for the sake of a mark.
            let mark = self.space.admit(true).is_ok().then_some(flush.mark + 1);
            flush.mark = mark.unwrap_or(flush.mark);
            let number = flush.begun;
            drop(flush);
            failpoint::reach("metadata.persist.begun");
            // The flush before this one has ended: see the journal.
            let marked = match mark {
                Some(mark) => self.rows.insert(PERSIST_KEY, mark.to_be_bytes()),
                None => Ok(()),
            };
            let result = marked.and_then(|()| self.sync_journal());
            failpoint::reach("metadata.persist.ended");
            flush = self.flush.lock();
            flush.running = false;
            match result {
                Ok(()) => flush.ended = number,
                // A failed sync tells once: what the kernel dropped is unknown.
                Err(error) => flush.failed = Some(format!("a sync failed: {error}")),
            }
            self.flushed.notify_all();
        }
    }
}

struct View<'e> {
    engine: &'e EmbeddedEngine,
    snapshot: Snapshot,
}

impl Reader for View<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        let value = self.snapshot.get(self.engine.keyspace(key), key).map_err(|e| storage(&e))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), MetadataError> {
        scan_in(&self.snapshot, self.engine.keyspace(start), start, end, visit)
    }
}

/// Sees the moment of its beginning and its own writes.
struct EmbeddedTransaction<'e> {
    running: Running<'e>,
    view: View<'e>,
    writes: Writes,
    reads: Mutex<Reads>,
}

impl Reader for EmbeddedTransaction<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MetadataError> {
        if let Some(written) = self.writes.get(key) {
            return Ok(written.as_deref().map(<[u8]>::to_vec));
        }
        self.reads.lock().keys.push(key.into());
        self.view.get(key)
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), MetadataError> {
        if start >= end {
            return Ok(());
        }
        self.reads.lock().ranges.push((start.into(), end.into()));
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let mut own = self.writes.range::<[u8], _>(bounds).peekable();
        let mut ended = false;
        self.view.scan(start, end, &mut |key, value| {
            while let Some((mine, value)) = own.next_if(|(mine, _)| &mine[..] < key) {
                if let Some(value) = value
                    && visit(mine, value).is_break()
                {
                    ended = true;
                    return ControlFlow::Break(());
                }
            }
            let flow = match own.next_if(|(mine, _)| &mine[..] == key) {
                Some((_, Some(value))) => visit(key, value),
                Some((_, None)) => ControlFlow::Continue(()),
                None => visit(key, value),
            };
            ended = flow.is_break();
            flow
        })?;
        for (mine, value) in own {
            if let Some(value) = value.as_ref().filter(|_| !ended) {
                ended = visit(mine, value).is_break();
            }
        }
        Ok(())
    }
}

impl Transaction for EmbeddedTransaction<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.writes.insert(key.into(), Some(value.into()));
    }

    fn delete(&mut self, key: &[u8]) {
        self.writes.insert(key.into(), None);
    }

    fn commit(self: Box<Self>) -> Result<Commit, MetadataError> {
        let Self { running, view, writes, reads } = *self;
        let engine = view.engine;
        // It would hold back what may be forgotten.
        drop(view);
        if writes.is_empty() {
            return Ok(Commit::Done);
        }
        engine.space.admit(writes.values().any(Option::is_none))?;
        let mut reads = reads.into_inner();
        reads.sort();
        let keys = writes.keys().cloned().collect();
        let done = running.commit(&reads, keys, || engine.write(writes));
        if done.map_err(|e| storage(&e))?.is_none() {
            metrics().metadata_conflicts.inc();
            return Ok(Commit::Conflict);
        }
        Ok(Commit::Done)
    }
}

#[cfg(test)]
mod tests;
