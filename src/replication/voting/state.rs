//! One session's view of the voting stores of its cluster.
//!
//! Every node remembers the newest in-sync set that it has heard of. The leader also keeps a
//! [`Roster`], which decides the stores that an acknowledgement waits for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use cairnfs_backends::journal::vote::{InSyncSet, Stores, Term};
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, WriterId};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use super::liveness::Liveness;
use super::rules::Roster;

/// The voting state that the threads of one session share. The keeper and the heartbeats update it,
/// and acknowledgements and status reports read it.
pub struct Voting {
    clock: Arc<dyn Clock>,
    /// Tracks which stores have stopped answering heartbeats.
    pub liveness: Arc<Liveness>,
    /// The newest in-sync set that etcd or a store has reported.
    newest_set: Mutex<Option<InSyncSet>>,
    /// The leader's working copy of the in-sync set, or `None` if this session does not lead.
    roster: watch::Sender<Option<Arc<Roster>>>,
    /// When each store last held up a write that a majority had, or failed to catch up. The keeper
    /// leaves such a store out of the in-sync set for a while.
    pub(super) stragglers: Mutex<BTreeMap<Uuid, Instant>>,
    /// The stores that the leader is bringing up to date, each with the error of its last failed
    /// attempt.
    pub(super) filling: Mutex<BTreeMap<BackendId, Option<String>>>,
    /// The reason why the leader cannot acknowledge writes, while too few members are usable.
    pub(super) obstacle: Mutex<Option<String>>,
}

impl Voting {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            liveness: Arc::new(Liveness::new(Arc::clone(&clock))),
            clock,
            newest_set: Mutex::default(),
            roster: watch::Sender::default(),
            stragglers: Mutex::default(),
            filling: Mutex::default(),
            obstacle: Mutex::default(),
        }
    }

    /// Returns the monotonic time by which the voting measures its timeouts.
    pub(super) fn now(&self) -> Instant {
        self.clock.instant()
    }

    /// Remembers an in-sync set that etcd or a store has reported, unless a newer one is known.
    pub fn note_reported_set(&self, set: Option<&InSyncSet>) {
        if let Some(set) = set {
            set.update(&mut self.newest_set.lock());
        }
    }

    /// Returns the newest in-sync set that this session has heard of.
    pub fn newest_set(&self) -> Option<InSyncSet> {
        self.newest_set.lock().clone()
    }

    /// Returns whether the volume has voting stores, according to the newest known set.
    pub fn has_voters(&self) -> bool {
        self.newest_set.lock().as_ref().is_some_and(|set| !set.voters.is_empty())
    }

    /// Returns whether the members of the in-sync set have every write that the session `writer`
    /// has acknowledged.
    pub fn covers(&self, writer: WriterId) -> bool {
        self.newest_set.lock().as_ref().is_some_and(|set| set.streams.contains(&writer.stream()))
    }

    /// Makes this session the leader of `term`, continuing from the `inherited` set of its
    /// predecessor. Returns the in-sync set with which the term begins.
    pub(super) fn begin_leading(&self, term: Term, inherited: Option<&InSyncSet>) -> InSyncSet {
        let roster = Roster::new(term, inherited);
        let set = roster.set.clone();
        if inherited.is_some() {
            self.note_reported_set(Some(&set));
        }
        self.roster.send_replace(Some(Arc::new(roster)));
        set
    }

    /// Returns a snapshot of the roster, or `None` if this session does not lead.
    pub(super) fn roster(&self) -> Option<Arc<Roster>> {
        self.roster.borrow().clone()
    }

    /// Applies `change` to the roster, and wakes the waiting acknowledgements if they may now
    /// proceed. Returns `None`, without calling `change`, if this session does not lead.
    pub(super) fn update_roster<T>(&self, change: impl FnOnce(&mut Roster) -> T) -> Option<T> {
        let mut result = None;
        self.roster.send_if_modified(|roster| {
            let Some(roster) = roster else { return false };
            let roster = Arc::make_mut(roster);
            let was_committed = roster.is_committed;
            let joining_before = roster.joining.len();
            result = Some(change(roster));
            // The result decides whether the subscribers are woken.
            roster.is_committed != was_committed || roster.joining.len() != joining_before
        });
        result
    }

    /// Returns a future that completes when the awaited stores may have changed: when leadership
    /// begins, a set is proposed or committed, or the number of joining stores changes.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.roster.subscribe();
        async move { drop(changes.changed().await) }
    }

    /// Returns whether this leader's acknowledgements wait for particular stores.
    pub(crate) fn is_enforced(&self) -> bool {
        // Ask the roster about a write that no store has. If even that may be acknowledged, the
        // roster requires nothing.
        self.roster().is_some_and(|roster| !roster.may_acknowledge(|_, _| false))
    }

    /// Returns the backends that must have a write before this leader acknowledges it: the stores
    /// that are in sync, and those that are joining them.
    pub(crate) fn awaited_backends(&self) -> Vec<BackendId> {
        self.roster().iter().flat_map(|roster| roster.awaited()).map(|(_, id)| id.clone()).collect()
    }

    /// Returns the stores that this leader keeps in sync.
    pub(crate) fn in_sync(&self) -> Stores {
        self.roster().map(|roster| roster.in_sync.clone()).unwrap_or_default()
    }

    /// Returns the stores that the leader is bringing up to date, each with the error of its last
    /// failed attempt.
    pub fn filling(&self) -> BTreeMap<BackendId, Option<String>> {
        self.filling.lock().clone()
    }

    /// Returns the reason why the leader cannot acknowledge writes, if there is one.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Returns whether the in-sync set depends on backend `id`: without it, the remaining members
    /// would not be a majority of the remaining voters. Always false unless this session leads.
    pub fn majority_depends_on(&self, id: &BackendId) -> bool {
        self.roster().is_some_and(|roster| {
            let mut set = roster.set.clone();
            set.voters.retain(|_, other| other != id);
            set.members.iter().filter(|store| set.voters.contains_key(store)).count()
                < set.majority()
        })
    }
}
