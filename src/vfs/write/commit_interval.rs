//! The commit interval: bounds the loss of data that no program has synced. See
//! `src/docs/design/writes.md`.
//!
//! The kernel does not pass `sync` on to FUSE, so a timer does its work. Each tick
//!
//! 1. flushes the staging of every file that has been dirty for most of the interval, as `fsync`
//!    does when it need not wait for a backend. Nothing is hashed;
//! 2. queues a commit of every file that has been dirty for the longer replication interval. A
//!    commit hashes the changed blocks only. Scattered changes go into the journal instead;
//! 3. flushes the metadata's write-ahead log.
//!
//! A tick of an idle volume does no I/O. A failure is latched, and the file's handles report it at
//! their next write or sync.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;

use super::commit::Committer;
use super::commit_timer::{CommitIntervals, CommitTimer, TICKS_PER_INTERVAL};
use super::pending::{Changes, MAX_AMPLIFICATION};
use super::staged::Flusher;
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::policies::Policies;
use crate::error::VfsError;
use crate::journal::patch::Patcher;
use crate::node::{Node, NodeTable};
use crate::options::VfsOptions;
use crate::shared::Shared;

/// The age in ticks at which a change is flushed. The flush starts between the third and the fourth
/// tick after the change, which leaves one tick for the disk. Files that are closed sooner cost no
/// extra flush.
const FLUSH_AFTER_TICKS: u32 = 3;
/// The time for which a tick waits for a file's lock. A write holds that lock only briefly. A
/// commit holds it longer, but makes the file durable itself.
const LOCK_WAIT: Duration = Duration::from_millis(100);

/// A file is committed once this many bytes have been written to it, even if it needs no copies.
/// That bounds the memory for its checksums, and the data that a mount verifies after a crash.
const MAX_STAGED_BYTES: u64 = 8 << 30;

/// Changes to files that are neither committed nor journaled, and therefore on no backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Uncommitted {
    pub files: u64,
    /// The bytes written, counting at most the size of each file.
    pub bytes: u64,
    /// The age of the oldest of the changes.
    pub oldest: Duration,
    /// The longest time that one of the files has been closed.
    pub oldest_closed: Duration,
    /// Files that need copies and are still uncommitted long after the replication interval.
    pub overdue: u64,
    /// An `fsync` has acknowledged some of the changes.
    pub acknowledged: bool,
}

/// A dirty file, with a snapshot of its pending changes.
struct DirtyFile {
    node: Arc<Node>,
    changes: Changes,
}

component! {
    /// Flushes and commits the files that stay dirty.
    pub(crate) struct IntervalFlush(
        shared: &Shared,
        base: &Base,
        flusher: &Arc<Flusher>,
        committer: &Arc<Committer>,
        patcher: &Arc<Patcher>,
    ) {
        commit_timer: CommitTimer = CommitTimer::default(),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        flusher: Arc<Flusher> = Arc::clone(flusher),
        committer: Arc<Committer> = Arc::clone(committer),
        patcher: Arc<Patcher> = Arc::clone(patcher),
    }
}

impl IntervalFlush {
    /// Starts the timer's thread, which ends when the filesystem is closed or dropped.
    pub fn start(self: &Arc<Self>, intervals: CommitIntervals) -> std::io::Result<()> {
        if self.options.read_only {
            return Ok(());
        }

        let weak = Arc::downgrade(self);
        let tick = move || {
            let flush = weak.upgrade()?;
            Some(flush.commit_tick(intervals, flush.clock.instant()))
        };
        self.commit_timer.start(intervals, tick)
    }

    /// Stops the timer without a last commit.
    pub fn stop(&self) {
        self.commit_timer.stop();
    }

    /// Does the work of one tick. The failure of one file is latched in that file, and does not
    /// stop the others.
    pub fn commit_tick(&self, intervals: CommitIntervals, now: Instant) -> Result<(), VfsError> {
        let flush_age = intervals.local / TICKS_PER_INTERVAL * FLUSH_AFTER_TICKS;
        let mut persisted_at = self.clock.instant();
        for DirtyFile { node, changes } in self.dirty_files() {
            if changes.unflushed_since.is_some_and(|since| now - since >= flush_age) {
                self.flush_file(&node, &changes);
            }
            if let Some(mut state) = node.state.try_write()
                && let Some(staging) = state.staging_mut()
            {
                staging.close_tag();
            }

            if changes.age(now) >= intervals.replication && !changes.commit_queued {
                self.replicate_file(&node, &changes, now);
            }
            if changes.written >= MAX_STAGED_BYTES && !changes.commit_queued {
                self.commit_unless_scattered(&node, &changes);
            }

            // Flushing thousands of files takes long, so flush the metadata in between as well.
            if self.clock.instant() - persisted_at >= intervals.local / TICKS_PER_INTERVAL {
                self.flusher.persist()?;
                persisted_at = self.clock.instant();
            }
        }

        self.flusher.persist()
    }

    /// Returns the dirty files that have a name. A crash deletes the others anyway.
    fn dirty_files(&self) -> impl Iterator<Item = DirtyFile> + use<> {
        self.nodes.all().into_iter().filter_map(|node| {
            let changes = node.pending.get()?;
            let record = node.row();
            // `written` counts an overwritten byte again, so it can exceed the size.
            let changes = Changes { written: changes.written.min(record.size), ..changes };
            (record.nlink > 0).then_some(DirtyFile { node, changes })
        })
    }

    /// Starts replicating a file's changes if its policy needs copies: through the journal if that
    /// is cheaper, and otherwise by a commit.
    fn replicate_file(&self, node: &Arc<Node>, changes: &Changes, now: Instant) {
        if !self.policies.needs_copies(node) {
            return;
        }

        let is_left_in_journal = self.try_leave_in_journal(node, changes, now);
        if !is_left_in_journal {
            node.pending.update(|changes| changes.commit_queued = true);
            self.committer.commit_later(node);
        }
    }

    /// Queues a file's commit, unless that would rewrite much more than has been written.
    fn commit_unless_scattered(&self, node: &Arc<Node>, changes: &Changes) {
        let Some(state) = node.state.try_read() else { return };
        let Some(staging) = state.staging() else { return };
        let commit_bytes = changes.written + staging.owed_bytes();
        drop(state);

        if commit_bytes <= changes.written.saturating_mul(MAX_AMPLIFICATION) {
            node.pending.update(|changes| changes.commit_queued = true);
            self.committer.commit_later(node);
        }
    }

    /// Tries to put a file's changes into the journal. Returns false if it must be committed
    /// instead.
    fn try_leave_in_journal(&self, node: &Node, changes: &Changes, now: Instant) -> bool {
        self.patcher.defer_seal(node, changes, now).unwrap_or_else(|error| {
            tracing::warn!(ino = %node.ino, %error, "cannot journal a file; committing it");
            false
        })
    }

    /// Makes a file's staged data durable, unless the file is busy. A failure is latched in the
    /// file.
    fn flush_file(&self, node: &Node, changes: &Changes) {
        if node.is_busy() {
            return;
        }
        let Some(mut state) = node.state.try_write_for(LOCK_WAIT) else { return };
        if !state.is_dirty() || state.record().nlink == 0 {
            return;
        }

        // Changes that fit into the file's metadata record become durable with that record.
        let needs_sync = state.staging().is_some_and(|staging| !staging.fits_record());
        let synced = if needs_sync { self.flusher.sync_staging(node, &mut state) } else { Ok(()) };
        let recorded = synced.and_then(|()| self.flusher.record_staged(node, &mut state));
        self.budget.account_dirty_bytes(&mut state);

        // Every tick tries again, but only the first failure is reported.
        if let Err(error) = recorded
            && !changes.flush_failed
        {
            tracing::error!(
                ino = %node.ino,
                %error,
                "cannot flush an open file; its bytes are kept"
            );
            node.failures.lock().add(error.errno(), error.to_string());
            node.pending.update(|changes| changes.flush_failed = true);
        }
    }

    /// Returns the totals of the changes that no backend has yet, for the status.
    pub fn uncommitted(&self) -> Uncommitted {
        self.uncommitted_at(self.clock.instant(), self.commit_timer.intervals())
    }

    /// Like [`Self::uncommitted`], at the time `now`. Without `intervals`, no file is overdue.
    pub fn uncommitted_at(&self, now: Instant, intervals: Option<&CommitIntervals>) -> Uncommitted {
        let overdue_age = match intervals {
            Some(intervals) => (intervals.replication + intervals.local) * 2,
            None => Duration::MAX,
        };

        let mut total = Uncommitted::default();
        for DirtyFile { node, changes } in self.dirty_files() {
            if changes.journaled || node.row().is_ignored {
                continue;
            }

            total.files += 1;
            total.bytes += changes.written;
            total.acknowledged |= changes.acknowledged;
            total.oldest = total.oldest.max(changes.age(now));
            if let Some(closed) = changes.closed {
                total.oldest_closed =
                    total.oldest_closed.max(now.saturating_duration_since(closed));
            }
            if changes.age(now) > overdue_age && self.policies.needs_copies(&node) {
                total.overdue += 1;
            }
        }

        total
    }
}
