//! Open file handles, and the state that each keeps between requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::cache::pending_reads::ReadThrottle;
use super::error::VfsError;
use super::node::Node;
use super::read::readahead::Readahead;

/// Names an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HandleId(pub u64);

/// How a file is opened.
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of open(2)")]
#[derive(Debug, Clone, Copy, Default)]
pub struct OpenOptions {
    /// For writing.
    pub write: bool,
    /// Cut to nothing first.
    pub truncate: bool,
    /// Every write goes to the end.
    pub append: bool,
    /// Reading moves no time (`O_NOATIME`).
    pub no_access_time: bool,
}

pub(crate) struct Handle {
    pub node: Arc<Node>,
    pub options: OpenOptions,
    /// Changes that were made through it.
    changes: AtomicU64,
    /// So many of them a close has seen through to its end. One that is under way counts for
    /// nothing: a fork closes the same descriptor beside its parent, and both have to wait.
    flushed: AtomicU64,
    /// A wait on it was cut off by a signal.
    pub interrupted: AtomicBool,
    /// Failures of the file that this handle was told of.
    pub failures_seen: AtomicU64,
    pub readahead: Readahead,
    pub read_throttle: ReadThrottle,
}

impl Handle {
    pub fn new(node: Arc<Node>, options: OpenOptions) -> Self {
        let failures_seen = AtomicU64::new(node.failures.lock().seen_at_open());
        let (changes, flushed, interrupted, readahead, read_throttle) = Default::default();
        Self {
            node,
            options,
            changes,
            flushed,
            interrupted,
            failures_seen,
            readahead,
            read_throttle,
        }
    }

    /// What it changed is for its close.
    pub fn note_write(&self) {
        self.changed();
        self.interrupted.store(false, Ordering::Release);
    }

    /// Its next close has something to do.
    pub fn changed(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// What a close that begins now tells [`Handle::mark_flushed`]; `None` when it has nothing to do.
    pub fn unflushed(&self) -> Option<u64> {
        let changes = self.changes.load(Ordering::Acquire);
        (changes > self.flushed.load(Ordering::Acquire)).then_some(changes)
    }

    pub fn mark_flushed(&self, changes: u64) {
        self.flushed.fetch_max(changes, Ordering::AcqRel);
    }

    /// A failure of an earlier commit that this handle was not told of.
    pub fn deliver(&self) -> Result<(), VfsError> {
        self.node.failures.lock().deliver(Some(&self.failures_seen))
    }

    /// It was told of all failures until now.
    pub fn mark_reported(&self) {
        self.node.failures.lock().mark_reported(&self.failures_seen);
    }
}
