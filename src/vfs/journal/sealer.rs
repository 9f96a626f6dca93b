//! The journal's background work: committing journaled files, and dropping obsolete patches.
//!
//! Closed files are sealed in batches, so that their blocks are uploaded in the same packs. Open
//! ones are left to the commit timer. Both wait until sealing is worth its bytes. A chain is
//! *released* once the sealed content is replicated. The next checkpoint then makes its records
//! obsolete.
//!
//! The same thread writes a record for the changes that no caller has synced, and a checkpoint for
//! the backends that have no journal.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Clock, Shutdown, Worker, failpoint};
use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Chain, Chains, RecordSource, Tree};
use cairnfs_replication::{Checkpointer, Journal, Replicator};

use crate::base::Base;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::error::Result;
use crate::node::{Node, NodeTable};
use crate::shared::Shared;
use crate::write::commit::{ClosedFiles, Committer};
use crate::write::commit_queue::CommitQueue;
use crate::write::pending::Changes;

/// The interval between two rounds of the background work.
const TICK: Duration = Duration::from_millis(250);
/// Closed files are sealed when none has been closed for this long, or when they reach one of the
/// three limits below.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
const MAX_BATCH_AGE: Duration = Duration::from_secs(10);
const MAX_BATCH_FILES: usize = 1024;
const MAX_BATCH_BYTES: u64 = 8 << 20;
/// The shortest interval between checkpoints that only serve to shorten the journal, or to supply
/// a backend that has missed some of its records or has no journal.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which an admin request waits for closed files to be sealed and replicated.
const SEAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The occasion for releasing chains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReleaseCause {
    /// Routine work. A chain stays until the sealed content has its target number of copies, or as
    /// many as the reachable backends can hold.
    Cleanup,
    /// A sync is about to report newer content as durable. A chain that lacks some of that
    /// content's changes must be released, or a recovery might return to the chain's older state.
    Acknowledgement,
}

component! {
    /// Ends the journal chains of files.
    pub(crate) struct Sealer(shared: &Shared, base: &Base, committer: &Arc<Committer>) {
        /// A wait for the sealing of closed files has timed out.
        sealing_is_slow: AtomicBool = AtomicBool::default(),
        /// A backend needs a checkpoint, because it lacks the patches of a released chain or the
        /// name of a closed file.
        is_checkpoint_due: AtomicBool = AtomicBool::default(),
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        record_source: Arc<RecordSource> = Arc::clone(&shared.namespace.journal),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        checkpointer: Arc<Checkpointer> = Arc::clone(&shared.checkpointer),
        journal: Arc<Journal> = Arc::clone(&shared.journal),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        commit_queue: Arc<CommitQueue> = Arc::clone(&shared.commit_queue),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        committer: Arc<Committer> = Arc::clone(committer),
    }
}

impl Sealer {
    /// Starts the thread, which ends on `shutdown`.
    pub fn start(self: &Arc<Self>, shutdown: Shutdown) -> std::io::Result<()> {
        let weak = Arc::downgrade(self);
        let activity = self.replicator.registry().activity().clone();
        let clock = Arc::clone(&self.clock);
        Worker::new("cairn-seal").run(move || {
            let mut last_checkpoint = clock.instant();
            let mut was_failing = false;
            while !activity.pause(&shutdown, TICK) {
                let Some(sealer) = weak.upgrade() else { return };
                if sealer.commit_queue.is_stopped() {
                    return;
                }

                let result = sealer.seal_tick(&mut last_checkpoint);
                if let Err(error) = &result
                    && !was_failing
                {
                    tracing::error!(%error, "cannot update the journal; retrying");
                }
                was_failing = result.is_err();
            }
        })
    }

    /// Does one round of the background work: queues the files that are due for sealing, releases
    /// chains, and writes a checkpoint or a record if one is due.
    fn seal_tick(&self, last_checkpoint: &mut Instant) -> Result<()> {
        let chains = self.chains.all();
        let must_trim_journal = self.journal.is_large() && self.may_checkpoint(*last_checkpoint);
        let seal_all = self.journal.take_interrupted() || must_trim_journal;

        let mut nodes: Vec<_> = chains.keys().filter_map(|ino| self.nodes.get(*ino)).collect();
        if !seal_all {
            nodes.retain(|node| self.awaits_seal(node, &chains));
        }
        if seal_all || self.is_batch_due(&nodes) {
            for node in &nodes {
                node.pending.update(|changes| changes.commit_queued = true);
                self.committer.commit_later(node);
            }
        }

        if chains.is_empty() {
            self.sealing_is_slow.store(false, Ordering::Relaxed);
        }
        self.release_chains(chains, ReleaseCause::Cleanup)?;

        let must_fill_gap = self.may_checkpoint(*last_checkpoint)
            && self.is_checkpoint_due.swap(false, Ordering::Relaxed);
        let must_send_names = self.may_checkpoint(*last_checkpoint)
            && self.journal.is_bypassed_by_a_backend()
            && self.checkpointer.has_unwritten_file_changes()?;
        if must_send_names {
            self.commit_closed_files();
        }
        if seal_all || must_fill_gap || must_send_names {
            *last_checkpoint = self.clock.instant();
            self.checkpointer.write_local()?;
        }

        self.record_if_due()
    }

    /// Returns whether a closed file belongs in the next batch. `chains` has those of all files.
    fn awaits_seal(&self, node: &Node, chains: &BTreeMap<Ino, Chain>) -> bool {
        let Some(changes) = node.pending.get() else { return false };
        changes.closed.is_some()
            && !changes.commit_queued
            && !self.may_stay_unsealed(&changes, chains.get(&node.ino))
    }

    fn may_stay_unsealed(&self, changes: &Changes, chain: Option<&Chain>) -> bool {
        changes.stays_in_journal(self.clock.instant())
            && chain.is_some_and(|chain| self.journal.reaches_every_backend(chain))
    }

    /// Has a checkpoint written within [`CHECKPOINT_INTERVAL`], without waiting for it.
    pub fn request_checkpoint(&self) {
        self.is_checkpoint_due.store(true, Ordering::Relaxed);
        self.replicator.registry().activity().note();
    }

    fn may_checkpoint(&self, last_checkpoint: Instant) -> bool {
        self.clock.instant() - last_checkpoint >= CHECKPOINT_INTERVAL
    }

    /// Returns whether the `closed` files should be sealed now, instead of waiting for more.
    fn is_batch_due(&self, closed: &[Arc<Node>]) -> bool {
        let files: Vec<_> = closed.iter().filter_map(|node| node.pending.get()).collect();
        is_batch_due_at(&files, self.clock.instant())
    }

    /// Writes a journal record if the changes that are in no record yet would otherwise exceed the
    /// *batching delay*: the shortest time for which a backend is set to gather changes.
    fn record_if_due(&self) -> Result<()> {
        // Called for its side effect: it drops the change times that have been replicated.
        self.journal.lag();

        let Some(age) = self.record_source.uncaptured_age() else { return Ok(()) };
        let Some(delay) = self.journal.batching_delay() else { return Ok(()) };
        // Changes are waiting, so the volume must not count as idle, which would suspend this
        // thread.
        self.replicator.registry().activity().note();

        // Only half of the delay is used, because a file's uploads take the whole delay once more
        // after its commit. `TICK` allows for the time until the next check.
        if age + TICK >= delay / 2 {
            self.record_in_background()?;
        }
        Ok(())
    }

    /// Writes a record that no caller waits for.
    fn record_in_background(&self) -> Result<()> {
        self.commit_closed_files();
        Ok(self.journal.flush(None).map(drop)?)
    }

    /// Waits briefly for the commits of closed files, before their names are replicated. Recovery
    /// rolls a file back if its content is missing, but cannot tell that an uncommitted one is not
    /// empty.
    fn commit_closed_files(&self) {
        let mut nodes = self.nodes.all();
        nodes.retain(|node| node.queued.load(Ordering::Acquire) && !node.pending.is_journaled());

        // Hold weak references, because the committer evicts a node only if nothing else holds it.
        let nodes: Vec<_> = nodes.into_iter().map(|node| Arc::downgrade(&node)).collect();
        let are_committed =
            || nodes.iter().filter_map(Weak::upgrade).all(|node| node.pending.get().is_none());
        let mut commit_events = self.locks.watch_commits();
        self.commit_queue.expedite();
        let committed = async { commit_events.wait_for(|_| are_committed()).await.is_ok() };
        if self.replicator.bridge().wait(TICK, committed).is_err() {
            tracing::debug!("some closed files are left to the next record or checkpoint");
        }
    }

    /// Releases those of `chains` that a recovery does not need any more.
    pub fn release_chains(
        &self,
        chains: impl IntoIterator<Item = (Ino, Chain)>,
        cause: ReleaseCause,
    ) -> Result<()> {
        let mut released = BTreeMap::new();
        for (ino, chain) in chains {
            if self.is_obsolete(ino, &chain, cause)? {
                released.insert(ino, chain);
            }
        }

        if let Some(oldest) = released.values().min_by_key(|chain| chain.after) {
            self.chains.release(&released)?;
            if self.journal.has_gap_in(oldest) {
                self.is_checkpoint_due.store(true, Ordering::Relaxed);
            }
            failpoint::reach("journal.chain.released");
        }
        Ok(())
    }

    /// Returns whether a chain may be released: its file is deleted, or has been sealed, and any
    /// sealed content is replicated well enough.
    fn is_obsolete(&self, ino: Ino, chain: &Chain, cause: ReleaseCause) -> Result<bool> {
        let Some(inode) = self.tree.linked_inode(ino)? else { return Ok(true) };
        if !chain.is_sealed(&inode) {
            return Ok(false);
        }
        let Some(root) = inode.protected_content() else { return Ok(true) };

        let policy = self.policies.policy_of_locked(&inode)?;
        let Some(copies) = self.journal.progress(&root, &policy)? else { return Ok(false) };
        // The content must have reached the policy's level. Unless the chain is outdated, the
        // content also needs its target number of copies, as far as backends are reachable.
        let meets_level = copies.have >= copies.want;
        let is_outdated =
            cause == ReleaseCause::Acknowledgement && !chain.ends_at(inode.size, inode.mtime);
        let has_possible_copies = copies.held >= copies.reachable.min(policy.target.into());
        Ok(meets_level && (is_outdated || has_possible_copies))
    }

    /// Seals the closed files in the journal, and waits briefly until their blocks reach the
    /// policy's level. After one timeout it does not wait again until the backends have caught up.
    pub fn seal_closed_files(&self, which: ClosedFiles) {
        let registry = self.replicator.registry();
        if self.chains.count() == 0
            || registry.write_refusal().is_some()
            || self.sealing_is_slow.load(Ordering::Relaxed)
        {
            return;
        }

        let chains = self.chains.all();
        let nodes = chains.keys().filter_map(|ino| self.nodes.get(*ino));
        let closed = nodes.filter(|node| {
            let Some(changes) = node.pending.get() else { return false };
            changes.closed.is_some()
                && (which == ClosedFiles::All
                    || !self.may_stay_unsealed(&changes, chains.get(&node.ino)))
        });
        let commits: Vec<_> = closed.map(|node| self.committer.begin_commit(&node)).collect();
        let replicated = async {
            futures_util::future::try_join_all(commits).await?;
            for (ino, chain) in &chains {
                self.await_sealed_content(*ino, chain).await?;
            }
            self.release_chains(chains, ReleaseCause::Cleanup)
        };

        match self.replicator.bridge().wait(SEAL_TIMEOUT, replicated) {
            Ok(Ok(())) => {}
            // The file keeps the failure, and the status reports missing replicas.
            Ok(Err(error)) => tracing::debug!(%error, "cannot seal a journaled file yet"),
            Err(_) => self.sealing_is_slow.store(true, Ordering::Relaxed),
        }
    }

    /// Waits until the content that has sealed `chain`, if any, reaches its policy's level.
    async fn await_sealed_content(&self, ino: Ino, chain: &Chain) -> Result<()> {
        if let Some(inode) = self.tree.linked_inode(ino)?
            && chain.is_sealed(&inode)
            && let Some(root) = inode.content
        {
            let policy = self.policies.policy_of_locked(&inode)?;
            self.replicator.level_of_write(&root, &policy).await?;
        }
        Ok(())
    }
}

/// Returns whether a batch of closed files has reached a limit, or has been quiet for long enough.
fn is_batch_due_at(files: &[Changes], now: Instant) -> bool {
    let is_quiet = |closed: Instant| now.saturating_duration_since(closed) >= QUIET_PERIOD;
    files.len() >= MAX_BATCH_FILES
        || files.iter().map(|changes| changes.written).sum::<u64>() >= MAX_BATCH_BYTES
        || files.iter().any(|changes| changes.age(now) >= MAX_BATCH_AGE)
        || files.iter().all(|changes| changes.closed.is_some_and(is_quiet))
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::{Clock, PausedClock};

    use super::{MAX_BATCH_AGE, QUIET_PERIOD, is_batch_due_at};
    use crate::write::pending::Pending;

    #[test]
    fn batch_is_due_after_a_pause_or_at_its_age_limit() {
        let clock = PausedClock::default();
        let file = Pending::default();
        let close = || file.update(|changes| changes.closed = Some(clock.instant()));
        let is_due = || is_batch_due_at(file.get().as_slice(), clock.instant());

        file.note_change(clock.instant());
        close();
        assert!(!is_due());
        clock.advance(QUIET_PERIOD);
        assert!(is_due());

        close();
        assert!(!is_due());
        clock.advance(MAX_BATCH_AGE);
        close();
        assert!(is_due());
    }
}
