//! Commits that are blocked until blocks of the file's base content are fetched from a backend.
//!
//! A commit hashes a file's changed leaves. If a leaf was only partly overwritten, the rest comes
//! from the file's base. If that is not in the local store, the file leaves its batch, so that the
//! other files need not wait for the download.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::commit_queue::CommitWaiter;

/// Maximum number of files whose blocks are fetched concurrently.
const MAX_CONCURRENT_FETCHES: usize = 256;

/// The files whose commit waits for a download, and the callers that wait for those commits.
pub(crate) struct BlockedCommits {
    permits: Arc<Semaphore>,
    /// The waiters of each blocked file. A file is fetched once, however many commits are requested
    /// meanwhile.
    files: Mutex<HashMap<Ino, Vec<CommitWaiter>>>,
}

impl Default for BlockedCommits {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_CONCURRENT_FETCHES)), files: Mutex::default() }
    }
}

impl BlockedCommits {
    /// Registers the waiters of a blocked commit. Returns false if the file's blocks are already
    /// being fetched; that fetch then notifies these waiters too.
    pub fn register(&self, ino: Ino, waiters: &mut Vec<CommitWaiter>) -> bool {
        match self.files.lock().entry(ino) {
            Entry::Occupied(mut entry) => {
                entry.get_mut().append(waiters);
                false
            }
            Entry::Vacant(entry) => {
                entry.insert(std::mem::take(waiters));
                true
            }
        }
    }

    /// Returns the waiters that were registered for a file whose fetch has ended.
    pub fn take_waiters(&self, ino: Ino) -> Vec<CommitWaiter> {
        let waiters = self.files.lock().remove(&ino);
        debug_assert!(waiters.is_some(), "a fetch has ended that was not registered");
        waiters.unwrap_or_default()
    }

    /// The semaphore that limits concurrent fetches. It is never closed.
    pub fn permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.permits)
    }
}
