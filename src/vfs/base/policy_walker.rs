//! The thread that applies policy changes to existing files.
//!
//! After a policy change, a *walk* visits the affected part of the tree and updates the copies that
//! each file's content must have. This module schedules walks, and `policies` performs them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cairnfs_base::runtime::Worker;
use cairnfs_base::types::Ino;
use cairnfs_replication::split_rule;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::error::VfsError;

/// Maximum number of files with a rule of their own that are remembered for the status.
pub(super) const MAX_RULED_FILES: usize = 1024;
/// Delay before a failed walk is retried.
const RETRY_DELAY: Duration = Duration::from_mins(1);

#[derive(Default)]
struct Signals {
    /// A walk has been requested since the thread last woke up.
    requested: bool,
    stopped: bool,
}

/// The state through which the walker signals its thread.
#[derive(Default)]
struct Shared {
    signals: Mutex<Signals>,
    changed: Condvar,
}

impl Shared {
    /// Waits until a walk is requested or `timeout` has passed. Returns false once the walker is
    /// stopped.
    fn await_request(&self, timeout: Option<Duration>) -> bool {
        let mut signals = self.signals.lock();
        while !signals.requested && !signals.stopped {
            let Some(timeout) = timeout else {
                self.changed.wait(&mut signals);
                continue;
            };
            if self.changed.wait_for(&mut signals, timeout).timed_out() {
                break;
            }
        }

        if signals.stopped {
            return false;
        }
        signals.requested = false;
        true
    }
}

/// Schedules the tree walks that apply policy changes.
#[derive(Default)]
pub(super) struct PolicyWalker {
    shared: Arc<Shared>,
    /// Held while pending walks run.
    walking: Mutex<()>,
    /// Set if walks were pending at startup, in which case an inode may have a policy of its own.
    may_have_rules: AtomicBool,
    /// Incremented whenever the policy of an inode may have changed.
    version: AtomicU64,
    /// Policy names that inodes use but that are not defined.
    undefined: RwLock<BTreeSet<String>>,
    /// Files that walks have met, and whose own rule may keep them off a backend.
    ruled_files: Mutex<BTreeSet<Ino>>,
}

impl Drop for PolicyWalker {
    fn drop(&mut self) {
        self.stop();
    }
}

impl PolicyWalker {
    /// Tells the thread to end, without waiting for it.
    pub fn stop(&self) {
        self.shared.signals.lock().stopped = true;
        self.shared.changed.notify_all();
    }

    /// Has the thread run the pending walks.
    pub fn wake(&self) {
        self.shared.signals.lock().requested = true;
        self.shared.changed.notify_all();
    }

    pub fn is_stopped(&self) -> bool {
        self.shared.signals.lock().stopped
    }

    /// Starts the thread, which calls `walk` at once and after each [`Self::wake`]. If `walk`
    /// returns an error, it is retried after `RETRY_DELAY`. If it returns `None`, the thread ends.
    /// `has_pending_walks` says whether an earlier mount left walks unfinished.
    pub fn start(
        &self,
        has_pending_walks: bool,
        walk: impl Fn() -> Option<Result<(), VfsError>> + Send + 'static,
    ) -> std::io::Result<()> {
        self.may_have_rules.store(has_pending_walks, Ordering::Release);
        self.shared.signals.lock().requested = true;
        let shared = Arc::clone(&self.shared);
        let work = move || {
            let mut retry_delay = None;
            while shared.await_request(retry_delay) {
                let Some(walked) = walk() else { return };
                if shared.signals.lock().stopped {
                    return;
                }

                retry_delay = None;
                if let Err(error) = walked {
                    tracing::warn!(%error, "cannot apply policy changes to existing files; retrying");
                    retry_delay = Some(RETRY_DELAY);
                }
            }
        };
        Worker::new("cairn-policy").run(work)
    }

    /// Takes the lock that serializes runs of the pending walks.
    pub fn lock_walks(&self) -> MutexGuard<'_, ()> {
        self.walking.lock()
    }

    /// Returns whether walks were pending at startup, in which case an inode may have a policy of
    /// its own.
    pub fn may_have_rules(&self) -> bool {
        self.may_have_rules.load(Ordering::Acquire)
    }

    /// Returns a counter that increases whenever the policy of an inode may have changed.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub fn note_change(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the `candidates` that the last walk found in use without a definition.
    pub fn undefined_among(&self, candidates: &BTreeSet<String>) -> Vec<String> {
        self.undefined.read().intersection(candidates).cloned().collect()
    }

    /// Remembers a file, unless its `rule` certainly keeps it off no backend.
    pub fn note_file_rule(&self, ino: Ino, rule: &str) {
        let (name, parts) = split_rule(rule);
        if name.is_some() || parts.contains("exclude") || parts.contains("weights") {
            let mut files = self.ruled_files.lock();
            if files.len() < MAX_RULED_FILES {
                files.insert(ino);
            }
        }
    }

    /// Returns the files that have been noted since the last call.
    pub fn take_ruled_files(&self) -> BTreeSet<Ino> {
        std::mem::take(&mut self.ruled_files.lock())
    }

    pub fn set_undefined(&self, names: BTreeSet<String>) {
        *self.undefined.write() = names;
    }
}
