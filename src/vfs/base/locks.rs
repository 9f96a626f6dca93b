//! Locks the state of files, without blocking a request's thread on a commit.
//!
//! A commit or a sync holds a file's lock during disk I/O, and marks the file as *busy* meanwhile.
//! A request that finds its file busy is aborted, and runs again when a commit has ended.
//!
//! That is possible only inside `DemandFetch::with_fetched`, which reruns aborted work, and where
//! `can_defer` returns true. Any other caller blocks on the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairnfs_base::runtime::lock_order::{OrderedReadGuard, OrderedWriteGuard};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::Tree;
use cairnfs_replication::Replicator;
use rustix::io::Errno;
use tokio::sync::watch;

use crate::cut::capture::Captures;
use crate::error::Result;
use crate::node::{Node, NodeTable};
use crate::node_state::NodeState;
use crate::read::demand_fetch::{Missing, can_defer, defer};
use crate::shared::Shared;

/// The longest that a thread blocks for a commit before its caller checks again.
const COMMIT_POLL: std::time::Duration = std::time::Duration::from_secs(1);

component! {
    /// Tracks which files are busy. It also lets a cut in progress (a view of the tree at one
    /// moment) capture each file's state before the file changes.
    pub struct FileLocks(shared: &Shared) {
        /// Number of files that are being committed or synced.
        busy_nodes: AtomicUsize = AtomicUsize::default(),
        /// Counts the calls of `wake_readers`. Receivers wait for it to change.
        commits_ended: watch::Sender<u64> = watch::Sender::new(0),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        captures: Arc<Captures> = Arc::clone(&shared.captures),
    }
}

impl FileLocks {
    /// Returns a receiver that fires at each [`Self::wake_readers`], as at the end of a commit.
    pub(crate) fn watch_commits(&self) -> watch::Receiver<u64> {
        self.commits_ended.subscribe()
    }

    /// Wakes the requests that wait for a commit, or on a follower for the writer's changes, so
    /// that they check again.
    pub fn wake_readers(&self) {
        self.commits_ended.send_modify(|count| *count += 1);
    }

    pub(crate) fn has_busy_files(&self) -> bool {
        self.busy_nodes.load(Ordering::Acquire) > 0
    }

    /// Locks the state for reading. Inside `DemandFetch::with_fetched`, never blocks on a commit.
    ///
    /// # Errors
    /// Inside `DemandFetch::with_fetched`, fails if the file is busy, and is retried later.
    pub(crate) fn read_node<'n>(&self, node: &'n Node) -> Result<OrderedReadGuard<'n, NodeState>> {
        self.refuse_if_busy(node)?;
        Ok(node.state.read())
    }

    /// Like [`Self::read_node`], but locks for a change.
    ///
    /// # Errors
    /// Inside `DemandFetch::with_fetched`, fails if the file is busy, and is retried later.
    pub(crate) fn write_node<'n>(
        &self,
        node: &'n Node,
    ) -> Result<OrderedWriteGuard<'n, NodeState>> {
        self.refuse_if_busy(node)?;
        let mut state = node.state.write();
        self.captures.before_change(node.ino, &mut state);
        Ok(state)
    }

    /// Checks that `ino` is not being committed or synced. Call it before changing a record that
    /// in-memory state must follow, and before locking the directory. A commit that starts right
    /// after the check blocks the caller.
    ///
    /// # Errors
    /// Inside `DemandFetch::with_fetched`, fails if the file is busy, and is retried later.
    pub(crate) fn refuse_busy(&self, ino: Ino) -> Result<()> {
        let Some(node) = self.nodes.get(ino) else { return Ok(()) };
        self.refuse_if_busy(&node)
    }

    /// Like [`Self::refuse_busy`], but by name. A missing name is left for the operation itself to
    /// report.
    ///
    /// # Errors
    /// Inside `DemandFetch::with_fetched`, fails if the file is busy, and is retried later.
    pub(crate) fn refuse_busy_name(&self, parent: Ino, name: &Name) -> Result<()> {
        // Usually no file is busy, and the lookup can be skipped.
        if !self.has_busy_files() || !can_defer() {
            return Ok(());
        }
        let Ok(dentry) = self.tree.lookup(parent, name) else { return Ok(()) };
        self.refuse_busy(dentry.ino)
    }

    /// Calls [`Node::mark_busy`] and counts the node as busy.
    pub(crate) fn mark_busy(&self, node: &Node, state: &NodeState) {
        debug_assert!(node.state.is_locked_exclusive(), "a file is marked busy without its lock");
        self.busy_nodes.fetch_add(1, Ordering::Release);
        node.mark_busy(state);
    }

    /// Calls [`Node::clear_busy`] and stops counting the node as busy.
    pub(crate) fn clear_busy(&self, node: &Node) {
        debug_assert!(node.state.is_locked_exclusive(), "a file was unlocked while it was busy");
        node.clear_busy();
        let previous_count = self.busy_nodes.fetch_sub(1, Ordering::Release);
        debug_assert!(previous_count > 0, "the count of busy files has underflowed");
    }

    fn refuse_if_busy(&self, node: &Node) -> Result<()> {
        if !node.is_busy() || !can_defer() {
            return Ok(());
        }
        // Subscribe before checking again, so that a commit that ends in between is not missed.
        let ended = self.watch_commits();
        if !node.is_busy() {
            return Ok(());
        }
        self.await_commit(ended)
    }

    /// Blocks until `ended` fires, for at most `COMMIT_POLL`. Inside `DemandFetch::with_fetched`,
    /// it fails at once instead, and the work runs again when `ended` fires.
    pub(crate) fn await_commit(&self, mut ended: watch::Receiver<u64>) -> Result<()> {
        if !can_defer() {
            // The caller checks again in any case.
            drop(self.replicator.bridge().wait(COMMIT_POLL, ended.changed()));
            return Ok(());
        }
        defer(Missing::Commit(ended));
        Err(Errno::AGAIN.into())
    }
}
