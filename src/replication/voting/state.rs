//! A session's state of the voters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use super::liveness::Liveness;
use super::rules::Roster;
use crate::backends::journal::vote::{InSyncSet, Stores, Term};
use crate::runtime::Clock;
use crate::types::{BackendId, WriterId};

pub(crate) struct Voting {
    clock: Arc<dyn Clock>,
    pub liveness: Arc<Liveness>,
    /// The newest set that etcd or a store has reported.
    newest_set: Mutex<Option<InSyncSet>>,
    /// Present in a leader's session.
    roster: watch::Sender<Option<Arc<Roster>>>,
    /// When each store last held up a write that a majority had.
    pub(super) stragglers: Mutex<BTreeMap<Uuid, Instant>>,
    /// The stores that the leader is filling, with the last failure.
    pub(super) filling: Mutex<BTreeMap<BackendId, Option<String>>>,
    /// Why the leader can acknowledge nothing.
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

    /// Remembers a reported set, if it is newer than the known one.
    pub fn learn(&self, set: Option<&InSyncSet>) {
        if let Some(set) = set {
            set.update(&mut self.newest_set.lock());
        }
    }

    pub fn known(&self) -> Option<InSyncSet> {
        self.newest_set.lock().clone()
    }

    pub fn has_voters(&self) -> bool {
        self.newest_set.lock().as_ref().is_some_and(|set| !set.voters.is_empty())
    }

    /// Returns whether the in-sync set has all that the session of `writer` has acknowledged.
    pub fn covers(&self, writer: WriterId) -> bool {
        self.newest_set.lock().as_ref().is_some_and(|set| set.streams.contains(&writer.stream()))
    }

    /// Makes this a leader's session. Returns the set with which it begins.
    pub(super) fn begin_leading(&self, term: Term, inherited: Option<&InSyncSet>) -> InSyncSet {
        let roster = Roster::new(term, inherited);
        let set = roster.set.clone();
        if inherited.is_some() {
            self.learn(Some(&set));
        }
        self.roster.send_replace(Some(Arc::new(roster)));
        set
    }

    pub(super) fn roster(&self) -> Option<Arc<Roster>> {
        self.roster.borrow().clone()
    }

    /// Changes the roster, and wakes the waiters if they may now proceed.
    pub(super) fn update_roster<T>(&self, change: impl FnOnce(&mut Roster) -> T) -> Option<T> {
        let mut result = None;
        self.roster.send_if_modified(|roster| {
            let Some(roster) = roster else { return false };
            let roster = Arc::make_mut(roster);
            let before = (roster.is_committed, roster.joining.len());
            result = Some(change(roster));
            before != (roster.is_committed, roster.joining.len())
        });
        result
    }

    /// Returns a future that ends at the next change of the leader's set.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.roster.subscribe();
        async move { drop(changes.changed().await) }
    }

    /// Returns whether this leader's acknowledgements wait for particular stores.
    pub fn is_enforced(&self) -> bool {
        self.roster().is_some_and(|roster| !roster.may_acknowledge(|_, _| false))
    }

    /// Returns the backends that they wait for.
    pub fn awaited_backends(&self) -> Vec<BackendId> {
        self.roster().iter().flat_map(|roster| roster.awaited()).map(|(_, id)| id.clone()).collect()
    }

    /// Returns the stores that this leader keeps in sync.
    pub fn in_sync(&self) -> Stores {
        self.roster().map(|roster| roster.in_sync.clone()).unwrap_or_default()
    }

    pub fn filling(&self) -> BTreeMap<BackendId, Option<String>> {
        self.filling.lock().clone()
    }

    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Returns whether the other members would be no majority of the other voters.
    pub fn needs(&self, id: &BackendId) -> bool {
        self.roster().is_some_and(|roster| {
            let mut set = roster.set.clone();
            set.voters.retain(|_, other| other != id);
            set.members.iter().filter(|store| set.voters.contains_key(store)).count()
                < set.majority()
        })
    }
}
