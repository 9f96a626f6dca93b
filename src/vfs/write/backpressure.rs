//! Slows writers down to the speed of the uploads when a cache is about to fill its disk.
//!
//! When the local store is a cache, the evictor frees space in passes. It can only evict data that
//! is committed, uploaded and verified, so even a file that is still being written has to be
//! committed to make space.
//!
//! Writers therefore wait in *rounds*. A round commits the dirty files, and ends once the work that
//! was queued at its start is done and the evictor has run again. Several rounds that free nothing
//! are a *stall*, after which writes go on until the disk is full.
//!
//! A store that is a replica evicts nothing. Its writers wait for garbage collection instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Step;
use cairnfs_base::types::Cid;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Database, Tree};
use cairnfs_replication::Replicator;
use cairnfs_store::LocalStore;
use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{self, Receiver};

use super::commit_queue::{CommitOutcome, CommitQueue};
use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::locks::FileLocks;
use crate::error::VfsError;
use crate::node::{Node, NodeTable};
use crate::shared::Shared;

/// The number of rounds that may free nothing before writes go on. It is enough to commit, upload,
/// request a verification, verify and evict.
const MAX_ROUNDS: u32 = 6;
/// A round ends after this long if the evictor does not respond.
const EVICTOR_DEADLINE: Duration = Duration::from_mins(2);
/// After a stall, writes do not wait again for this long, unless an upload succeeds.
const STALL_PAUSE: Duration = Duration::from_secs(30);
/// The time for which writes wait for a failing backend to return. They do so once per outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(1);
/// The pause before a write checks again whether the cache has freed disk space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(25);

#[derive(Default)]
struct State {
    /// The current round, or `None` while no writer waits.
    round: Option<Round>,
    /// The most recent stall.
    stall: Option<Stall>,
}

/// The end of a wait that freed nothing.
struct Stall {
    since: Instant,
    /// The total of uploaded bytes when the wait ended.
    bytes_sent: u64,
}

/// The rounds since the store last shrank.
#[derive(Clone, Copy)]
struct Streak {
    rounds: u32,
    /// The smallest size of the store during these rounds.
    least_used_bytes: u64,
    /// When the first of these rounds began.
    started: Instant,
}

/// The round that writers are waiting for.
struct Round {
    /// The rounds since the store last shrank, including this one.
    streak: Streak,
    /// The commits that this round has requested and that have not ended.
    commits: Vec<Receiver<CommitOutcome>>,
    /// The root CIDs that were in the replication queue when the round began, and are not known to
    /// be done.
    queued: Vec<Cid>,
    /// When the round's commits or uploads were last seen in progress.
    last_busy_at: Instant,
    /// The number of passes that the evictor had made at `last_busy_at`.
    passes: u64,
}

component! {
    /// The wait for eviction, which all writers share.
    pub(crate) struct Backpressure(shared: &Shared, base: &Base) {
        /// Set while the disk is short of space. Otherwise a write need not lock `state`.
        is_waiting: AtomicBool = AtomicBool::default(),
        state: Mutex<State> = Mutex::default(),
        db: Arc<Database> = Arc::clone(&shared.namespace.db),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        commit_queue: Arc<CommitQueue> = Arc::clone(&shared.commit_queue),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
    }
}

impl Backpressure {
    /// Returns whether storing `bytes` would leave a cache's disk too full.
    pub fn is_short_of_disk(&self, bytes: u64) -> Result<bool, VfsError> {
        Ok(self.store.is_short_of_disk(bytes, self.budget.owed_bytes())?)
    }

    /// Fails if `bytes` do not fit on the disk, allowing for its reserve and for the space that the
    /// commits of earlier writes will need.
    pub fn admit(&self, bytes: u64) -> Result<(), VfsError> {
        Ok(self.store.admit(bytes, self.budget.owed_bytes())?)
    }

    /// Returns whether a write of `bytes` should wait for eviction. The waiting writer polls this
    /// method, which also starts the next round when the current one has ended.
    pub fn awaits_eviction(&self, bytes: u64) -> Result<bool, VfsError> {
        if self.store.budget().is_none() {
            let owed = self.budget.owed_bytes();
            return Ok(self.store.awaits_collection(bytes, owed, || self.db.released_bytes())?);
        }

        if !self.is_short_of_disk(bytes)? {
            if bytes > 0 && self.is_waiting.swap(false, Ordering::Relaxed) {
                self.state.lock().round = None;
            }
            return Ok(false);
        }

        self.is_waiting.store(true, Ordering::Relaxed);
        let mut state = self.state.lock();
        let bytes_sent = self.replicator.progress().bytes_sent;
        // Waiting has recently freed nothing, and nothing was uploaded since.
        if let Some(stall) = &state.stall
            && stall.since.elapsed() < STALL_PAUSE
            && stall.bytes_sent == bytes_sent
        {
            return Ok(false);
        }

        let passes = self.store.request_eviction();
        let used_bytes = self.store.usage()?.used_bytes;

        // A round that has freed nothing extends its streak. Otherwise a new streak begins.
        let mut streak =
            Streak { rounds: 1, least_used_bytes: used_bytes, started: Instant::now() };
        if let Some(round) = &mut state.round {
            if self.poll_round(round, passes) {
                return Ok(true);
            }
            if used_bytes >= round.streak.least_used_bytes {
                streak = Streak { rounds: round.streak.rounds + 1, ..round.streak };
            }
        }

        if streak.rounds > MAX_ROUNDS && !self.should_wait_for_backend(&state, streak, bytes_sent) {
            tracing::warn!("the cache's disk is nearly full, and nothing can be evicted");
            let stall = Stall { since: Instant::now(), bytes_sent };
            *state = State { round: None, stall: Some(stall) };
            return Ok(false);
        }

        let queued = self.replicator.machine().queues().lock().all_in_hand();
        let commits = self.commit_dirty_files();
        state.round = Some(Round { streak, commits, queued, last_busy_at: Instant::now(), passes });
        Ok(true)
    }

    /// Drops the finished work from a round, and returns whether the round goes on. `passes` is the
    /// number of the evictor's passes so far.
    fn poll_round(&self, round: &mut Round, passes: u64) -> bool {
        let queues = self.replicator.machine().queues().lock();
        while round.queued.pop_if(|root| !queues.is_busy(root)).is_some() {}
        drop(queues);

        // A failed commit counts as finished. Its error is reported through its own file.
        round.commits.retain_mut(|commit| commit.try_recv() == Err(TryRecvError::Empty));
        if !round.commits.is_empty() || !round.queued.is_empty() || self.locks.has_busy_files() {
            round.last_busy_at = Instant::now();
            round.passes = passes;
        }

        // The round needs one whole pass of the evictor after its work. It waits for two, since the
        // first may have begun while the work was still running.
        passes < round.passes + 2 && round.last_busy_at.elapsed() < EVICTOR_DEADLINE
    }

    /// Returns whether the rounds go on beyond [`MAX_ROUNDS`], because a backend may come back.
    fn should_wait_for_backend(&self, state: &State, streak: Streak, bytes_sent: u64) -> bool {
        let is_new_outage = state.stall.as_ref().is_none_or(|stall| stall.bytes_sent != bytes_sent);
        // Once the rounds have been extended for a backend, an empty replication queue does not end
        // them, because the uploads must also be verified before anything is evicted.
        let has_waited_for_backend = streak.rounds > MAX_ROUNDS + 1;
        is_new_outage
            && streak.started.elapsed() < OUTAGE_TIMEOUT
            && (has_waited_for_backend || self.db.stats().queued > 0)
    }

    /// Requests a commit of each dirty file that has a name. This waits for no file's lock, because
    /// the caller may hold one.
    fn commit_dirty_files(&self) -> Vec<Receiver<CommitOutcome>> {
        let is_dirty = |node: &&Arc<Node>| {
            node.pending.get().is_some()
                && !self.tree.inode(node.ino).is_ok_and(|record| record.nlink == 0)
        };
        let commit = |node| {
            let (waiter, outcome) = oneshot::channel();
            self.commit_queue.push(node, Some(waiter));
            outcome
        };
        self.nodes.all().iter().filter(is_dirty).map(commit).collect()
    }

    /// Runs `write`, which needs `bytes` of disk space, unless it should wait for eviction. In that
    /// case, returns the wait after which the caller tries again.
    pub fn throttle<T>(
        &self,
        bytes: u64,
        write: impl FnOnce() -> Result<T, VfsError>,
    ) -> Result<Step<T, VfsError>, VfsError> {
        if self.awaits_eviction(bytes)? {
            return Ok(Step::wait(async {
                tokio::time::sleep(SPACE_POLL_INTERVAL).await;
                Ok(())
            }));
        }
        write().map(Step::Done)
    }
}
