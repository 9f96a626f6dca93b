//! The state that all sessions of a leader's term share: its clients, their locks and their open
//! files.
//!
//! The leader keeps rows about its clients in the replicated metadata, for its successor, and
//! publishes them by waiting until they are durable.
//!
//! A term begins with a grace period, in which the clients of the previous leader reclaim their
//! open files and locks. They then repeat their unfinished truncations and copies. No other call
//! runs meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Cancel;
use cairnfs_base::types::Ino;
use cairnfs_metadata::{ClientId, ClientRecord, ClientRows};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::roster::{Connected, Roster};
use super::shared_files::{ClosedHandles, SharedFiles};
use super::unfinished::{Change, ClientSlot, Stage, Unfinished};
use crate::error::Result;
use crate::filesystem::Vfs;
use crate::forward::lock_table::{LockTable, session_of_client};
use crate::forward::task::{off_runtime, resolve};
use crate::interface::Response;

/// The time limit for replicating the list of clients. Reads must go on without the backends.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The lock table knows clients by their IDs, which must differ from the small numbers of sessions.
const MIN_CLIENT_ID: u64 = 1 << 63;

/// Returns whether a term, or a node's lease in it, still lasts.
pub type Validity = Arc<dyn Fn() -> bool + Send + Sync>;

/// Describes the term that this node has been elected for.
pub struct Leadership {
    /// The fencing epoch, which rises with each election.
    pub epoch: u64,
    pub is_valid: Validity,
    /// Every node of the cluster is known to support resumption, and so keeps the clients' rows
    /// current when it leads. Rows from before the previous term can then be trusted too.
    pub is_known_to_resume: bool,
    /// The time after which a silent client loses its locks and its log, even if it has a lease.
    pub patience: Duration,
}

/// The state that the sessions of one leader share.
pub(in crate::forward) struct Term {
    pub leadership: Leadership,
    /// The term's own filesystem, which refuses changes once the term has ended.
    vfs: Weak<Vfs>,
    pub locks: Mutex<LockTable>,
    pub files: SharedFiles,
    pub roster: Mutex<Roster>,
    pub unfinished: Mutex<Unfinished>,
    /// Cancelled once all clients have reclaimed their state, so that inherited changes may run.
    pub reclaims_ended: Cancel,
    reclaims_ended_at: OnceLock<Instant>,
    /// Cancelled at the end of the grace period. Until then, only calls that reclaim are run.
    pub grace_ended: Cancel,
    is_closed: AtomicBool,
}

impl Term {
    /// Returns a term without clients, in which a node reads its own tree.
    pub fn without_leader() -> Arc<Self> {
        let leadership = Leadership {
            epoch: 0,
            is_valid: Arc::new(|| false),
            is_known_to_resume: false,
            patience: Duration::ZERO,
        };
        let term = Self::new(leadership, Weak::new(), Roster::default(), Unfinished::default());
        term.grace_ended.cancel();
        term
    }

    /// Begins the grace period for the clients of the previous leader.
    pub fn begin(leadership: Leadership, vfs: &Arc<Vfs>) -> Result<Arc<Self>> {
        let rows = &vfs.shared.namespace.clients;
        let mut roster = Roster::default();
        let mut unfinished = Unfinished::default();
        for (client, record) in rows.clients()? {
            // An older record is trusted only if all leaders keep these records current. Otherwise
            // a leader in between may have given the client's locks to others without removing it.
            if record.epoch + 1 == leadership.epoch || leadership.is_known_to_resume {
                roster.add_previous_client(client, &record.node, Instant::now());
                for (slot, serial) in rows.unconfirmed_calls(client)? {
                    let change = Change { serial, stage: Stage::Inherited };
                    unfinished.insert(ClientSlot { client, slot }, change);
                }
            }
        }
        Ok(Self::new(leadership, Arc::downgrade(vfs), roster, unfinished))
    }

    fn new(
        leadership: Leadership,
        vfs: Weak<Vfs>,
        roster: Roster,
        unfinished: Unfinished,
    ) -> Arc<Self> {
        Arc::new(Self {
            leadership,
            vfs,
            locks: Mutex::default(),
            files: SharedFiles::default(),
            roster: Mutex::new(roster),
            unfinished: Mutex::new(unfinished),
            reclaims_ended: Cancel::default(),
            reclaims_ended_at: OnceLock::new(),
            grace_ended: Cancel::default(),
            is_closed: AtomicBool::default(),
        })
    }

    /// Returns whether this node still leads in this term, and has not closed it.
    pub fn is_valid(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire) && (self.leadership.is_valid)()
    }

    /// Ends the term. The rows of its clients stay for the successor.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Returns the filesystem. Fails with `EROFS` unless it accepts changes.
    pub fn writable_vfs(&self) -> Result<Arc<Vfs>> {
        let vfs = self.vfs.upgrade().ok_or(Errno::ROFS)?;
        vfs.base.access.refuse_fenced()?;
        Ok(vfs)
    }

    /// Returns the metadata rows that are kept for a successor. Fails with `EROFS` unless the
    /// filesystem accepts changes.
    pub fn client_rows(&self) -> Result<Arc<ClientRows>> {
        Ok(Arc::clone(&self.writable_vfs()?.shared.namespace.clients))
    }

    /// Waits until the rows that were written so far are as durable as the policy of `ino`
    /// requires.
    pub async fn publish(&self, ino: Ino) -> Result<()> {
        let steps = self.writable_vfs()?.sync_directory_steps(ino);
        resolve(Response::Blocking(Box::new(steps))).await
    }

    /// Like [`Self::publish`] for the root, but waits only briefly and only logs a failure.
    pub async fn try_to_publish(&self) {
        match tokio::time::timeout(PUBLICATION_TIMEOUT, self.publish(Ino::ROOT)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot replicate the list of the mounts"),
            Err(_) => tracing::warn!("the list of the mounts is not replicated yet"),
        }
    }

    /// Gives `session` to the client that the node has named, or to a new one.
    pub fn connect(
        &self,
        previous_id: Option<ClientId>,
        node: &str,
        session: u64,
    ) -> Result<Connected> {
        let rows = self.client_rows()?;
        let new_id = ClientId(fastrand::u64(MIN_CLIENT_ID..));
        let record = ClientRecord { node: node.to_owned(), epoch: self.leadership.epoch };

        let mut roster = self.roster.lock();
        let connected = roster.connect(previous_id, new_id, node, session, Instant::now());
        // A failure only means that the client cannot resume after a failover. It is tolerated, so
        // that a full disk does not keep the client from reading.
        if let Err(error) = rows.set_client(connected.client, &record) {
            tracing::warn!(%error, node, "cannot record a node's mount for the next leader");
        }
        Ok(connected)
    }

    /// Notes that a client releases a handle. Its last one removes its mark (the record of how much
    /// of its log is durable), and a file that no client has open need not be kept any more.
    pub fn note_release(&self, ino: Ino, client: ClientId) -> Result<()> {
        let closed = self.files.note_release(ino, client);
        // After its term, the rows belong to the successor.
        let Ok(rows) = self.client_rows() else { return Ok(()) };
        if !self.is_valid() {
            return Ok(());
        }

        if closed >= ClosedHandles::AllOfClient {
            rows.remove_mark(client, ino)?;
        }
        if closed == ClosedHandles::All && self.grace_ended.is_cancelled() {
            rows.stop_keeping(ino)?;
        }
        Ok(())
    }

    /// Forgets clients that will not return, and releases their locks. Their rows are removed and
    /// published first, so that a successor does not let them reclaim locks that others have taken.
    pub fn expire(self: &Arc<Self>, clients: &[ClientId]) -> Result<()> {
        // If this term has ended, a client's lease may have been lost for the same reason as the
        // leader's, so the client is left for the successor.
        if !self.is_valid() {
            return Ok(());
        }
        let vfs = self.writable_vfs()?;
        {
            let mut roster = self.roster.lock();
            let stays = |client| roster.contains(client) && !clients.contains(&client);
            // This only removes rows, so it succeeds even on a full disk.
            vfs.shared.namespace.clients.retain_clients(stays)?;
            for client in clients {
                roster.remove(*client);
                self.unfinished.lock().remove_client(*client);
            }
        }

        let term = Arc::clone(self);
        let publication = async move { term.try_to_publish().await };
        vfs.bridge().block_on(off_runtime(vfs.bridge().clone(), publication))?;
        for client in clients {
            self.locks.lock().remove_session(session_of_client(*client));
        }
        Ok(())
    }

    /// Ends the grace period once every client has reclaimed its state and repeated its inherited
    /// changes, or has expired.
    pub fn end_grace_if_complete(&self) -> Result<()> {
        let roster = self.roster.lock();
        if self.grace_ended.is_cancelled() || !roster.is_complete() {
            return Ok(());
        }
        let vfs = self.writable_vfs()?;

        // A client never repeats a call that its program has abandoned, so this wait is limited.
        self.reclaims_ended.cancel();
        let waited = self.reclaims_ended_at.get_or_init(Instant::now).elapsed();
        let inherited = self.unfinished.lock().inherited();
        if !inherited.is_empty() && waited < self.leadership.patience {
            return Ok(());
        }
        for ClientSlot { client, slot } in inherited {
            vfs.shared.namespace.clients.remove_announcement(client, slot)?;
        }

        // A full disk must not keep the cluster from reading.
        if let Err(error) = self.remove_unclaimed(&vfs, &roster) {
            tracing::warn!(%error, "cannot remove what the previous leader's clients have left");
        }
        vfs.set_awaits_replay(false);
        self.grace_ended.cancel();
        Ok(())
    }

    /// Removes the rows of the clients that have not returned. Files that were kept only because a
    /// client had them open are released, unless somebody has reopened them.
    fn remove_unclaimed(&self, vfs: &Vfs, roster: &Roster) -> Result<()> {
        let rows = &vfs.shared.namespace.clients;
        rows.retain_clients(|client| roster.contains(client))?;

        for ino in rows.kept_files()? {
            if self.files.clients_of(ino).is_empty() {
                rows.stop_keeping(ino)?;
                vfs.orphans.release_orphan(ino)?;
            }
        }
        Ok(())
    }
}
