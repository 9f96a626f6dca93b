//! Simulated administrator actions: adding, removing, pausing and recovering backends, making them
//! read-only, migrating and rebalancing replicas, and cancelling and retrying pins.

use std::time::Duration;

use cairnfs_backends::{Micros, PlaceSettings, Price, Scrub, Usage};
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid, Timestamp};
use cairnfs_metadata::{BackendRecord, CopyRecord, CopyState, MoveKind, MoveRecord, VerifyMethod};
use cairnfs_replication::machine::{BackendTable, Job, Outcome, Standing, Task};

use crate::location::{BlockState, Location, leaves};
use crate::world::{World, facts, short};

impl World {
    /// Performs at most one random administrator action.
    pub fn administer(&mut self) {
        let Some(random) = &mut self.administrator else { return };
        let what = random.u8(0..100);
        let place = random.usize(1..self.places.len());
        let other = random.usize(1..self.places.len());
        let on = random.bool();
        let id = self.places[place].id.clone();
        let to = self.places[other].id.clone();
        let now = self.clock.now();
        match what {
            0..8 => {
                self.note(format!("{id} read-only: {on}"));
                self.backend_table.write().set_read_only(&id, on, now);
            }
            8..14 if self.places[place].up => {
                self.note(format!("{id} recovered by hand"));
                let facts = facts(&self.places[place]);
                self.backend_table.write().recovered(&id, facts, now);
            }
            14..22 if place != other => {
                self.note(format!("copies move from {id} to {to}"));
                self.start_migration(MoveKind::Migrate, Some(id).zip(Some(to)), now);
            }
            22..28 => {
                self.note("places are evened out".into());
                self.start_migration(MoveKind::Rebalance, None, now);
            }
            28..40 => {
                let one = (what < 38).then_some(&id);
                self.note(format!("{} held: {on}", one.map_or("all", |id| id.as_str())));
                self.backend_table.write().set_paused(one, on);
                self.machine.pauses_changed();
            }
            40..48 => {
                let all: Vec<Cid> = self.contents.keys().copied().collect();
                let Some(root) = self.administrator.as_mut().and_then(|random| random.choice(all))
                else {
                    return;
                };
                if on {
                    let waited = self.machine.cancel(&root).unwrap();
                    self.note(format!("{} cancelled: {waited}", short(&root)));
                } else {
                    self.note(format!("{} is tried again", short(&root)));
                    self.machine.retry(&[root]).unwrap();
                }
            }
            48..54 if self.places[place].member => self.leave(place, on),
            48..58 if !self.places[place].member => self.join(place),
            _ => {}
        }
    }

    /// Removes a backend, unless it holds the last verified, readable replica of a pin. With `cut`,
    /// the daemon crashes after writing the configuration but before updating the metadata.
    fn leave(&mut self, place: usize, cut: bool) {
        let id = self.places[place].id.clone();
        let members = self.places.iter().skip(1).filter(|place| place.member).count();
        if members < 2 || self.machine.is_moving(&id) || self.has_last_copies(&id) {
            return;
        }
        self.note(format!("{id} is removed{}", if cut { ", and a crash" } else { "" }));

        // Count the backend's replicas as lost to faults.
        let known = self.contents.keys().chain(self.removed.keys());
        let good: Vec<Cid> = known.filter(|r| self.places[place].is_good(r)).copied().collect();
        good.iter().for_each(|root| self.lost(root));
        let left = &mut self.places[place];
        left.member = false;
        left.aside = std::mem::take(&mut left.truth);
        left.condemned.clear();
        for known in [&mut left.read, &mut left.stored] {
            known.clear();
        }

        if cut {
            self.crash();
        } else {
            self.backend_table.write().remove(&id);
            self.clear(&id);
        }
        self.check();
    }

    fn has_last_copies(&self, id: &BackendId) -> bool {
        let places = self.machine.locations();
        let proven = |copy: &CopyRecord| match places.standing(copy) {
            Some((number, Standing::Good)) => {
                copy.is_fully_verified() && places.all[number].readable
            }
            _ => false,
        };

        self.contents.keys().any(|root| {
            let record = self.content(root).unwrap();
            record.good_copies().any(|copy| copy.backend == *id)
                && !record.copies.iter().any(|copy| copy.backend != *id && proven(copy))
        })
    }

    /// Adds a previously removed backend under the same name, with some of its old data.
    fn join(&mut self, place: usize) {
        let id = self.places[place].id.clone();
        self.note(format!("{id} is added"));
        self.clear(&id);

        let mut aside = std::mem::take(&mut self.places[place].aside);
        if let Some(random) = &mut self.administrator {
            aside.retain(|_, _| random.u8(0..4) > 0);
        }

        let joined = &mut self.places[place];
        (joined.member, joined.truth) = (true, aside);
        // Old replicas count only after they are read back or uploaded again: see `check`.
        (joined.away_at, joined.doubted_at) = (self.now, self.now);
        let now = self.clock.now();
        join(&mut self.backend_table.write(), &self.places[place], BackendRecord::default(), now);
        let at = &self.places[place];
        self.machine.queues().lock().limit(&at.id, &settings(at), now);
        self.plan_anew();
    }

    /// Clears a backend's metadata, as the daemon does before adding it and after removing it.
    fn clear(&mut self, id: &BackendId) {
        self.namespace.forget_backend(id).unwrap();
        self.namespace.set_backend_record(id, None).unwrap();
        self.save();
        self.plan_anew();
    }

    fn plan_anew(&mut self) {
        self.machine.request_sweep();
        self.machine.queues().lock().request_scan(true);
    }

    /// Completes a task whose backend has been removed. It either fails or reports a late success.
    pub fn late(&mut self, place: usize, task: &Task) -> Outcome {
        if task.job != Job::Send || self.random.bool() {
            return Outcome::Failed("the place left".into());
        }
        let at = &mut self.places[place];
        for number in leaves(&task.root) {
            at.leaves[number].get_or_insert(BlockState::Good);
        }
        at.aside.insert(task.root, BlockState::Good);
        Outcome::Stored(CopyState::Claimed, VerifyMethod::Written)
    }

    /// Starts a migration job, or ends the running one, so that at most one is active.
    fn start_migration(
        &mut self,
        kind: MoveKind,
        way: Option<(BackendId, BackendId)>,
        since: Timestamp,
    ) {
        let under_way = self.machine.moves().first().map(|(number, ..)| *number);
        if let Some(number) = under_way {
            self.note("moves end".into());
            self.machine.end_move(number).unwrap();
            return;
        }
        let (from, to) = way.unzip();
        let record = MoveRecord { kind, from, to, below: None, since, contents: 0, bytes: 0 };
        self.machine.begin_move(&record).unwrap();
    }

    /// Resumes replication and makes every backend writable.
    pub fn release_all(&mut self) {
        let ids: Vec<_> = self.places.iter().skip(1).map(|place| place.id.clone()).collect();
        let now = self.clock.now();
        let mut backend_table = self.backend_table.write();
        for id in &ids {
            backend_table.set_read_only(id, false, now);
            backend_table.set_paused(Some(id), false);
        }

        backend_table.set_paused(None, false);
        drop(backend_table);
        self.machine.pauses_changed();
    }

    /// Returns the usage that a backend reports. Some backends fit all pins, others only a few.
    pub fn usage(&self, place: usize) -> Usage {
        let used = self.places[place].truth.len() as u64 * (32 << 20);
        let capacity = (1 + place as u64 % 4) << 31;
        Usage {
            used_bytes: Some(used),
            capacity_bytes: Some(capacity),
            available_bytes: Some(capacity.saturating_sub(used)),
        }
    }

    /// Advances the migration jobs by one step, as the daemon does.
    pub fn move_some(&mut self) {
        if self.machine.moves().is_empty() {
            return;
        }
        for (number, _, report) in self.machine.move_some().unwrap() {
            if report.finished {
                self.note("moves are done".into());
                self.machine.end_move(number).unwrap();
            }
        }
    }

    pub fn is_read_only(&self, place: usize) -> bool {
        let backend_table = self.backend_table.read();
        backend_table.get(&self.places[place].id).is_some_and(|member| member.record.read_only)
    }
}

/// Returns the settings that the backend's URL would specify.
pub fn settings(place: &Location) -> PlaceSettings {
    let scrub = if place.audits { Scrub::Audit } else { Scrub::Full };
    let micros = |price: u64| Micros(price * 10_000);
    PlaceSettings {
        tier: place.tier.map(str::to_owned),
        gather: Some(Duration::from_secs(place.gather)),
        price: Price { gb_month: micros(place.price), ..Price::default() },
        scrub,
        ..PlaceSettings::default()
    }
}

/// Registers a backend in the backend table.
pub fn join(
    backend_table: &mut BackendTable,
    place: &Location,
    record: BackendRecord,
    now: Timestamp,
) {
    backend_table.add(place.id.clone(), String::new(), settings(place), record, now);
    if place.up {
        backend_table.opened(&place.id, facts(place), now);
    }
}
