//! The leader's side of forwarding: admits the sessions of the nodes, and ends them.
//!
//! Every node has a host, because any node may be elected. While it leads, the host has a term and
//! one session for each node's mount, its own included. While there is no leader, it can serve its
//! own mount with a session that only reads.
//!
//! A term begins with a grace period, in which the clients of the previous leader restore their
//! open files and locks. A session is drained before a planned change of leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use super::resume::term::{Leadership, Term};
use super::session::{Applicant, Session};
use super::task::off_runtime;
use crate::active::ActiveVfs;
use crate::error::Result;

/// After this long, a drain leaves the remaining sessions to end as in a failover.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Owns the sessions that run on this node, and the term that they belong to.
pub struct Host {
    active: Arc<ActiveVfs>,
    /// The last term in which this node has led.
    term: Mutex<Option<Arc<Term>>>,
    sessions: Mutex<Vec<Arc<Session>>>,
    /// Holds the number of the latest session. A drain or a pause keeps it locked, so that no
    /// session begins meanwhile.
    admission: Mutex<u64>,
}

impl Host {
    pub fn new(active: &Arc<ActiveVfs>) -> Self {
        Self {
            active: Arc::clone(active),
            term: Mutex::default(),
            sessions: Mutex::default(),
            admission: Mutex::default(),
        }
    }

    fn current_term(&self) -> Option<Arc<Term>> {
        self.term.lock().clone().filter(|term| term.is_valid())
    }

    /// Begins a term with its grace period, unless that epoch has begun already.
    pub fn lead(&self, leadership: Leadership) -> Result<()> {
        let mut term = self.term.lock();
        let has_begun = term.as_ref().is_some_and(|last| last.leadership.epoch == leadership.epoch);
        if has_begun || !(leadership.is_valid)() {
            return Ok(());
        }

        // End the sessions of the previous term first. Their handles have moved to the new
        // filesystem, where a client's replay may have to create the same inodes again.
        if let Some(last) = &*term {
            last.close();
        }
        self.end_sessions();
        let vfs = Arc::clone(&self.active.get());
        *term = Some(Term::begin(leadership, &vfs)?);
        Ok(())
    }

    /// Begins a session in place of the node's last one. Returns `None` during a drain, and unless
    /// this node leads.
    pub fn admit(&self, applicant: Applicant) -> Option<Arc<Session>> {
        let term = self.current_term()?;
        self.begin_session(applicant, Some(term))
    }

    /// Begins a session that reads this node's own tree. Returns `None` during a drain.
    pub fn admit_reader(&self, own_node: &str) -> Option<Arc<Session>> {
        let has_lease = Arc::new(|| true);
        let node = own_node.to_owned();
        let applicant = Applicant { node, has_lease, has_store: false };
        let term = None;
        self.begin_session(applicant, term)
    }

    /// Ends the earlier sessions of the node, and begins a new one. Without a `term`, it only
    /// reads.
    fn begin_session(&self, applicant: Applicant, term: Option<Arc<Term>>) -> Option<Arc<Session>> {
        let mut last_number = self.admission.try_lock()?;
        *last_number += 1;

        let sessions = self.sessions.lock().clone();
        for old in sessions.iter().filter(|old| old.node == applicant.node) {
            old.end();
        }

        let session = Session::new(*last_number, applicant, &self.active, term);
        self.sessions.lock().push(Arc::clone(&session));
        Some(session)
    }

    /// Expires the clients that will not return, ends the grace period when it is time, and frees
    /// the handles of the sessions that have ended. Call it several times a second. `has_lease`
    /// says whether the node with a given name is still a live member of the cluster.
    pub fn sweep(&self, has_lease: &dyn Fn(&str) -> bool) {
        if let Some(term) = self.current_term()
            && let Err(error) = self.expire_overdue_clients(&term, has_lease)
            && !error.has_errno(Errno::ROFS)
        {
            tracing::warn!(%error, "cannot update the list of the mounts; retrying");
        }
        self.sweep_sessions();
    }

    /// Expires the clients that will not return, and ends the grace period if it is complete.
    fn expire_overdue_clients(
        &self,
        term: &Arc<Term>,
        has_lease: &dyn Fn(&str) -> bool,
    ) -> Result<()> {
        let patience = term.leadership.patience;
        let mut expired = term.roster.lock().overdue(Instant::now(), patience, has_lease);
        let is_handing_over = self.admission.is_locked();
        let sessions = self.sessions.lock().clone();
        for session in &sessions {
            expired.extend(session.abandoned_client(is_handing_over));
        }

        if !expired.is_empty() {
            term.expire(&expired)?;
        }
        term.end_grace_if_complete()
    }

    /// Frees what has expired in each session, and drops those that have ended and hold nothing.
    fn sweep_sessions(&self) {
        let sessions = self.sessions.lock().clone();
        for session in &sessions {
            let is_finished = session.sweep();
            if is_finished {
                self.sessions.lock().retain(|other| !Arc::ptr_eq(other, session));
            }
        }
    }

    fn end_sessions(&self) {
        let sessions = self.sessions.lock().clone();
        for session in sessions {
            session.end();
        }
        self.sweep_sessions();
    }

    /// Drains the sessions for an unmount. This node's own mount is expired, so that the next
    /// leader's grace period does not wait for it.
    pub fn close(&self, own_node: &str) {
        let _drained = self.drain(own_node);
        if let Some(term) = self.current_term() {
            let sessions = self.sessions.lock().clone();
            let own_sessions = sessions.iter().filter(|session| session.node == own_node);
            let clients: Vec<_> = own_sessions.filter_map(|session| session.client()).collect();
            if let Err(error) = term.expire(&clients) {
                tracing::warn!(%error, "cannot note that this mount has ended");
            }
            term.close();
        }
        self.end_sessions();
    }

    /// Runs `work` while the sessions change nothing. Returns `None` if their running changes do
    /// not finish in time.
    pub fn while_paused<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let _admission = self.admission.lock();
        let sessions = self.sessions.lock().clone();
        let bridge = self.active.get().bridge().clone();
        let _paused = bridge
            .wait(DRAIN_TIMEOUT, join_all(sessions.iter().map(|session| session.pause())))
            .ok()?;
        Some(work())
    }

    /// Ends every session with its changes durable, so that the next leader needs no replay.
    /// No session begins while the guard exists. `own_node` is the name of this node.
    pub fn drain(&self, own_node: &str) -> MutexGuard<'_, u64> {
        let admission = self.admission.lock();
        let sessions = self.sessions.lock().clone();
        let bridge = self.active.get().bridge().clone();
        let drain = async |session: &Arc<Session>| {
            let drained = off_runtime(bridge.clone(), Arc::clone(session).drain()).await;
            if let Err(error) = drained.flatten() {
                tracing::warn!(%error, node = session.node, "cannot sync a node's open files");
            }
            session.ended.cancel();
            if session.node != own_node {
                session.disconnected.cancelled().await;
            }
        };

        if let Err(error) = bridge.wait(DRAIN_TIMEOUT, join_all(sessions.iter().map(drain))) {
            tracing::warn!(%error, "cannot end every node's session in order");
        }

        for session in sessions {
            session.ended.cancel();
        }
        self.sweep_sessions();
        admission
    }
}
