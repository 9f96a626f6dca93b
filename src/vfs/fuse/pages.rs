//! Tells the kernel to drop its cached pages of files that another machine has changed, so that
//! memory mappings of those files show the change.
//!
//! The notification waits for each page that a read has locked, and cannot be killed. If the daemon
//! were killed meanwhile, that read would get no reply, and the process could not exit. So it is
//! sent from a thread that serves no requests, and only while no read of the file waits for a
//! backend.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};

use cairnfs_base::runtime::Worker;
use cairnfs_base::types::Ino;
use fuser::Notifier;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::reply::inode_number;
use crate::Invalidation;

/// The offset and the length with which an invalidation covers a whole file.
pub(super) const FILE_START: i64 = 0;
pub(super) const TO_FILE_END: i64 = 0;

#[derive(Default)]
struct State {
    /// The files to invalidate, oldest first. Each is open, and is listed once.
    queue: VecDeque<Ino>,
    /// The files in `queue`, each with the sender whose drop completes its [`Invalidation`].
    queued: HashMap<Ino, watch::Sender<()>>,
    /// The number of reads that wait, by file.
    waiting_reads: HashMap<Ino, usize>,
    /// Whether the notifying thread runs. It exits when no queued file can be invalidated.
    has_thread: bool,
}

/// The queue of files whose pages the kernel must drop, and the thread that notifies it.
#[derive(Default)]
pub(super) struct StalePages {
    notifier: OnceLock<Notifier>,
    state: Mutex<State>,
}

/// A guard that postpones the invalidation of a file for as long as it exists.
pub(super) struct WaitingRead {
    pages: Arc<StalePages>,
    ino: Ino,
}

impl StalePages {
    /// Sets the channel to the kernel, once the filesystem is mounted.
    pub fn connect(&self, notifier: Notifier) {
        self.notifier.get_or_init(|| notifier);
    }

    /// Queues a file for invalidation. Never blocks.
    pub fn invalidate(self: &Arc<Self>, ino: Ino) -> Invalidation {
        let mut state = self.state.lock();
        if !state.queued.contains_key(&ino) {
            state.queue.push_back(ino);
        }
        let completion = state.queued.entry(ino).or_insert_with(|| watch::Sender::new(()));
        let invalidation = Invalidation(completion.subscribe());

        self.start_thread(&mut state);
        invalidation
    }

    /// Postpones invalidations of `ino` while a read of it waits for a backend. The read holds the
    /// returned guard until it has replied.
    pub fn postpone_invalidation(self: &Arc<Self>, ino: Ino) -> WaitingRead {
        *self.state.lock().waiting_reads.entry(ino).or_default() += 1;
        WaitingRead { pages: Arc::clone(self), ino }
    }

    fn start_thread(self: &Arc<Self>, state: &mut State) {
        if state.has_thread {
            return;
        }

        let pages = Arc::clone(self);
        match Worker::new("cairn-pages").run(move || pages.notify_kernel()) {
            Ok(()) => state.has_thread = true,
            Err(error) => tracing::warn!(%error, "cannot start a thread; mappings stay stale"),
        }
    }

    fn notify_kernel(&self) {
        while let Some((ino, _completion)) = self.take_next() {
            let Some(kernel) = self.notifier.get() else { continue };
            // ENOENT means that the kernel has not cached the inode.
            if let Err(error) = kernel.inval_inode(inode_number(ino), FILE_START, TO_FILE_END) {
                tracing::trace!(%error, "nothing to invalidate");
            }
        }
    }

    /// Returns the next file that no read waits for. After `None`, the thread must end.
    fn take_next(&self) -> Option<(Ino, watch::Sender<()>)> {
        let mut state = self.state.lock();
        debug_assert!(state.has_thread, "the thread runs after it has ended");
        debug_assert_eq!(state.queue.len(), state.queued.len(), "a file is queued twice");

        let position = state.queue.iter().position(|ino| !state.waiting_reads.contains_key(ino));
        state.has_thread = position.is_some();

        let ino = state.queue.remove(position?)?;
        state.queued.remove_entry(&ino)
    }
}

impl Drop for WaitingRead {
    fn drop(&mut self) {
        let mut state = self.pages.state.lock();
        let Entry::Occupied(mut reads) = state.waiting_reads.entry(self.ino) else { return };
        *reads.get_mut() -= 1;
        if *reads.get() > 0 {
            return;
        }

        reads.remove();
        if state.queued.contains_key(&self.ino) {
            self.pages.start_thread(&mut state);
        }
    }
}
