//! Runs the rules against simulated stores and etcd, one request at a time in a seeded order.
//!
//! Former leaders keep running, requests get lost, stores are wiped and etcd is restored. Every new
//! leader must load all that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use cairnfs_backends::journal::vote::{InSyncSet, Stores, Term, Vote};
use cairnfs_base::types::{BackendId, VolumeId, WriterId};
use fastrand::Rng;
use uuid::Uuid;

use super::rules::{Election, Roster, StoreObservations};

const MACHINES: usize = 4;
const STEPS: usize = 600;
/// An election or a commit is interrupted after one in this many requests.
const CRASH_ONE_IN: u8 = 16;

/// A deliberate violation of the rules, which the model must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    AcknowledgesBeforeCommit,
    LoadsFromOutsider,
    WipedStoreVotes,
}

/// Writes, each identified by the step in which it was made.
type Writes = BTreeSet<usize>;

/// A simulated storage node. A wipe gives it a new `id` under the same `name`.
struct Store {
    id: Uuid,
    name: BackendId,
    vote: Vote,
    writes: Writes,
}

impl Store {
    /// Returns whether the store accepted the term and the set.
    fn advance(&mut self, term: &Term, set: Option<&InSyncSet>) -> bool {
        let Some(vote) = self.vote.advanced(term, set) else { return false };
        self.vote = vote;
        true
    }
}

#[derive(Clone, Default)]
struct Etcd {
    leader: Option<Term>,
    set: Option<InSyncSet>,
}

/// A session that has won an election, and may not know that it has been replaced.
struct Leader {
    roster: Roster,
    writes: Writes,
    /// The writes that each store has confirmed.
    stored: BTreeMap<Uuid, Writes>,
    filled: Stores,
    /// The requests that the last proposal still needs, last first.
    requests: Vec<Recipient>,
}

/// The recipient of a request that writes a proposed set.
enum Recipient {
    Etcd,
    Store(Uuid),
}

/// One seeded run of the simulation.
struct Model {
    random: Rng,
    bug: Option<Bug>,
    volume: VolumeId,
    stores: Vec<Store>,
    etcd: Etcd,
    /// The backup from which etcd may be restored.
    snapshot: Etcd,
    leaders: Vec<Leader>,
    acknowledged: Writes,
    elections: usize,
}

impl Model {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let name = |number| format!("s{number}").parse::<BackendId>().unwrap();
        let voters: Stores = (0..3).map(|number| (Uuid::from_u128(number), name(number))).collect();
        let members = voters.keys().copied().collect();
        let set = Some(InSyncSet { voters, members, ..InSyncSet::default() });
        let store = |number| Store {
            id: Uuid::from_u128(number),
            name: name(number),
            vote: Vote { term: None, in_sync: set.clone() },
            writes: Writes::new(),
        };

        Self {
            random: Rng::with_seed(seed),
            bug,
            volume: VolumeId::random(),
            stores: (0..MACHINES as u128).map(store).collect(),
            etcd: Etcd { leader: None, set },
            snapshot: Etcd::default(),
            leaders: Vec::new(),
            acknowledged: Writes::new(),
            elections: 0,
        }
    }

    /// Draws the machines that respond. Each does with a probability of three in four.
    fn reachable(&mut self) -> Vec<usize> {
        (0..MACHINES).filter(|_| self.random.u8(..4) > 0).collect()
    }

    /// Runs an election in a new term. Returns `None` if it fails or the candidate crashes.
    fn elect(&mut self) -> Option<Leader> {
        let epochs = self.reachable().into_iter().map(|machine| self.stores[machine].vote.epoch());
        let epoch = epochs.chain(self.etcd.leader.map(|term| term.epoch)).max().unwrap_or(0) + 1;
        let term = Term { volume: self.volume, epoch, session: WriterId::random() };
        self.etcd.leader = Some(term);

        let mut fenced = Vec::new();
        for machine in self.reachable() {
            if self.stores[machine].advance(&term, None) {
                fenced.push(machine);
            }
        }

        let mut newest = self.etcd.set.clone();
        for set in fenced.iter().flat_map(|machine| &self.stores[*machine].vote.in_sync) {
            set.update(&mut newest);
        }

        let newest = newest?;
        let identify = |machine: &usize| {
            let store = &self.stores[*machine];
            let namesake = newest.voters.iter().find(|(_, name)| **name == store.name);
            let id = match namesake {
                Some((id, _)) if self.bug == Some(Bug::WipedStoreVotes) => *id,
                _ => store.id,
            };
            (id, store.name.clone())
        };

        let election = Election::new(&newest, &fenced.iter().map(identify).collect())?;
        if election.obstacle().is_some() {
            return None;
        }

        let roster = Roster::new(term, Some(&newest));
        for machine in fenced {
            self.stores[machine].advance(&term, Some(&roster.set));
            if self.random.u8(..CRASH_ONE_IN) == 0 {
                return None;
            }
        }

        let source = match self.bug {
            Some(Bug::LoadsFromOutsider) => self.random.choice(election.present.into_values()),
            _ => self.random.choice(election.sources()),
        }?;
        let writes = self.stores.iter().find(|store| store.name == source)?.writes.clone();
        Some(Leader {
            roster,
            writes,
            stored: BTreeMap::new(),
            filled: Stores::new(),
            requests: Vec::new(),
        })
    }

    /// Lets the leader observe random stores, and queues the requests for the set that it proposes.
    fn propose(&mut self, leader: &mut Leader) {
        let usable: BTreeSet<_> =
            self.reachable().into_iter().map(|machine| self.stores[machine].id).collect();
        let roster = &mut leader.roster;
        roster.joining.retain(|store, _| usable.contains(store));
        leader.filled.retain(|store, _| roster.joining.contains_key(store));

        let voters = roster.set.voters.keys().copied();
        let leaving =
            voters.filter(|_| roster.set.voters.len() > 2 && self.random.u8(..12) == 0).collect();
        if let Some(set) =
            roster.propose(&StoreObservations { usable, filled: leader.filled.clone(), leaving })
        {
            leader.filled.retain(|store, _| !set.members.contains(store));
            leader.requests =
                set.members.into_iter().map(Recipient::Store).chain([Recipient::Etcd]).collect();
            if self.bug == Some(Bug::AcknowledgesBeforeCommit) {
                roster.in_sync.retain(|store, _| roster.set.members.contains(store));
            }
        }
    }

    /// Sends the next request of the leader's proposal. A failed request abandons the proposal.
    fn continue_commit(&mut self, leader: &mut Leader) {
        let Roster { term, set, .. } = &leader.roster;
        let has_succeeded = match leader.requests.pop() {
            Some(Recipient::Store(id)) => {
                self.stores.iter_mut().any(|store| store.id == id && store.advance(term, Some(set)))
            }
            Some(Recipient::Etcd) if self.etcd.leader == Some(*term) => {
                self.etcd.set = Some(set.clone());
                true
            }
            _ => false,
        };

        if !has_succeeded || self.random.u8(..CRASH_ONE_IN) == 0 {
            leader.requests.clear();
        } else if leader.requests.is_empty() {
            leader.roster.commit();
        }
    }

    /// Lets the leader take one random step, and records the writes that it may then acknowledge.
    fn act(&mut self, leader: &mut Leader, step: usize) {
        let store = &mut self.stores[self.random.usize(..MACHINES)];
        // Out of twelve steps, one writes, one lets the store join, one proposes a set and three
        // continue a commit. The others, and those whose condition fails, copy the leader's writes
        // to the store.
        match self.random.u8(..12) {
            0 => {
                leader.writes.insert(step);
            }
            1 if !leader.roster.in_sync.contains_key(&store.id) => {
                leader.roster.joining.insert(store.id, store.name.clone());
            }
            2 if leader.requests.is_empty() => self.propose(leader),
            3..=5 => self.continue_commit(leader),
            _ if store.advance(&leader.roster.term, None) => {
                store.writes.clone_from(&leader.writes);
                leader.stored.insert(store.id, leader.writes.clone());
                if leader.roster.joining.contains_key(&store.id) {
                    leader.filled.insert(store.id, store.name.clone());
                }
            }
            _ => {}
        }

        let is_acknowledged = |write: &&usize| {
            leader.roster.may_acknowledge(|store, _| {
                leader.stored.get(store).is_some_and(|writes| writes.contains(write))
            })
        };
        self.acknowledged.extend(leader.writes.iter().filter(is_acknowledged));
    }

    fn wipe_random_store(&mut self) {
        let store = &mut self.stores[self.random.usize(..MACHINES)];
        store.id = Uuid::from_u128(self.random.u128(..));
        store.vote = Vote::default();
        store.writes.clear();
    }

    /// Returns whether no acknowledged write was lost.
    fn run(&mut self) -> bool {
        for step in 0..STEPS {
            match self.random.u16(..400) {
                0 => self.wipe_random_store(),
                1..=2 => self.snapshot = self.etcd.clone(),
                3..=4 => self.etcd = self.snapshot.clone(),
                5..=10 => {
                    let elected = self.elect();
                    self.elections += usize::from(elected.is_some());
                    self.leaders.extend(elected);
                }
                roll if !self.leaders.is_empty() => {
                    // The previous leader still takes about one step in six.
                    let index = self.leaders.len().saturating_sub(if roll < 80 { 2 } else { 1 });
                    let mut leader = self.leaders.remove(index);
                    self.act(&mut leader, step);
                    self.leaders.insert(index, leader);
                }
                _ => {}
            }

            let newest = self.leaders.iter().max_by_key(|leader| leader.roster.term.epoch);
            if newest.is_some_and(|leader| !self.acknowledged.is_subset(&leader.writes)) {
                return false;
            }
        }

        true
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("CAIRN_MODEL_RUNS").map_or(2000, |text| text.parse().unwrap())
}

#[test]
fn no_acknowledged_write_is_lost() {
    let mut eventful = 0;
    for seed in seeds() {
        let mut model = Model::new(seed, None);
        assert!(model.run(), "seed {seed}");
        eventful += u64::from(model.elections > 2 && model.acknowledged.len() > 5);
    }
    assert!(eventful > seeds().end / 4, "only {eventful} runs had failovers and writes");
}

#[test]
fn planted_bugs_lose_writes() {
    for bug in [Bug::AcknowledgesBeforeCommit, Bug::LoadsFromOutsider, Bug::WipedStoreVotes] {
        assert!(seeds().any(|seed| !Model::new(seed, Some(bug)).run()), "{bug:?} went unnoticed");
    }
}
