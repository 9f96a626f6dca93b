//! The state and the thread that apply policy changes to existing contents; `ops::policy` has the
//! walk itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use super::error::VfsError;
use crate::runtime::Worker;

/// After a walk failed.
const RETRY_DELAY: Duration = Duration::from_mins(1);

#[derive(Default)]
struct Wake {
    requested: bool,
    stopped: bool,
}

#[derive(Default)]
struct Shared {
    wake: Mutex<Wake>,
    changed: Condvar,
}

/// Walks that follow changes of policies.
#[derive(Default)]
pub(super) struct PolicyWalker {
    shared: Arc<Shared>,
    /// Held over the walks that are due.
    walking: Mutex<()>,
    /// Some inode may have a policy of its own.
    may_have_rules: AtomicBool,
    /// Rises when the policy of an inode may have become another.
    version: AtomicU64,
    /// Names that inodes use and nobody defines.
    undefined: RwLock<BTreeSet<String>>,
}

impl Drop for PolicyWalker {
    fn drop(&mut self) {
        self.stop();
    }
}

impl PolicyWalker {
    pub fn stop(&self) {
        self.shared.wake.lock().stopped = true;
        self.shared.changed.notify_all();
    }

    pub fn wake(&self) {
        self.shared.wake.lock().requested = true;
        self.shared.changed.notify_all();
    }

    pub fn is_stopped(&self) -> bool {
        self.shared.wake.lock().stopped
    }

    /// Starts the thread, which calls `walk` at once and after each [`Self::wake`], until it
    /// returns `None`. `due` says whether an earlier mount left walks unfinished.
    pub fn start(
        &self,
        due: bool,
        walk: impl Fn() -> Option<Result<(), VfsError>> + Send + 'static,
    ) -> std::io::Result<()> {
        self.may_have_rules.store(due, Ordering::Release);
        self.shared.wake.lock().requested = true;
        let shared = Arc::clone(&self.shared);
        let work = move || {
            let mut pause = None;
            loop {
                {
                    let mut wake = shared.wake.lock();
                    while !wake.requested && !wake.stopped {
                        match pause {
                            Some(pause)
                                if shared.changed.wait_for(&mut wake, pause).timed_out() =>
                            {
                                break;
                            }
                            Some(_) => {}
                            None => shared.changed.wait(&mut wake),
                        }
                    }
                    if wake.stopped {
                        return;
                    }
                    wake.requested = false;
                }
                let Some(walked) = walk() else { return };
                if shared.wake.lock().stopped {
                    return;
                }
                pause = walked.err().map(|error| {
                    tracing::warn!(%error, "contents do not follow their policies yet; it is tried again");
                    RETRY_DELAY
                });
            }
        };
        Worker::new("cairn-policy").run(work)
    }

    /// Excludes other runs of the walks that are due.
    pub fn lock_walks(&self) -> MutexGuard<'_, ()> {
        self.walking.lock()
    }

    /// Whether walks were due at the start, so that an inode may have a policy of its own.
    pub fn may_have_rules(&self) -> bool {
        self.may_have_rules.load(Ordering::Acquire)
    }

    /// Rises whenever the policy of an inode may have changed.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub fn note_change(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// The `candidates` that the last walk found in use without a definition.
    pub fn undefined_among(&self, candidates: &BTreeSet<String>) -> Vec<String> {
        self.undefined.read().intersection(candidates).cloned().collect()
    }

    pub fn set_undefined(&self, names: BTreeSet<String>) {
        *self.undefined.write() = names;
    }
}
