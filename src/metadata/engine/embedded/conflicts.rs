//! Conflict detection for optimistic transactions.
//!
//! fjall's optimistic transactions retain the write set of every commit while any snapshot is open,
//! and scan all of them on each commit. While a checkpoint reads a large volume, commits therefore
//! slow down and each adds a kilobyte of memory (measured: 1 GiB for a million files created during
//! two checkpoints). This detector retains write sets only for running transactions, which are
//! short.
//!
//! Three rules make transactions serializable in commit order:
//! - Commits are validated and applied one at a time, under one lock.
//! - Snapshots are taken under the same lock, so each sees a prefix of the commits.
//! - A write set is retained while any transaction that did not see it is running. A transaction
//!   that missed an evicted write set conflicts.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use fjall::Slice;
use parking_lot::Mutex;

use super::versioned_rows::{LATEST, VersionedRows};
use crate::engine::traits::Commit;

/// Maximum bytes of retained write sets. A transaction slow enough to exceed this must retry.
const MAX_RETAINED_BYTES: usize = 8 << 20;
/// Memory used by a retained commit in addition to its rows.
const COMMIT_OVERHEAD_BYTES: usize = 1024;

/// The keys and ranges that a transaction has read.
#[derive(Default)]
pub(super) struct ReadSet {
    /// Keys read, including those that did not exist.
    pub keys: VersionedRows,
    /// Half-open ranges scanned. The whole range counts even if the scan stopped early.
    pub ranges: Vec<Range<Slice>>,
}

impl ReadSet {
    /// Returns whether `written` overlaps this read set. Iterates over the smaller key set, so that
    /// a create that races with a commit of hundreds of files holds the lock only for its own few
    /// keys.
    fn intersects(&self, written: &VersionedRows) -> bool {
        let (smaller, larger) = if self.keys.len() <= written.len() {
            (&self.keys, written)
        } else {
            (written, &self.keys)
        };
        let is_written = |Range { start, end }: &Range<Slice>| {
            written.iter().any(|(key, _)| (&**start..&**end).contains(&key))
        };
        smaller.iter().any(|(key, _)| larger.get(key, LATEST).is_some())
            || self.ranges.iter().any(is_written)
    }
}

/// The rows that one commit wrote.
struct WriteSet {
    /// The position of the commit among all commits, starting at 1.
    number: u64,
    rows: Arc<VersionedRows>,
    /// The size that this write set counts toward [`MAX_RETAINED_BYTES`].
    bytes: usize,
}

/// The recent commits and the running transactions, which the detector's lock protects.
#[derive(Default)]
struct State {
    /// Number of commits so far. Failed writes count too, because they may be partially applied.
    commits: u64,
    /// Write sets that some running transaction has not seen, oldest first.
    written: VecDeque<WriteSet>,
    /// Total size of `written`.
    bytes: usize,
    /// The newest commit that was evicted although a transaction may not have seen it.
    evicted_through: u64,
    /// Number of running transactions, keyed by the commit count of their snapshot.
    running: BTreeMap<u64, usize>,
}

/// Tracks running transactions and the commits concurrent with them.
#[derive(Default)]
pub(super) struct ConflictDetector {
    state: Mutex<State>,
}

/// A running transaction. Dropping it ends the transaction.
pub(super) struct ActiveTransaction<'c> {
    conflicts: &'c ConflictDetector,
    /// The number of commits that the transaction's snapshot includes.
    snapshot_commits: u64,
}

impl ConflictDetector {
    /// Begins a transaction on the snapshot that `take_snapshot` returns.
    pub fn begin<S>(&self, take_snapshot: impl FnOnce() -> S) -> (ActiveTransaction<'_>, S) {
        let mut state = self.state.lock();
        let snapshot = take_snapshot();
        let snapshot_commits = state.commits;
        *state.running.entry(snapshot_commits).or_default() += 1;
        drop(state);
        (ActiveTransaction { conflicts: self, snapshot_commits }, snapshot)
    }

    /// Runs a commit that is too large to track. All running transactions will conflict.
    pub fn commit_exclusively<T>(&self, write: impl FnOnce() -> T) -> T {
        let mut state = self.state.lock();
        state.commits += 1;
        state.evicted_through = state.commits;
        write()
    }

    /// Takes a snapshot while nothing is being committed.
    pub fn between_commits<S>(&self, take_snapshot: impl FnOnce() -> S) -> S {
        let _state = self.state.lock();
        take_snapshot()
    }
}

impl State {
    /// Returns whether a commit after the first `snapshot_commits` may have changed any of `reads`.
    fn has_conflict(&self, snapshot_commits: u64, reads: &ReadSet) -> bool {
        let unseen = self.written.partition_point(|written| written.number <= snapshot_commits);
        snapshot_commits < self.evicted_through
            || self.written.range(unseen..).any(|written| reads.intersects(&written.rows))
    }

    fn record_commit(&mut self, rows: &Arc<VersionedRows>) {
        self.commits += 1;
        // No other transaction is running, so the write set is not needed.
        if self.running.values().sum::<usize>() <= 1 {
            return;
        }

        debug_assert!(
            self.written.back().is_none_or(|last| last.number < self.commits),
            "write sets are out of order"
        );
        let bytes = rows.bytes() + COMMIT_OVERHEAD_BYTES;
        self.bytes += bytes;
        self.written.push_back(WriteSet { number: self.commits, rows: Arc::clone(rows), bytes });
        while self.bytes > MAX_RETAINED_BYTES
            && let Some(oldest) = self.written.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.evicted_through = self.evicted_through.max(oldest.number);
        }
    }

    /// Forgets a transaction that began after `snapshot_commits` commits.
    fn end(&mut self, snapshot_commits: u64) {
        if let Some(count) = self.running.get_mut(&snapshot_commits) {
            *count -= 1;
            if *count == 0 {
                self.running.remove(&snapshot_commits);
            }
        }

        // Drop the write sets that every running transaction has in its snapshot.
        let oldest = self
            .running
            .first_key_value()
            .map_or(u64::MAX, |(snapshot_commits, _)| *snapshot_commits);
        while let Some(obsolete) = self.written.pop_front_if(|written| written.number <= oldest) {
            self.bytes -= obsolete.bytes;
        }
    }
}

impl ActiveTransaction<'_> {
    /// Applies `rows` with `write`, serialized with all other commits. Returns a conflict, without
    /// writing, if anything in `reads` has changed since the transaction began.
    pub fn commit<E>(
        self,
        reads: &ReadSet,
        rows: VersionedRows,
        write: impl FnOnce(&VersionedRows) -> Result<(), E>,
    ) -> Result<Commit, E> {
        let rows = Arc::new(rows);
        let mut state = self.conflicts.state.lock();
        if state.has_conflict(self.snapshot_commits, reads) {
            drop(state);
            return Ok(Commit::Conflict);
        }

        // Record the commit first: a write that fails or panics may be partially applied.
        state.record_commit(&rows);
        write(&rows)?;
        drop(state);
        Ok(Commit::Done)
    }
}

impl Drop for ActiveTransaction<'_> {
    fn drop(&mut self) {
        self.conflicts.state.lock().end(self.snapshot_commits);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(keys: &[&str]) -> VersionedRows {
        let mut rows = VersionedRows::default();
        keys.iter().for_each(|key| rows.put((key.as_bytes(), None)));
        rows
    }

    fn commit(running: ActiveTransaction<'_>, reads: &[&str], writes: &[&str]) -> bool {
        let reads = ReadSet { keys: rows(reads), ranges: Vec::new() };
        running.commit(&reads, rows(writes), |_| Ok::<(), ()>(())).unwrap() == Commit::Done
    }

    #[test]
    fn only_changed_reads_conflict() {
        let conflicts = ConflictDetector::default();
        let one = conflicts.begin(|| ()).0;
        let two = conflicts.begin(|| ()).0;
        let three = conflicts.begin(|| ()).0;
        assert!(commit(one, &["a"], &["a", "b"]));
        assert!(!commit(two, &["b"], &["c"]));
        assert!(commit(three, &["c"], &["a"]), "blind writes do not conflict");
        let after = conflicts.begin(|| ()).0;
        assert!(commit(after, &["a", "b"], &["a"]), "earlier commits do not conflict");
    }

    #[test]
    fn range_conflicts_only_with_keys_inside() {
        let conflicts = ConflictDetector::default();
        let reads = ReadSet { keys: rows(&[]), ranges: vec!["b".into().."d".into()] };
        for (written, overlaps) in [("a", false), ("b", true), ("cc", true), ("d", false)] {
            let reader = conflicts.begin(|| ()).0;
            let writer = conflicts.begin(|| ()).0;
            assert!(commit(writer, &[], &[written]));
            let outcome = reader.commit(&reads, rows(&["x"]), |_| Ok::<(), ()>(())).unwrap();
            assert_eq!(outcome == Commit::Conflict, overlaps, "{written}");
        }
    }

    #[test]
    fn history_is_pruned_after_oldest_transaction() {
        let conflicts = ConflictDetector::default();
        for _ in 0..100 {
            let one = conflicts.begin(|| ()).0;
            let two = conflicts.begin(|| ()).0;
            assert!(commit(one, &[], &["a"]));
            drop(two);
        }
        let state = conflicts.state.lock();
        assert!(state.written.is_empty() && state.running.is_empty());
    }

    #[test]
    fn failed_write_counts_as_partial_write() {
        let conflicts = ConflictDetector::default();
        let [one, two, three] = std::array::from_fn(|_| conflicts.begin(|| ()).0);
        assert!(one.commit(&ReadSet::default(), rows(&["a"]), |_| Err(())).is_err());
        assert!(!commit(two, &["a"], &["b"]));
        let panics = || three.commit::<()>(&ReadSet::default(), rows(&["a"]), |_| panic!("torn"));
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(panics)).unwrap_err();
        assert!(commit(conflicts.begin(|| ()).0, &["a"], &["a"]), "no lock is left behind");
        assert!(conflicts.state.lock().written.is_empty());
    }

    #[test]
    fn transaction_older_than_history_conflicts() {
        let conflicts = ConflictDetector::default();
        let old = conflicts.begin(|| ()).0;
        let idle = conflicts.begin(|| ()).0;
        let long = "n".repeat(1 << 20);
        for _ in 0..100 {
            assert!(commit(conflicts.begin(|| ()).0, &["b"], &[&long]));
            assert!(conflicts.state.lock().bytes <= MAX_RETAINED_BYTES);
        }

        let young = conflicts.begin(|| ()).0;
        assert!(!commit(old, &["a"], &["a"]), "the write history was discarded");
        assert!(commit(young, &["a"], &["a"]));
        drop(idle);
        let state = conflicts.state.lock();
        assert!(state.written.is_empty() && state.bytes == 0);
    }
}
