//! Runs the transactions that change a volume's metadata.
//!
//! The operations are in `namespace`, `catalog`, `checkpoint` and `events`. Each is atomic and
//! immediately visible, and becomes durable with [`Engine::persist`]. None checks the caller's
//! permissions.
//!
//! Every commit takes one short lock, under which the counters and the dirty marks of the changed
//! rows are added to the same transaction. Counters are therefore exact after a crash, and no
//! change can fall between a checkpoint's snapshot and its marks. (A *dirty mark* is a row that
//! tells the next checkpoint to include a changed row. Marks are grouped into *epochs*, and each
//! checkpoint starts a new one.)
//!
//! The *engine* is the key-value store that holds the rows. For restore points, transactions keep
//! the previous versions of the rows that they change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairnfs_base::types::{BackendId, FileKind, Ino};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::catalog::coverage::{Coverage, TrustedSince};
use super::catalog::policy_set::KeepStrictest;
use super::catalog::stats::{Stats, StatsDelta};
use super::engine::scan::Scan;
use super::engine::traits::{Commit, Engine, Reader, Transaction};
use super::error::{MetadataError, Result};
use super::ignored::rules::RuleSet;
use super::journal::tracker::{JournalEffects, Tracker};
use super::keys;
use super::namespace::checks::Checks;
use super::namespace::quota::ledger::{Charges, Quotas, detached_directory_error};
use super::records::{ContentRecord, InodeRecord, Stored, decode, encode};
use super::restore_points::records::Points;

/// Inode numbers are reserved in batches, so that a create writes no counter.
const INO_BATCH: u64 = 4096;

/// Size of the cache of inodes that are already marked dirty.
const MARK_CACHE_SLOTS: usize = 4096;

/// Optimistic attempts before a transaction runs exclusively.
const OPTIMISTIC_ATTEMPTS: usize = 8;

/// An inode that has a dirty mark in an epoch.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct MarkedInode {
    ino: u64,
    epoch: u64,
}

/// State that is protected by the commit lock.
pub(crate) struct CommitState {
    /// The counts of files by the set of locations that hold their content.
    coverage: Coverage,
    stats: Stats,
    /// The epoch in the key of each new dirty mark. Incremented by each checkpoint snapshot.
    epoch: u64,
    /// Recently marked inodes, indexed by inode number modulo the length. This avoids rewriting
    /// marks: a file typically changes several times in a row, and its directory changes with each
    /// file.
    mark_cache: Vec<MarkedInode>,
    /// Bytes of content that lost its last reference since the volume was opened.
    released: u64,
    /// Whether a commit has queued an unreferenced content since [`Database::take_requeued`].
    has_requeued: bool,
}

impl CommitState {
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// Replaces the counters with the result of a recount.
    pub fn reset(&mut self, stats: Stats, coverage: Coverage) {
        self.stats = stats;
        self.coverage = coverage;
    }

    /// Starts and returns the epoch in which later changes are marked.
    pub fn next_epoch(&mut self) -> u64 {
        self.epoch += 1;
        self.epoch
    }

    /// Writes a dirty mark for each of the `rows`, except for inodes that are known to have one.
    fn put_marks(&self, transaction: &mut dyn Transaction, rows: &[Vec<u8>]) {
        let mut mark = keys::number(keys::MARK, self.epoch);
        let prefix_len = mark.len();
        for key in rows {
            if let Some(ino) = ino_in(key)
                && self.mark_cache[ino as usize % MARK_CACHE_SLOTS]
                    == (MarkedInode { ino, epoch: self.epoch })
            {
                continue;
            }
            mark.truncate(prefix_len);
            mark.extend_from_slice(key);
            transaction.put(&mark, &[]);
        }
    }

    /// Remembers the inodes among the `rows`, whose marks have been committed.
    fn cache_marks(&mut self, rows: &[Vec<u8>]) {
        for ino in rows.iter().filter_map(|key| ino_in(key)) {
            self.mark_cache[ino as usize % MARK_CACHE_SLOTS] =
                MarkedInode { ino, epoch: self.epoch };
        }
    }
}

/// Returns the inode number in `key`, if that is the key of an inode record.
fn ino_in(key: &[u8]) -> Option<u64> {
    if key.first() == Some(&keys::INODE) { keys::number_in(key) } else { None }
}

/// A hook that runs after a transaction's body, and adds rows to the same transaction: the previous
/// versions that restore points need, and the receipt of a call that another machine forwarded.
type AddDerivedRows = fn(&mut Tx<'_>, &Points) -> Result<()>;

/// The engine, and the state that must change together with each commit.
pub struct Database {
    engine: Arc<dyn Engine>,
    commit_state: Mutex<CommitState>,
    /// Tracks the changes for the journal, which stores them on the backends between checkpoints.
    journal: Mutex<Tracker>,
    /// Incremented after each commit is reflected in [`Database::stats`].
    commits: AtomicU64,
    /// The inode numbers that are reserved in the engine and not allocated yet.
    reserved_inos: Mutex<std::ops::Range<u64>>,
    quotas: Quotas,
    /// Replaced under the commit lock whenever a restore point changes.
    points: RwLock<Arc<Points>>,
    add_derived_rows: AddDerivedRows,
    /// Set by the layer that interprets policies.
    policy_pruner: RwLock<Option<KeepStrictest>>,
    /// The voting stores of the volume's cluster: the nodes' own disks, of which a majority must be
    /// available for writes. Empty if there are none.
    voters: RwLock<Vec<BackendId>>,
    /// Its lock is taken before a transaction begins; see [`RuleSet`].
    ignore_rules: RwLock<RuleSet>,
    /// Whether the volume has ever had an ignore rule. Readers check this without that lock.
    uses_ignore_rules: AtomicBool,
    /// Whether the tree is another machine's, so that the data of its ignored files is not here.
    hides_ignored: AtomicBool,
}

/// A transaction, with its pending changes to counters, quotas and dirty marks.
pub(crate) struct Tx<'t> {
    pub(super) db: &'t Database,
    /// The engine's transaction. Rows that are written directly to it are not marked dirty.
    pub(super) inner: &'t mut dyn Transaction,
    /// The change to the volume's counters.
    pub(super) delta: StatsDelta,
    /// The change to quota usage.
    pub(super) charges: Charges,
    /// The checks that the changes must pass; see [`Database::run_with`].
    pub(super) checks: Checks,
    /// The keys of the rows that the commit marks dirty.
    pub(super) marked: Vec<Vec<u8>>,
    pub(super) journal: JournalEffects,
    /// Whether the changes correct damage. If so, restore points get no version of the damaged
    /// rows.
    pub(super) is_repair: bool,
    /// Cached `trusted_since` of the backends that hold replicas of the changed content records.
    /// A replica that was last checked before its backend's time is suspect.
    pub(super) trusted_since: TrustedSince,
}

impl Tx<'_> {
    /// Reads and decodes a row, or returns `None` if it does not exist.
    pub(super) fn get<T: Stored>(&self, key: &[u8]) -> Result<Option<T>> {
        self.inner.get(key)?.map(|value| decode(key, &value)).transpose()
    }

    /// Writes a checkpointed row and marks it dirty.
    pub(super) fn put<T: Stored>(&mut self, key: Vec<u8>, row: &T) {
        self.inner.put(&key, &encode(row));
        self.marked.push(key);
    }

    /// Deletes a checkpointed row and marks it dirty.
    pub(super) fn remove(&mut self, key: Vec<u8>) {
        self.inner.delete(&key);
        self.marked.push(key);
    }

    /// Reads an inode's record. Fails with `NotFound` if it does not exist.
    pub(super) fn inode(&self, ino: Ino) -> Result<InodeRecord> {
        self.get(&keys::inode(ino))?.ok_or(MetadataError::NotFound)
    }

    /// Like [`Self::inode`], but fails with `NotADirectory` for any other kind of inode.
    pub(super) fn directory(&self, ino: Ino) -> Result<InodeRecord> {
        let inode = self.inode(ino)?;
        match inode.kind {
            FileKind::Directory => Ok(inode),
            _ => Err(MetadataError::NotADirectory(ino)),
        }
    }

    pub(super) fn put_inode(&mut self, ino: Ino, inode: &InodeRecord) {
        self.put(keys::inode(ino), inode);
        // No backend is behind for lack of a change to an ignored inode.
        if inode.is_ignored {
            self.journal.unchanged.insert(ino.0);
        }
    }

    /// Returns the first key that starts with `prefix`.
    pub(super) fn first_key_with_prefix(&self, prefix: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.inner.key_page(prefix, &keys::end_of(prefix), 1)?.pop())
    }

    /// Returns all rows whose keys start with `prefix`.
    pub(super) fn below(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.inner.below(prefix)
    }
}

impl Database {
    /// Loads the counters. New dirty marks get `epoch`.
    pub(super) fn open(
        engine: Arc<dyn Engine>,
        epoch: u64,
        add_derived_rows: AddDerivedRows,
    ) -> Result<Arc<Self>> {
        let next = read_row(engine.as_ref(), keys::NEXT_INO)?.unwrap_or(Ino::ROOT.0 + 1);
        let commit_state = CommitState {
            coverage: Coverage::default(),
            stats: read_row(engine.as_ref(), keys::STATS)?.unwrap_or_default(),
            epoch,
            mark_cache: vec![MarkedInode::default(); MARK_CACHE_SLOTS],
            released: 0,
            has_requeued: false,
        };

        Ok(Arc::new(Self {
            engine,
            commit_state: Mutex::new(commit_state),
            journal: Mutex::default(),
            commits: AtomicU64::new(0),
            reserved_inos: Mutex::new(next..next),
            quotas: Quotas::default(),
            points: RwLock::default(),
            add_derived_rows,
            policy_pruner: RwLock::default(),
            voters: RwLock::default(),
            ignore_rules: RwLock::default(),
            uses_ignore_rules: AtomicBool::default(),
            hides_ignored: AtomicBool::default(),
        }))
    }

    /// Sets the voting stores of the volume's cluster, which [`Self::is_settled`] consults.
    pub fn set_voters(&self, voters: Vec<BackendId>) {
        *self.voters.write() = voters;
    }

    /// Returns whether a content would outlive this machine. Normally, one backend must have it. In
    /// a cluster whose nodes have voting stores, a majority of those stores must.
    pub fn is_settled(&self, record: &ContentRecord) -> bool {
        let voters = self.voters.read();
        if voters.is_empty() {
            return record.is_elsewhere();
        }
        let on_voters = record.good_copies().filter(|copy| voters.contains(&copy.backend));
        on_voters.count() > voters.len() / 2
    }

    /// Takes the commit lock.
    pub(super) fn lock(&self) -> MutexGuard<'_, CommitState> {
        self.commit_state.lock()
    }

    pub(super) fn journal(&self) -> MutexGuard<'_, Tracker> {
        self.journal.lock()
    }

    pub(super) fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Counts a commit that was made directly in the engine.
    pub(super) fn count_commit(&self) {
        self.commits.fetch_add(1, Ordering::Release);
    }

    /// Makes all earlier commits durable.
    pub fn persist(&self) -> Result<()> {
        self.engine.persist()
    }

    pub(super) fn snapshot(&self) -> Result<Box<dyn Reader + '_>> {
        self.engine.snapshot()
    }

    pub(super) fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Reads a committed row.
    pub(super) fn row<T: Stored>(&self, key: &[u8]) -> Result<Option<T>> {
        read_row(self.engine.as_ref(), key)
    }

    pub fn stats(&self) -> Stats {
        self.commit_state.lock().stats.clone()
    }

    /// Returns the number of commits since the volume was opened. While it is unchanged, so are the
    /// files and their pins.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::Acquire)
    }

    /// Returns the bytes of content that lost its last reference since the volume was opened.
    /// Garbage collection may reclaim them.
    pub fn released_bytes(&self) -> u64 {
        self.commit_state.lock().released
    }

    /// Returns whether a commit has queued an unreferenced content since the last call.
    pub(super) fn take_requeued(&self) -> bool {
        std::mem::take(&mut self.commit_state.lock().has_requeued)
    }

    /// Runs `body` in a transaction, retrying until it commits. After repeated conflicts the last
    /// attempt holds the commit lock throughout, which excludes all other commits. Engine
    /// backpressure is applied before taking the lock, never under it.
    pub(super) fn run<T>(&self, mut body: impl FnMut(&mut Tx<'_>) -> Result<T>) -> Result<T> {
        for _ in 0..OPTIMISTIC_ATTEMPTS {
            self.engine.admit()?;
            let mut transaction = self.begin()?;
            let Attempt { value, effects } = self.attempt(&mut transaction, &mut body)?;
            if self.commit(&mut self.commit_state.lock(), transaction, &effects)? == Commit::Done {
                return Ok(value);
            }
        }

        self.engine.admit()?;
        let mut commit_state = self.lock();
        self.run_locked(&mut commit_state, self.begin()?, body)
    }

    /// Like [`Self::run`], for changes that must pass only the given `checks`.
    pub(super) fn run_with<T>(
        &self,
        checks: Checks,
        mut body: impl FnMut(&mut Tx<'_>) -> Result<T>,
    ) -> Result<T> {
        self.run(|tx| {
            tx.checks = checks;
            tx.charges.forced = !checks.enforces_quotas();
            body(tx)
        })
    }

    /// Runs `body` once, in a transaction that began under the commit lock.
    pub(super) fn run_locked<T>(
        &self,
        commit_state: &mut CommitState,
        mut transaction: OpenTransaction<'_>,
        mut body: impl FnMut(&mut Tx<'_>) -> Result<T>,
    ) -> Result<T> {
        debug_assert!(self.commit_state.is_locked(), "the caller does not hold the commit lock");
        let Attempt { value, effects } = self.attempt(&mut transaction, &mut body)?;
        // The search for quotas may have failed to find a directory. Normally that means a
        // retry, but no commit can race with this attempt, so the directory was already missing.
        if let Some(directory) = effects.charges.missing_directory {
            return Err(detached_directory_error(directory));
        }
        self.commit(commit_state, transaction, &effects)?.require()?;
        Ok(value)
    }

    /// Inserts many rows, with no other writer of the same rows. The counters follow separately,
    /// so that the commit lock stays free for other bulk loads.
    pub(super) fn run_bulk(&self, mut body: impl FnMut(&mut Tx<'_>) -> Result<()>) -> Result<()> {
        let mut transaction = self.begin_bulk()?;
        let Attempt { effects, .. } = self.attempt(&mut transaction, &mut body)?;
        transaction.inner.commit()?.require()?;
        self.run(|tx| {
            tx.delta.clone_from(&effects.delta);
            Ok(())
        })
    }

    /// Begins a transaction of unlimited size, which need not see its own writes.
    pub(super) fn begin_bulk(&self) -> Result<OpenTransaction<'_>> {
        let quota_generation = self.quotas.generation();
        let points = self.restore_points();
        Ok(OpenTransaction { inner: self.engine.begin_bulk()?, quota_generation, points })
    }

    pub(super) fn begin(&self) -> Result<OpenTransaction<'_>> {
        let quota_generation = self.quotas.generation();
        let points = self.restore_points();
        Ok(OpenTransaction { inner: self.engine.begin()?, quota_generation, points })
    }

    /// Runs `body` once in `transaction`, without committing it.
    pub(super) fn attempt<T>(
        &self,
        transaction: &mut OpenTransaction<'_>,
        body: &mut impl FnMut(&mut Tx<'_>) -> Result<T>,
    ) -> Result<Attempt<T>> {
        let mut tx = Tx {
            db: self,
            inner: transaction.inner.as_mut(),
            delta: StatsDelta::default(),
            charges: Charges::default(),
            checks: Checks::All,
            marked: Vec::new(),
            journal: JournalEffects::default(),
            is_repair: false,
            trusted_since: TrustedSince::new(),
        };

        let value = body(&mut tx)?;
        if !tx.is_repair {
            (self.add_derived_rows)(&mut tx, &transaction.points)?;
        }

        let Tx { delta, charges, marked, journal, .. } = tx;
        Ok(Attempt { value, effects: SideEffects { delta, charges, marked, journal } })
    }

    /// Adds the dirty marks, quota usage and counters to `transaction`, and commits it. The state
    /// in memory changes only if the commit succeeds.
    pub(super) fn commit(
        &self,
        commit_state: &mut CommitState,
        transaction: OpenTransaction<'_>,
        effects: &SideEffects,
    ) -> Result<Commit> {
        let OpenTransaction { mut inner, quota_generation, points } = transaction;
        let SideEffects { delta, charges, marked, journal } = effects;
        // The body was run against the restore points and quotas of its beginning. If those have
        // changed, it may have kept the wrong versions or charged the wrong quotas.
        let has_stale_points = !marked.is_empty() && !Arc::ptr_eq(&points, &self.points.read());
        if has_stale_points || self.quotas.is_stale(quota_generation, charges) {
            return Ok(Commit::Conflict);
        }

        commit_state.put_marks(inner.as_mut(), marked);
        let pending_usage = self.quotas.prepare(charges, &mut |key, row| inner.put(key, row))?;

        // The counters row is written but never read in the transaction, so that updates to it do
        // not conflict.
        let stats = if delta.is_empty() { None } else { Some(commit_state.stats.plus(delta)) };
        if let Some(stats) = &stats {
            inner.put(keys::STATS, &encode(stats));
        }

        // The `COVERED` row says that the last journal record or checkpoint has every change to a
        // file. This commit may make that untrue.
        if self.journal.lock().is_covered() && journal.changes_files(marked) {
            inner.delete(keys::COVERED);
        }

        let commit = inner.commit()?;
        if commit == Commit::Done {
            self.journal.lock().committed(marked, journal);
            commit_state.cache_marks(marked);

            if let Some(stats) = stats {
                commit_state.stats = stats;
                commit_state.released += delta.released;
                commit_state.has_requeued |= delta.has_requeued;
                commit_state.coverage.apply(&delta.coverage, &delta.distrusted);
            }

            if let Some(pending_usage) = pending_usage {
                pending_usage.apply(charges);
            }
            self.commits.fetch_add(1, Ordering::Release);
        }

        Ok(commit)
    }

    /// Returns the next inode number that will be allocated.
    pub fn numbers_from(&self) -> Ino {
        Ino(self.reserved_inos.lock().start)
    }

    /// Continues the inode numbers at `next`, which the caller has stored.
    pub(super) fn restart_numbers(&self, next: u64) {
        *self.reserved_inos.lock() = next..next;
    }

    /// Returns the end of the reserved inode numbers.
    pub(super) fn numbers_end(&self) -> u64 {
        self.reserved_inos.lock().end
    }

    /// Allocates an inode number that this volume has never used.
    pub fn next_ino(&self) -> Result<Ino> {
        let mut reserved_inos = self.reserved_inos.lock();
        if reserved_inos.is_empty() {
            let end = reserved_inos.end + INO_BATCH;
            // The highest numbers are set apart for the frozen inodes of snapshots.
            if Ino(end).is_frozen() {
                return Err(MetadataError::Invalid("inode numbers are exhausted"));
            }
            self.store_reservation_end(end)?;
            *reserved_inos = reserved_inos.end..end;
        }

        let number = reserved_inos.start;
        reserved_inos.start += 1;
        Ok(Ino(number))
    }

    /// Keeps [`Self::next_ino`] from returning `ino`, which an earlier leader has allocated.
    pub fn reserve_ino(&self, ino: Ino) -> Result<()> {
        if ino.is_frozen() {
            return Err(MetadataError::Invalid("the inode number is reserved"));
        }
        let mut reserved_inos = self.reserved_inos.lock();
        if ino.0 < reserved_inos.start {
            return Ok(());
        }

        let end = reserved_inos.end.max(ino.0 + 1);
        self.store_reservation_end(end)?;
        *reserved_inos = ino.0 + 1..end;
        Ok(())
    }

    /// Stores that the inode numbers below `end` may be in use. The caller locks `reserved_inos`.
    fn store_reservation_end(&self, end: u64) -> Result<()> {
        let mut transaction = self.engine.begin()?;
        transaction.put(keys::NEXT_INO, &encode(&end));
        transaction.commit()?.require()
    }

    /// Sets the function that prunes a content record's set of policies when it grows too large.
    /// Only the first call has an effect.
    pub fn keep_strictest_by(&self, keep: KeepStrictest) {
        // Later callers pass an equivalent function.
        self.policy_pruner.write().get_or_insert(keep);
    }

    /// Undoes [`Self::keep_strictest_by`], so that its next call has an effect again.
    pub fn forget_strictest(&self) {
        self.policy_pruner.write().take();
    }

    pub(super) fn prune_policies(&self, policies: &mut Vec<u32>) {
        if let Some(keep) = self.policy_pruner.read().as_ref() {
            keep(policies);
        }
    }

    /// Returns whether transactions must account for quotas.
    pub fn has_quotas(&self) -> bool {
        self.quotas.generation() > 0
    }

    pub(crate) fn ignore_rules(&self) -> &RwLock<RuleSet> {
        &self.ignore_rules
    }

    pub(crate) fn uses_ignore_rules(&self) -> bool {
        self.uses_ignore_rules.load(Ordering::Acquire)
    }

    pub(crate) fn note_ignore_rules(&self) {
        self.uses_ignore_rules.store(true, Ordering::Release);
    }

    /// Compiles the ignore rules, from rows that were just opened or loaded.
    pub(super) fn load_ignore_rules(&self) -> Result<()> {
        let rules = RuleSet::load(self.engine.as_ref())?;
        if rules.is_in_use() {
            self.note_ignore_rules();
        }
        *self.ignore_rules.write() = rules;
        Ok(())
    }

    /// Sets whether lookups, listings and views omit ignored entries, as those of a follower do.
    pub fn hide_ignored(&self, is_hidden: bool) {
        self.hides_ignored.store(is_hidden, Ordering::Release);
    }

    pub(crate) fn hides_ignored(&self) -> bool {
        self.uses_ignore_rules() && self.hides_ignored.load(Ordering::Acquire)
    }

    /// Returns the restore points as of the latest commit.
    pub(crate) fn restore_points(&self) -> Arc<Points> {
        Arc::clone(&self.points.read())
    }

    /// Reads the restore points into memory, from rows that were just opened or loaded.
    pub(super) fn load_points(&self) -> Result<()> {
        *self.points.write() = Arc::new(Points::load(self.engine.snapshot()?.as_ref())?);
        Ok(())
    }

    /// Changes the restore points while no other transaction commits. A transaction in progress
    /// that changes checkpointed rows then conflicts, and is retried.
    pub(super) fn edit_points<T>(
        &self,
        mut edit: impl FnMut(&mut Tx<'_>, &mut Points, &Stats) -> Result<T>,
    ) -> Result<T> {
        self.engine.admit()?;
        let mut state = self.lock();
        let stats = state.stats.clone();
        let mut points = Points::clone(&self.restore_points());
        let value =
            self.run_locked(&mut state, self.begin()?, |tx| edit(tx, &mut points, &stats))?;
        *self.points.write() = Arc::new(points);
        Ok(value)
    }
}

/// An engine transaction, with the quota generation and the restore points of its beginning.
pub(crate) struct OpenTransaction<'e> {
    inner: Box<dyn Transaction + 'e>,
    /// Changes whenever a quota is added or removed, but not when only its limits change.
    quota_generation: u64,
    points: Arc<Points>,
}

/// The outcome of running a transaction's body once, before the commit.
pub(super) struct Attempt<T> {
    /// The value that the body returned.
    pub value: T,
    pub effects: SideEffects,
}

/// The changes that a transaction makes in addition to its rows.
pub(crate) struct SideEffects {
    delta: StatsDelta,
    charges: Charges,
    marked: Vec<Vec<u8>>,
    journal: JournalEffects,
}

/// Reads and decodes the latest committed value of `key`.
pub(super) fn read_row<T: Stored>(engine: &dyn Engine, key: &[u8]) -> Result<Option<T>> {
    engine.get(key)?.map(|value| decode(key, &value)).transpose()
}
