//! The journal's background work: sealing, releasing chains, and records that no caller waits for.
//!
//! *Sealing* is the commit of a journaled file. Closed files are sealed in batches, so that they
//! share packs. Open ones are left to the commit timer. A chain is released once the sealed content
//! is replicated, and the next checkpoint then makes its records obsolete.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::metadata::{Chain, Chains, RecordSource, Tree};
use crate::replication::{Checkpointer, Journal, Replicator};
use crate::runtime::{Shutdown, Worker, failpoint};
use crate::types::Ino;
use crate::types::macros::component;
use crate::vfs::base::Base;
use crate::vfs::base::locks::FileLocks;
use crate::vfs::base::policies::Policies;
use crate::vfs::error::Result;
use crate::vfs::node::{Node, NodeTable};
use crate::vfs::shared::Shared;
use crate::vfs::write::commit::Committer;
use crate::vfs::write::commit_queue::CommitQueue;

const TICK: Duration = Duration::from_millis(250);
/// Closed files are sealed when none has been closed for `QUIET`, or when they reach a limit.
const QUIET: Duration = Duration::from_secs(1);
const BATCH_AGE: Duration = Duration::from_secs(10);
const BATCH_FILES: usize = 1024;
const BATCH_BYTES: u64 = 8 << 20;
/// The shortest interval between checkpoints that only serve to trim or bridge the journal.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// How long an admin request waits for closed files to be sealed and replicated.
const SETTLE_DEADLINE: Duration = Duration::from_secs(5);

component! {
    /// Ends the journal chains of files.
    pub(crate) struct Sealer(shared: &Shared, base: &Base, committer: &Arc<Committer>) {
        /// A wait for the sealing of closed files has timed out.
        sealing_is_slow: AtomicBool = AtomicBool::default(),
        /// A backend lacks the patches of a released chain, and needs the sealed row instead.
        is_checkpoint_due: AtomicBool = AtomicBool::default(),
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        record_source: Arc<RecordSource> = Arc::clone(&shared.namespace.journal),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        checkpointer: Arc<Checkpointer> = Arc::clone(&shared.checkpointer),
        journal: Arc<Journal> = Arc::clone(&shared.journal),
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
        Worker::new("cairn-seal").run(move || {
            let mut checkpointed = Instant::now();
            let mut failing = false;
            while !activity.pause(&shutdown, TICK) {
                let Some(sealer) =
                    weak.upgrade().filter(|sealer| !sealer.commit_queue.is_stopped())
                else {
                    return;
                };
                let result = sealer.seal_tick(&mut checkpointed);
                if let (Err(error), false) = (&result, failing) {
                    tracing::error!(%error, "cannot update the journal; retrying");
                }
                failing = result.is_err();
            }
        })
    }

    fn seal_tick(&self, checkpointed: &mut Instant) -> Result<()> {
        let chains = self.chains.all();
        let is_large = self.journal.is_large() && checkpointed.elapsed() >= CHECKPOINT_INTERVAL;
        let seal_all = self.journal.take_interrupted() || is_large;
        let mut nodes: Vec<_> = chains.keys().filter_map(|ino| self.nodes.get(*ino)).collect();
        if !seal_all {
            nodes.retain(|node| {
                node.pending.get().is_some_and(|one| one.closed.is_some() && !one.commit_queued)
            });
        }

        if seal_all || is_batch_due(&nodes) {
            for node in &nodes {
                node.pending.update(|changes| changes.commit_queued = true);
                self.committer.commit_later(node);
            }
        }

        if chains.is_empty() {
            self.sealing_is_slow.store(false, Ordering::Relaxed);
        }

        self.release_chains(chains, false)?;
        let fills_gap = checkpointed.elapsed() >= CHECKPOINT_INTERVAL
            && self.is_checkpoint_due.swap(false, Ordering::Relaxed);
        if seal_all || fills_gap {
            *checkpointed = Instant::now();
            self.checkpointer.write_local()?;
        }

        // Also drops the change times that have been replicated.
        self.journal.lag();
        if let Some((age, delay)) =
            self.record_source.uncaptured_age().zip(self.journal.batching_delay())
        {
            self.replicator.registry().activity().note();
            // Uploads take the whole delay once more, after the commit.
            if age + TICK >= delay / 2 {
                self.record_in_background()?;
            }
        }
        Ok(())
    }

    /// Writes a record that no caller waits for. Closed files are committed first: recovery rolls a
    /// file back if its content is missing, but cannot tell that an uncommitted one is not empty.
    fn record_in_background(&self) -> Result<()> {
        let mut nodes = self.nodes.all();
        nodes.retain(|node| node.queued.load(Ordering::Acquire) && !node.pending.is_journaled());

        // The committer evicts a node only if nothing else holds it.
        let nodes: Vec<_> = nodes.into_iter().map(|node| Arc::downgrade(&node)).collect();
        let are_committed =
            || nodes.iter().filter_map(Weak::upgrade).all(|node| node.pending.get().is_none());
        let mut ended = self.locks.watch_commits();
        self.commit_queue.expedite();
        let committed = async { ended.wait_for(|_| are_committed()).await.is_ok() };
        if self.replicator.bridge().wait(TICK, committed).is_err() {
            tracing::debug!("some closed files are left to the next journal record");
        }
        Ok(self.journal.flush(None).map(drop)?)
    }

    /// Releases those of `chains` that a recovery does not need any more.
    ///
    /// A chain stays until every reachable backend has the copy that is due to it. But before newer
    /// content is acknowledged (`acknowledging`), it must go, or a recovery might return to it.
    pub fn release_chains(
        &self,
        chains: impl IntoIterator<Item = (Ino, Chain)>,
        acknowledging: bool,
    ) -> Result<()> {
        let mut released = BTreeMap::new();
        for (ino, chain) in chains {
            if self.is_obsolete(ino, &chain, acknowledging)? {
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

    fn is_obsolete(&self, ino: Ino, chain: &Chain, acknowledging: bool) -> Result<bool> {
        let Some(inode) = self.tree.linked_inode(ino)? else { return Ok(true) };
        let Some(root) = inode.content.filter(|_| chain.is_sealed(&inode)) else {
            return Ok(chain.is_sealed(&inode));
        };
        let policy = self.policies.policy_of_locked(&inode)?;
        let Some(at) = self.journal.progress(&root, &policy)? else { return Ok(false) };
        let is_outdated = acknowledging && !chain.ends_at(inode.size, inode.mtime);
        Ok(at.have >= at.want && (is_outdated || at.held >= at.reachable.min(policy.target.into())))
    }

    /// Seals the closed files in the journal, and waits briefly until their blocks reach the policy's
    /// level. After one timeout it does not wait again until the backends have caught up.
    pub fn seal_closed_files(&self) {
        let registry = self.replicator.registry();
        if self.chains.count() == 0
            || registry.write_refusal().is_some()
            || self.sealing_is_slow.load(Ordering::Relaxed)
        {
            return;
        }

        let chains = self.chains.all();
        let nodes = chains.keys().filter_map(|ino| self.nodes.get(*ino));
        let closed =
            nodes.filter(|node| node.pending.get().is_some_and(|one| one.closed.is_some()));
        let commits: Vec<_> = closed.map(|node| self.committer.begin_commit(&node)).collect();
        let settle = async {
            futures_util::future::try_join_all(commits).await?;
            for (ino, chain) in &chains {
                let inode = self.tree.linked_inode(*ino)?.filter(|inode| chain.is_sealed(inode));
                if let Some((root, inode)) = inode.and_then(|inode| Some((inode.content?, inode))) {
                    self.replicator
                        .level_of_write(&root, &self.policies.policy_of_locked(&inode)?)
                        .await?;
                }
            }

            self.release_chains(chains, false)
        };

        match self.replicator.bridge().wait(SETTLE_DEADLINE, settle) {
            Ok(Ok(())) => {}
            // The file keeps the failure, and the status reports missing replicas.
            Ok(Err(error)) => tracing::debug!(%error, "cannot seal a journaled file yet"),
            Err(_) => self.sealing_is_slow.store(true, Ordering::Relaxed),
        }
    }
}

fn is_batch_due(closed: &[Arc<Node>]) -> bool {
    let changes: Vec<_> = closed.iter().filter_map(|node| node.pending.get()).collect();
    changes.len() >= BATCH_FILES
        || changes.iter().map(|one| one.written).sum::<u64>() >= BATCH_BYTES
        || changes.iter().any(|one| one.uncommitted_since.elapsed() >= BATCH_AGE)
        || changes.iter().all(|one| one.closed.is_some_and(|at| at.elapsed() >= QUIET))
}
