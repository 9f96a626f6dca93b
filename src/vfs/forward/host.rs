//! The sessions that run on this node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};

use super::lock_table::LockTable;
use super::session::{Session, Validity};
use super::task::off_runtime;
use crate::vfs::active::ActiveVfs;

/// After this long, a drain leaves the remaining sessions to end as in a failover.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Host {
    active: Arc<ActiveVfs>,
    locks: Arc<Mutex<LockTable>>,
    sessions: Mutex<Vec<Arc<Session>>>,
    /// The number of the last session. None begins while this is locked.
    admission: Mutex<u64>,
}

impl Host {
    pub fn new(active: &Arc<ActiveVfs>) -> Self {
        Self {
            active: Arc::clone(active),
            locks: Arc::default(),
            sessions: Mutex::default(),
            admission: Mutex::default(),
        }
    }

    /// Begins a session in place of the node's last one. Returns `None` during a drain.
    pub fn admit(&self, node: &str, is_writable: bool, is_valid: Validity) -> Option<Arc<Session>> {
        let mut last = self.admission.try_lock()?;
        *last += 1;
        let session = Session::new(*last, node, &self.active, &self.locks, is_writable, is_valid);
        let mut sessions = self.sessions.lock();
        sessions.iter().filter(|old| old.node == node).for_each(|old| old.ended.cancel());
        sessions.push(Arc::clone(&session));
        Some(session)
    }

    /// Frees the handles and locks of the sessions that have ended. Call it several times a second.
    pub fn sweep(&self) {
        let sessions = self.sessions.lock().clone();
        for session in sessions.iter().filter(|session| session.sweep()) {
            self.sessions.lock().retain(|other| !Arc::ptr_eq(other, session));
        }
    }

    /// Runs `work` while the sessions change nothing. Returns `None` if their running changes do not
    /// finish in time.
    pub fn while_paused<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let _admission = self.admission.lock();
        let sessions = self.sessions.lock().clone();
        let bridge = self.active.get().bridge().clone();
        let _paused = bridge
            .wait(DRAIN_TIMEOUT, join_all(sessions.iter().map(|session| session.pause())))
            .ok()?;
        Some(work())
    }

    /// Ends every session with its changes durable, so that open files continue on the next leader.
    /// No session begins while the guard exists. `own` is the name of this node.
    pub fn drain(&self, own: &str) -> MutexGuard<'_, u64> {
        let admission = self.admission.lock();
        let sessions = self.sessions.lock().clone();
        let bridge = self.active.get().bridge().clone();
        let drain = async |session: &Arc<Session>| {
            let drained = off_runtime(bridge.clone(), Arc::clone(session).drain()).await;
            if let Err(error) = drained.flatten() {
                tracing::warn!(%error, node = session.node, "cannot sync a node's open files");
            }
            session.ended.cancel();
            if session.node != own {
                session.disconnected.cancelled().await;
            }
        };
        if let Err(error) = bridge.wait(DRAIN_TIMEOUT, join_all(sessions.iter().map(drain))) {
            tracing::warn!(%error, "cannot end every node's session in order");
        }
        for session in sessions {
            session.ended.cancel();
        }
        self.sweep();
        admission
    }
}
