//! The in-memory state of inodes that are open or dirty, and the table that holds them.
//!
//! While an inode has a [`Node`], readers take its attributes from there, because they include the
//! uncommitted writes. The node is dropped once the file is closed and clean, and no commit failure
//! is left to report.
//!
//! A commit or sync holds the node's state lock during disk I/O. The node is then busy, and readers
//! of its attributes use a snapshot instead of waiting.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use cairnfs_base::runtime::lock_order::{OrderedReadGuard, OrderedRwLock};
use cairnfs_base::types::Ino;
use cairnfs_metadata::InodeRecord;
use parking_lot::Mutex;

use super::error::{Errno, Result, VfsError};
use super::lock_order::FILE_STATE;
use super::node_state::NodeState;
use super::write::pending::Pending;

/// Number of shards in the node table.
const SHARDS: usize = 64;

/// An inode that is open or dirty.
pub struct Node {
    pub ino: Ino,
    pub state: OrderedRwLock<NodeState>,
    /// Number of open handles.
    pub opens: AtomicU32,
    /// Set while the inode is in the commit queue.
    pub queued: AtomicBool,
    /// Set if the inode was created with `O_TMPFILE` and may still be linked.
    pub linkable: AtomicBool,
    /// The age, size and durability of the uncommitted changes, if there are any.
    pub pending: Pending,
    /// The bytes of holes that were reported to the kernel while the file was dirty, or `u64::MAX`
    /// if none were reported. If the commit finds another number, the kernel's attributes are
    /// invalidated.
    pub reported_holes: AtomicU64,
    /// Lock order: on its own, or after `state`.
    pub failures: Mutex<Failures>,
    /// A copy of the record for readers, set while `state` is locked for disk I/O. Lock order: on
    /// its own, or after `state`.
    snapshot: Mutex<Option<InodeRecord>>,
}

impl Node {
    /// Publishes a snapshot of the record before a commit or sync. Neither changes what readers
    /// see, so readers use the snapshot instead of waiting for the state lock.
    pub(crate) fn mark_busy(&self, state: &NodeState) {
        let mut record = state.record().clone();
        if let Some(staging) = state.staging()
            && let Ok(data_bytes) = staging.data_bytes(record.holes)
        {
            record.holes = record.size.saturating_sub(data_bytes);
        }

        let previous = self.snapshot.lock().replace(record);
        debug_assert!(previous.is_none(), "a file is marked busy twice");
    }

    /// Drops the snapshot. Must be called before the state is unlocked.
    pub(crate) fn clear_busy(&self) {
        let snapshot = self.snapshot.lock().take();
        debug_assert!(snapshot.is_some(), "the file was not marked busy");
    }

    /// Returns whether the file is being committed or synced.
    pub fn is_busy(&self) -> bool {
        self.snapshot.lock().is_some()
    }

    /// Locks the state for reading, or returns the record snapshot as `Err` if a commit or sync
    /// holds the lock.
    pub(crate) fn read_or_snapshot(&self) -> Result<OrderedReadGuard<'_, NodeState>, InodeRecord> {
        if let Some(state) = self.state.try_read() {
            return Ok(state);
        }
        let snapshot = self.snapshot.lock().clone();
        match snapshot {
            Some(record) => Err(record),
            None => Ok(self.state.read()),
        }
    }

    /// Returns the inode record as readers see it.
    pub fn row(&self) -> InodeRecord {
        match self.read_or_snapshot() {
            Ok(state) => state.record().clone(),
            Err(snapshot) => snapshot,
        }
    }

    /// Returns whether the file is neither open nor queued for a commit.
    fn is_idle(&self) -> bool {
        self.opens.load(Ordering::Acquire) == 0 && !self.queued.load(Ordering::Acquire)
    }

    /// Returns whether the file is dirty. One that is locked for writing counts as dirty.
    pub(crate) fn may_be_dirty(&self) -> bool {
        self.state.try_read().is_none_or(|state| state.is_dirty())
    }

    /// Returns whether the node has uncommitted changes, or a failure that nobody has seen.
    fn must_be_kept(&self) -> bool {
        self.may_be_dirty() || self.failures.lock().is_unreported()
    }
}

/// The error of a failed commit, in a form that can be reported more than once.
#[derive(Clone, PartialEq, Eq)]
pub struct CommitFailure {
    errno: Errno,
    message: String,
}

impl From<&VfsError> for CommitFailure {
    fn from(error: &VfsError) -> Self {
        Self { errno: error.errno(), message: error.to_string() }
    }
}

impl From<CommitFailure> for VfsError {
    fn from(failure: CommitFailure) -> Self {
        Self::Latched(failure.errno, failure.message)
    }
}

/// A file's commit failures, reported like Linux's `errseq_t`: each handle that was open at the
/// time of a failure sees it once. If no handle has seen it, the next one to be opened does.
#[derive(Default)]
pub struct Failures {
    /// The number of failures so far. Each handle remembers the number that it has seen.
    count: u64,
    last: Option<CommitFailure>,
    /// Some caller has received the last failure.
    reported: bool,
}

impl Failures {
    /// Records a new failure, which each open handle will then report once.
    pub fn add(&mut self, errno: Errno, message: String) {
        self.count += 1;
        self.last = Some(CommitFailure { errno, message });
        self.reported = false;
    }

    /// Returns the failure count that a new handle starts with.
    pub(crate) fn seen_at_open(&self) -> u64 {
        // Starting one behind makes the new handle report a failure that nobody has seen.
        if self.reported { self.count } else { self.count.saturating_sub(1) }
    }

    /// Fails with the last failure if the handle that owns `seen_count` has not seen it, and marks
    /// it as reported. Without a handle, fails with it if it was never reported.
    pub fn deliver(&mut self, seen_count: Option<&AtomicU64>) -> Result<()> {
        let is_new = match seen_count {
            Some(seen_count) => seen_count.swap(self.count, Ordering::AcqRel) < self.count,
            None => self.is_unreported(),
        };
        match &self.last {
            Some(failure) if is_new => {
                self.reported = true;
                Err(failure.clone().into())
            }
            _ => Ok(()),
        }
    }

    /// Records that the handle received the failure by another route.
    pub(crate) fn mark_reported(&mut self, seen_count: &AtomicU64) {
        seen_count.store(self.count, Ordering::Release);
        self.reported = true;
    }

    /// Discards the last failure, so that no further handle reports it.
    pub fn forget(&mut self) {
        self.last = None;
    }

    pub(crate) fn is_unreported(&self) -> bool {
        self.last.is_some() && !self.reported
    }
}

/// The inodes that are open or dirty.
pub struct NodeTable {
    shards: Vec<Mutex<HashMap<Ino, Arc<Node>>>>,
}

impl Default for NodeTable {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl NodeTable {
    fn shard(&self, Ino(number): Ino) -> &Mutex<HashMap<Ino, Arc<Node>>> {
        &self.shards[number as usize % SHARDS]
    }

    pub fn get(&self, ino: Ino) -> Option<Arc<Node>> {
        self.shard(ino).lock().get(&ino).cloned()
    }

    /// Returns the node of an inode, and creates it from the result of `load` if there is none.
    pub(crate) fn get_or_load(
        &self,
        ino: Ino,
        load: impl FnOnce() -> Result<InodeRecord>,
    ) -> Result<Arc<Node>> {
        if let Some(node) = self.get(ino) {
            return Ok(node);
        }

        let state = NodeState::new(load()?);
        let node = Arc::new(Node {
            ino,
            state: OrderedRwLock::new(&FILE_STATE, state),
            opens: AtomicU32::new(0),
            queued: AtomicBool::new(false),
            linkable: AtomicBool::new(false),
            pending: Pending::default(),
            reported_holes: AtomicU64::new(u64::MAX),
            failures: Mutex::default(),
            snapshot: Mutex::default(),
        });
        Ok(Arc::clone(self.shard(ino).lock().entry(ino).or_insert(node)))
    }

    /// Removes `node` if it is closed, clean and otherwise unreferenced.
    pub fn retire(&self, node: &Arc<Node>) {
        let mut shard = self.shard(node.ino).lock();
        // Only the table and the caller hold a reference.
        let is_unused = node.is_idle() && Arc::strong_count(node) <= 2;
        if is_unused && !node.must_be_kept() {
            shard.remove(&node.ino);
        }
    }

    /// Removes the idle nodes that [`NodeTable::retire`] skipped because another thread held a
    /// reference.
    pub fn sweep(&self) {
        for shard in &self.shards {
            shard.lock().retain(|_, node| {
                // Only the table holds a reference.
                let is_unused = node.is_idle() && Arc::strong_count(node) == 1;
                !is_unused || node.must_be_kept()
            });
        }
    }

    /// Removes the node of a deleted inode.
    pub fn remove(&self, ino: Ino) {
        self.shard(ino).lock().remove(&ino);
    }

    pub fn all(&self) -> Vec<Arc<Node>> {
        self.shards
            .iter()
            .flat_map(|shard| shard.lock().values().cloned().collect::<Vec<_>>())
            .collect()
    }

    pub fn count(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lock().len() as u64).sum()
    }

    /// Returns the number of dirty files, including those that are locked for writing.
    pub(crate) fn dirty_count(&self) -> u64 {
        self.all().iter().filter(|node| node.may_be_dirty()).count() as u64
    }
}
