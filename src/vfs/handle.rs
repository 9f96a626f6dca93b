//! Open file handles, and the state that each keeps between requests.
//!
//! The data of a file belongs to its [`Node`], which all of its handles share. A handle has only
//! what concerns one open: its options, its readahead, whether its close must flush, and which of
//! the file's commit failures it has reported.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairnfs_base::types::Ino;
use cairnfs_store::RetainedBlocks;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::cache::pending_reads::ReadThrottle;
use super::error::Result;
use super::node::Node;
use super::read::readahead::Readahead;

/// Identifies an open file handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HandleId(pub u64);

/// The `open(2)` flags that the filesystem acts on.
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of open(2)")]
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct OpenOptions {
    /// Open for writing.
    pub write: bool,
    /// Truncate the file to zero length (`O_TRUNC`).
    pub truncate: bool,
    /// Write at the end of the file (`O_APPEND`).
    pub append: bool,
    /// Do not update the access time on reads (`O_NOATIME`).
    pub no_access_time: bool,
}

/// One open of a file, from `open` until its last descriptor is closed.
pub struct Handle {
    pub node: Arc<Node>,
    pub options: OpenOptions,
    /// The handle was open for writing when this machine stopped being a cluster's leader. Its
    /// writes and syncs fail with `EROFS`.
    pub is_revoked: bool,
    /// The handle is revoked, but no other machine has changed the tree since. It becomes writable
    /// again if this machine becomes the next leader.
    pub may_resume: bool,
    /// Number of changes made through this handle.
    changes: AtomicU64,
    /// Number of changes covered by a completed flush. A flush in progress does not count: a forked
    /// child and its parent can close the same descriptor concurrently, and both must wait.
    flushed_changes: AtomicU64,
    /// Set when a signal interrupts a wait on this handle.
    pub interrupted: AtomicBool,
    /// Number of the file's failures already reported to this handle.
    pub failures_seen: AtomicU64,
    pub readahead: Readahead,
    /// Limits how often a read through this handle is recorded as the content's last read.
    pub read_throttle: ReadThrottle,
    /// A restore point may store a file as deltas, from which the open rebuilds its blocks. This
    /// guard keeps those blocks in the local store.
    pub rebuilt: Option<RetainedBlocks>,
}

impl Handle {
    pub fn new(node: Arc<Node>, options: OpenOptions) -> Self {
        let failures_seen = AtomicU64::new(node.failures.lock().seen_at_open());

        Self {
            node,
            options,
            is_revoked: false,
            may_resume: false,
            changes: AtomicU64::default(),
            flushed_changes: AtomicU64::default(),
            interrupted: AtomicBool::default(),
            failures_seen,
            readahead: Readahead::default(),
            read_throttle: ReadThrottle::default(),
            rebuilt: None,
        }
    }

    /// Records a write for the next close to flush, and clears the interrupted flag.
    pub(crate) fn note_write(&self) {
        self.note_change();
        self.interrupted.store(false, Ordering::Release);
    }

    /// Records a change that the next close must flush.
    pub fn note_change(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the change count to pass to [`Handle::mark_flushed`] after a flush, or `None` if
    /// there is nothing to flush.
    pub(crate) fn unflushed(&self) -> Option<u64> {
        let changes = self.changes.load(Ordering::Acquire);
        (changes > self.flushed_changes.load(Ordering::Acquire)).then_some(changes)
    }

    /// Records that a flush has covered the first `changes` of this handle.
    pub(crate) fn mark_flushed(&self, changes: u64) {
        debug_assert!(
            changes <= self.changes.load(Ordering::Acquire),
            "more changes are flushed than were made"
        );
        self.flushed_changes.fetch_max(changes, Ordering::AcqRel);
    }

    /// Fails with `EROFS` if the handle is revoked, or with the error of an earlier commit that has
    /// not been reported to this handle yet.
    pub(crate) fn check_failures(&self) -> Result<()> {
        if self.is_revoked {
            return Err(rustix::io::Errno::ROFS.into());
        }
        self.node.failures.lock().deliver(Some(&self.failures_seen))
    }

    /// Marks all failures so far as reported to this handle.
    pub(crate) fn mark_reported(&self) {
        self.node.failures.lock().mark_reported(&self.failures_seen);
    }
}

/// The handle numbers that are skipped when a filesystem is replaced, because a late caller may
/// still open files in the old one.
const HANDLE_GAP: u64 = 1 << 32;

/// The open handles. A number is never used twice.
#[derive(Default)]
pub struct HandleTable {
    open: RwLock<HashMap<HandleId, Arc<Handle>>>,
    last_id: AtomicU64,
}

impl HandleTable {
    pub fn get(&self, id: HandleId) -> Result<Arc<Handle>> {
        self.open.read().get(&id).cloned().ok_or_else(|| rustix::io::Errno::BADF.into())
    }

    pub fn insert(&self, handle: Arc<Handle>) -> HandleId {
        let id = HandleId(self.last_id.fetch_add(1, Ordering::Relaxed) + 1);
        self.open.write().insert(id, handle);
        id
    }

    pub fn remove(&self, id: HandleId) -> Option<Arc<Handle>> {
        self.open.write().remove(&id)
    }

    pub fn count(&self) -> u64 {
        self.open.read().len() as u64
    }

    /// Returns the inode of each handle that is open for writing.
    pub(crate) fn written_inodes(&self) -> Vec<Ino> {
        let open = self.open.read();
        open.values().filter(|handle| handle.options.write).map(|handle| handle.node.ino).collect()
    }

    /// Returns whether any inode that `matches` has an open handle.
    pub(crate) fn is_any_open(&self, matches: impl Fn(&Ino) -> bool) -> bool {
        self.open.read().values().any(|handle| matches(&handle.node.ino))
    }

    /// Reopens the handles of `old`, the table of the filesystem that this one replaces, under the
    /// same numbers. A handle that cannot be reopened is left out.
    pub fn take_over(&self, old: &Self, reopen: impl Fn(&Handle) -> Result<Handle>) {
        let last_id = old.last_id.load(Ordering::Relaxed) + HANDLE_GAP;
        self.last_id.fetch_max(last_id, Ordering::Relaxed);
        let handles = old.open.read().clone();
        for (id, handle) in handles {
            match reopen(&handle) {
                Ok(handle) => {
                    self.open.write().insert(id, Arc::new(handle));
                }
                Err(error) => {
                    let ino = handle.node.ino;
                    tracing::warn!(%ino, %error, "an open file has become invalid");
                }
            }
        }
    }
}
