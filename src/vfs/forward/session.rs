//! A session: the leader's state for one connection of one node's mount.
//!
//! In a cluster, one node is elected leader for a term. The other nodes forward the calls of their
//! mounts to it.
//!
//! A session ends with its connection, with the leader's term, or with the node's lease. No call
//! has any effect after that. A client can resume in a new session, where it reclaims its open
//! files and locks. The old session's handles stay open until the client has done so, or has
//! expired. Each term begins with a grace period, which is reserved for reclaims.
//!
//! To *drain* a session is to make all of its changes durable and then end it.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Instant;

use cairnfs_base::runtime::{Bridge, Cancel};
use cairnfs_metadata::ClientId;
use parking_lot::RwLock;
use rustix::io::Errno;

use super::call::{Fault, Outcome, Reply, Request};
use super::executor::Executor;
use super::resume::sequencer::Sequencer;
use super::resume::term::{Term, Validity};
use crate::active::ActiveVfs;
use crate::error::Result;

/// A node that requests a session.
pub struct Applicant {
    pub node: String,
    /// Returns whether the node's present lease still lasts.
    pub has_lease: Validity,
    /// The node has a store of its own, from which it can read committed files.
    pub has_store: bool,
}

/// Runs the calls of one node's mount until the session ends.
pub struct Session {
    pub(super) node: String,
    number: u64,
    /// False if the session has no leader, and only reads this node's own tree.
    pub(super) is_writable: bool,
    /// Gives blocking code access to the async runtime.
    pub(super) bridge: Bridge,
    /// Cancelled when the session ends.
    pub(super) ended: Cancel,
    /// Cancelled when the node's connection has closed.
    pub(super) disconnected: Cancel,
    /// When the end of the session was first noticed.
    ended_at: OnceLock<Instant>,
    has_lease: Validity,
    term: Arc<Term>,
    /// Runs the calls. Its executor holds the session's open files and inode references.
    sequencer: Sequencer,
    /// Held for reading during each poll of a call, and for writing when the session ends, so that
    /// no call overlaps the release of the session's locks.
    poll_lock: RwLock<()>,
    /// Held for writing during a pause, and for reading during each call that is not *repeatable*.
    /// A call is repeatable if it has no effect that outlasts the session.
    pause_lock: tokio::sync::RwLock<()>,
    /// The session has ended in order, with all of its changes durable.
    is_drained: AtomicBool,
}

impl Session {
    /// Creates a session. Without a `term`, it only reads this node's own tree.
    pub(super) fn new(
        number: u64,
        applicant: Applicant,
        active: &Arc<ActiveVfs>,
        term: Option<Arc<Term>>,
    ) -> Arc<Self> {
        let Applicant { node, has_lease, has_store } = applicant;
        let is_writable = term.is_some();
        let term = term.unwrap_or_else(Term::without_leader);
        let executor = Executor::new(number, active, &term, has_store);
        Arc::new(Self {
            sequencer: Sequencer::new(executor, &term, &node, number),
            node,
            number,
            is_writable,
            bridge: active.get().bridge().clone(),
            ended: Cancel::default(),
            disconnected: Cancel::default(),
            ended_at: OnceLock::new(),
            has_lease,
            term,
            poll_lock: RwLock::default(),
            pause_lock: tokio::sync::RwLock::default(),
            is_drained: AtomicBool::default(),
        })
    }

    pub(super) fn client(&self) -> Option<ClientId> {
        self.sequencer.executor.client()
    }

    /// Returns whether the session has ended, and ends it if its term, lease or client has expired.
    fn has_ended(&self) -> bool {
        let is_expired = |client| !self.term.roster.lock().contains(client);
        if self.is_writable
            && (!self.term.is_valid()
                || !(self.has_lease)()
                || self.client().is_some_and(is_expired))
        {
            self.ended.cancel();
        }
        self.ended.is_cancelled()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Acquire)
    }

    /// Runs a request. During a grace period, only reclaims run, and other requests wait.
    pub(super) async fn call(&self, request: Request) -> Outcome {
        if !self.term.grace_ended.is_cancelled() && !request.is_reclaim() {
            // An inherited change follows the replays, and precedes all other calls.
            let is_inherited = self.client().zip(request.number).is_some_and(|(client, number)| {
                self.term.unfinished.lock().is_inherited(client, number)
            });
            let barrier =
                if is_inherited { &self.term.reclaims_ended } else { &self.term.grace_ended };
            tokio::select! {
                () = barrier.cancelled() => {}
                () = self.ended.cancelled() => return Err(Fault::NotRun),
            }
        }

        // A change is refused while the session is paused. Its guard makes a later pause wait for
        // it.
        let _pause_guard = if request.call.is_repeatable() {
            None
        } else {
            Some(self.pause_lock.try_read().map_err(|_| Fault::NotRun)?)
        };
        if !self.is_writable && request.call.changed().is_some() {
            return Err(Errno::ROFS.into());
        }

        let result = self.run_until_ended(request).await?;
        result.map_err(|error| match error.raw_errno() {
            // The call failed because this node is no longer the leader. A client repeats it on the
            // next leader, which knows whether it has taken effect.
            libc::EROFS | libc::EIO if self.is_deposed() && self.client().is_some() => {
                Fault::Unknown
            }
            libc::EROFS if self.is_deposed() => Fault::NotRun,
            libc::EIO => {
                tracing::error!(%error, node = self.node, "a forwarded call failed");
                error.into()
            }
            _ => error.into(),
        })
    }

    /// Returns whether this node admitted the session as the leader, and has been fenced (replaced
    /// as the writer) since.
    fn is_deposed(&self) -> bool {
        self.is_writable && self.sequencer.executor.is_fenced()
    }

    /// Runs a request, and checks before each poll that the session still lasts. The outer result
    /// is a fault if the session ends before the call does.
    async fn run_until_ended(&self, request: Request) -> Outcome<Result<Reply>> {
        let mut work = Box::pin(self.sequencer.run(request));
        let mut ended = std::pin::pin!(self.ended.cancelled());
        // Until its first poll, the call has certainly not run. After that, it may have.
        let mut fault = Fault::NotRun;
        poll_fn(|context| {
            let _poll_guard = self.poll_lock.read();
            if self.has_ended() || ended.as_mut().poll(context).is_ready() {
                return Poll::Ready(Err(fault));
            }
            fault = Fault::Unknown;

            // If the session has ended during this poll, the result cannot be trusted. The call may
            // have run on this node's new tree as a follower, where a sync always succeeds.
            work.as_mut().poll(context).map(|result| {
                let may_be_wrong = result.is_ok() || self.client().is_some();
                if may_be_wrong && self.has_ended() { Err(fault) } else { Ok(result) }
            })
        })
        .await
    }

    /// Lets the running changes finish. New ones do not run while the guard exists.
    pub(super) async fn pause(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.pause_lock.write().await
    }

    /// Lets the running changes finish, makes all changes durable, and ends the session.
    pub(super) async fn drain(self: Arc<Self>) -> Result<()> {
        let _paused = self.pause().await;
        if self.is_writable && !self.has_ended() {
            self.sequencer.sync_all().await?;
            self.is_drained.store(!self.has_ended(), Ordering::Release);
        }
        self.ended.cancel();
        Ok(())
    }

    /// Ends the session, and returns once no call of it can have a further effect.
    pub(super) fn end(&self) {
        self.ended.cancel();
        // Wait for the polls that are in progress.
        drop(self.poll_lock.write());
    }

    /// Returns the session's client if the session has ended and the client is not expected to
    /// reconnect, because it has timed out or lost its lease. It cannot time out while the leader
    /// is handing over to another node, because no client can reconnect then.
    pub(super) fn abandoned_client(&self, is_handing_over: bool) -> Option<ClientId> {
        let client = self.client()?;
        if !self.has_ended() || !self.term.is_valid() {
            return None;
        }

        let waited = self.ended_at.get_or_init(Instant::now).elapsed();
        let has_timed_out = waited > self.term.leadership.patience && !is_handing_over;

        let is_latest_session = self.term.roster.lock().is_latest(client, self.number);
        (is_latest_session && (has_timed_out || !(self.has_lease)())).then_some(client)
    }

    /// Frees what has expired. Returns true once the session has ended and holds nothing.
    pub(super) fn sweep(&self) -> bool {
        let executor = &self.sequencer.executor;
        executor.expire_references();

        let is_needed = |client| self.term.roster.lock().needs_handles_of(client, self.number);
        if !self.has_ended() {
            return false;
        }
        if self.term.is_valid() && self.client().is_some_and(is_needed) {
            // The handles stay open for the client, but the inode references are dropped now. That
            // may delete files, which must not happen after the last checkpoint of a handover.
            executor.forget_references();
            return false;
        }

        let Some(_poll_guard) = self.poll_lock.try_write() else { return false };
        executor.release_all();
        true
    }
}
