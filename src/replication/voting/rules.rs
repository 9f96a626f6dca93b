//! The rules that decide who may lead and how the in-sync set changes.
//!
//! The in-sync set lists the voters and, among them, its *members*. A store can become a voter or a
//! member once it is *filled*, which means that it has received all earlier writes.
//!
//! A store is identified by a UUID, which changes when it is wiped. Its backend id stays the same.
//!
//! An [`Election`] tells a candidate whether enough voters are reachable. A [`Roster`] turns the
//! leader's observations into the next set. Neither performs I/O, so a model can test them.

use std::collections::BTreeSet;

use cairnfs_backends::journal::vote::{InSyncSet, Stores, Term};
use cairnfs_base::types::BackendId;
use uuid::Uuid;

/// Voting begins with this many stores, because fewer could not outlive one of them.
pub const MIN_VOTERS: usize = 3;
/// The number of recent leaders whose journal streams a set lists. A *stream* identifies the
/// journal records that one leader has written. If a leader is no longer listed, any of its records
/// that no successor has applied count as a conflict.
const MAX_STREAMS: usize = 128;

/// The voters that a candidate has reached, which decide whether it can take over.
#[derive(Debug, Clone)]
pub struct Election {
    /// The newest set that etcd or any of the stores knows.
    pub set: InSyncSet,
    /// The voters that have responded.
    pub present: Stores,
}

impl Election {
    /// Selects the voters of `set` among the `responding` stores. Returns `None` if the volume has
    /// no voters.
    pub fn new(set: &InSyncSet, responding: &Stores) -> Option<Self> {
        let mut present = responding.clone();
        present.retain(|store, _| set.voters.contains_key(store));
        if set.voters.is_empty() { None } else { Some(Self { set: set.clone(), present }) }
    }

    /// Returns the stores that have every acknowledged write.
    pub fn sources(&self) -> Vec<BackendId> {
        let members = self.present.iter().filter(|(store, _)| self.set.members.contains(store));
        members.map(|(_, id)| id.clone()).collect()
    }

    /// Returns the voters that have not responded.
    pub fn absent(&self) -> Vec<BackendId> {
        let absent = self.set.voters.iter().filter(|(store, _)| !self.present.contains_key(store));
        absent.map(|(_, id)| id.clone()).collect()
    }

    /// Returns why the present voters cannot elect a leader, or `None` if they can. They must be a
    /// majority, and include a member.
    pub fn obstacle(&self) -> Option<String> {
        if self.present.len() >= self.set.majority() && !self.sources().is_empty() {
            return None;
        }

        let absent: Vec<_> = self.absent().iter().map(|id| format!("\"{id}\"")).collect();
        Some(format!(
            "the {} voting stores have no majority without {}",
            self.set.voters.len(),
            absent.join(" and ")
        ))
    }
}

/// The leader's observations of the stores.
#[derive(Debug, Default)]
pub(super) struct StoreObservations {
    /// The stores that respond and accept writes.
    pub usable: BTreeSet<Uuid>,
    /// The joining stores that have received all earlier writes.
    pub filled: Stores,
    /// The voters that the user is taking out of service.
    pub leaving: BTreeSet<Uuid>,
}

/// The leader's working copy of the in-sync set, including a change that is under way.
#[derive(Debug, Clone)]
pub(super) struct Roster {
    /// This leader's period of leadership.
    pub term: Term,
    /// The last set that was proposed.
    pub set: InSyncSet,
    /// The members of the last committed set and of every later proposal, any of which a successor
    /// may find to be the newest.
    pub in_sync: Stores,
    /// Stores that get every new write while they receive the earlier ones.
    pub joining: Stores,
    /// Whether `set` has been written to etcd and to all of its members.
    pub is_committed: bool,
    /// Whether a set of this term has been committed, or the volume never had one. Until then, no
    /// write is acknowledged.
    pub is_established: bool,
}

fn members_of(set: &InSyncSet) -> Stores {
    let mut members = set.voters.clone();
    members.retain(|store, _| set.members.contains(store));
    members
}

impl Roster {
    /// Creates the roster of a new leader. `inherited` is the newest set of its predecessors, if
    /// any.
    pub fn new(term: Term, inherited: Option<&InSyncSet>) -> Self {
        let set =
            InSyncSet { epoch: term.epoch, version: 0, ..inherited.cloned().unwrap_or_default() };
        let mut roster = Self {
            term,
            in_sync: members_of(&set),
            set,
            joining: Stores::new(),
            is_committed: inherited.is_none(),
            is_established: inherited.is_none(),
        };
        roster.register_own_stream();
        roster
    }

    /// Adds this leader's journal stream to the set, or clears the streams if there are no voters.
    fn register_own_stream(&mut self) {
        let streams = &mut self.set.streams;
        let own = self.term.session.stream();
        if self.set.voters.is_empty() {
            streams.clear();
        } else if !streams.contains(&own) {
            streams.push(own);
            streams.drain(..streams.len().saturating_sub(MAX_STREAMS));
        }
    }

    /// Returns the stores that must have a write before it is acknowledged.
    pub fn awaited(&self) -> impl Iterator<Item = (&Uuid, &BackendId)> {
        self.in_sync.iter().chain(&self.joining)
    }

    /// Returns whether a write may be acknowledged. `holds` returns whether a store has the write.
    pub fn may_acknowledge(&self, holds: impl Fn(&Uuid, &BackendId) -> bool) -> bool {
        self.is_established && self.awaited().all(|(store, id)| holds(store, id))
    }

    /// Returns a set of `voters` whose members are all those that are usable and have every write.
    /// Returns `None` if those are not a majority.
    fn largest_set_for(&self, voters: Stores, observed: &StoreObservations) -> Option<InSyncSet> {
        let is_member = |store: &Uuid| {
            observed.usable.contains(store)
                && (self.in_sync.contains_key(store) || observed.filled.contains_key(store))
        };
        let members = voters.keys().copied().filter(is_member).collect();
        let set = InSyncSet { voters, members, ..self.set.clone() };
        (set.members.len() >= set.majority()).then_some(set)
    }

    /// Returns the set with the next change of voters, if one is due and possible. Once voting has
    /// begun, only one voter changes at a time, so that the old and the new majorities intersect.
    fn next_voter_change(&self, observed: &StoreObservations) -> Option<InSyncSet> {
        if self.set.voters.is_empty() {
            return self.with_first_voters(observed);
        }
        self.with_voter_removed(observed).or_else(|| self.with_voter_added(observed))
    }

    /// Makes all filled stores voters, if enough of them are usable for voting to begin.
    fn with_first_voters(&self, observed: &StoreObservations) -> Option<InSyncSet> {
        let set = self.largest_set_for(observed.filled.clone(), observed)?;
        (set.members.len() >= MIN_VOTERS).then_some(set)
    }

    /// Removes the first voter that is leaving or has been replaced, and without which the members
    /// are still a majority.
    fn with_voter_removed(&self, observed: &StoreObservations) -> Option<InSyncSet> {
        for (store, id) in &self.set.voters {
            // A wiped store stays a voter until its replacement, under the same backend id, is
            // filled.
            let is_replaced = self.filled_non_voters(observed).any(|(_, other)| other == id);
            if !is_replaced && !observed.leaving.contains(store) {
                continue;
            }

            let mut remaining_voters = self.set.voters.clone();
            remaining_voters.remove(store);
            if let Some(set) = self.largest_set_for(remaining_voters, observed) {
                return Some(set);
            }
        }
        None
    }

    /// Adds the first filled store whose backend id no voter has.
    fn with_voter_added(&self, observed: &StoreObservations) -> Option<InSyncSet> {
        let is_unused = |id: &BackendId| self.set.voters.values().all(|voter| voter != id);
        let (store, id) = self.filled_non_voters(observed).find(|(_, id)| is_unused(id))?;

        let mut voters = self.set.voters.clone();
        voters.insert(*store, id.clone());
        self.largest_set_for(voters, observed)
    }

    fn filled_non_voters<'s>(
        &'s self,
        observed: &'s StoreObservations,
    ) -> impl Iterator<Item = (&'s Uuid, &'s BackendId)> {
        observed.filled.iter().filter(|(store, _)| !self.set.voters.contains_key(store))
    }

    /// Returns the set to write to etcd and then to all of its members, if any.
    pub fn propose(&mut self, observed: &StoreObservations) -> Option<InSyncSet> {
        // The voters change only after the previous change has been committed.
        let changed = if self.is_committed { self.next_voter_change(observed) } else { None };
        let next = changed.or_else(|| self.largest_set_for(self.set.voters.clone(), observed))?;
        if next == self.set && self.is_committed {
            return None;
        }

        debug_assert!(next.members.len() >= next.majority(), "a proposed set is no majority");
        debug_assert!(
            self.set.voters.is_empty() || next.voters.len().abs_diff(self.set.voters.len()) <= 1,
            "a proposal changes more than one voter"
        );
        self.set = InSyncSet { version: next.version + 1, ..next };
        self.register_own_stream();
        self.in_sync.extend(members_of(&self.set));
        self.joining.retain(|store, _| !self.in_sync.contains_key(store));
        self.is_committed = false;
        Some(self.set.clone())
    }

    /// Notes that the last proposal has been written everywhere.
    pub fn commit(&mut self) {
        self.in_sync = members_of(&self.set);
        self.is_committed = true;
        self.is_established = true;
    }
}
