//! Random events: client activity, backend faults, clock jumps and daemon crashes.

use std::time::Duration;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{Cid, Timestamp};

use crate::location::{Block, BlockState, LEAVES, Location, blocks};
use crate::world::{World, short};

impl World {
    /// Applies one random event.
    pub fn event(&mut self) {
        let place = self.random.usize(1..self.places.len());
        let id = self.places[place].id.clone();
        match self.random.u8(0..100) {
            0..32 => {
                for _ in 0..self.random.usize(1..4) {
                    self.write();
                }
            }
            32..35 => {
                let all: Vec<Cid> = self.contents.keys().copied().collect();
                if let Some(root) = self.random.choice(all) {
                    self.remove(&root);
                }
            }
            35..50 => {
                let up = !self.places[place].up;
                self.places[place].up = up;
                self.places[place].away_at = self.now;
                if up && self.machine.locations().get(&id).is_some_and(|known| known.given_up) {
                    self.places[place].doubted_at = self.now;
                }
                self.note(format!("{id} is {}", if up { "back" } else { "away" }));
            }
            50..54 => {
                self.note(format!("{id} lost everything"));
                self.damage(place, |at| {
                    let all = std::mem::take(&mut at.truth).into_keys().map(Block::Root);
                    at.harmed.extend(all.chain((0..LEAVES).map(Block::Leaf)));
                    at.leaves = [None; LEAVES];
                });
            }
            54..62 => {
                let rotten = self.random.bool().then_some(BlockState::Rotten);
                let one = self.random.usize(0..self.places.len());
                let all: Vec<Cid> = self.places[one].truth.keys().copied().collect();
                let Some(root) = self.random.choice(all) else { return };
                let there = |block: &Block| self.places[one].block(block).is_some();
                let blocks: Vec<Block> = blocks(&root).filter(there).collect();
                if let Some(block) = self.random.choice(blocks) {
                    let id = self.places[one].id.clone();
                    self.note(format!("{id} {} {block:?} became {rotten:?}", short(&root)));
                    self.damage(one, |at| {
                        at.harmed.insert(block);
                        at.set(block, rotten);
                    });
                }
            }
            62..67 => {
                let full = !self.places[place].full;
                self.places[place].full = full;
                self.note(format!("{id} full: {full}"));
            }
            67..71 => {
                let lies = !self.places[place].lies;
                self.places[place].lies = lies;
                self.note(format!("{id} lies: {lies}"));
            }
            71..77 => {
                self.places[place].refuses = *self.random.choice(&[0, 0, 5, 30, 90]).unwrap();
                self.places[place].applied_then_failed =
                    *self.random.choice(&[0, 0, 10, 60]).unwrap();
                self.note(format!("{id} refuses {}", self.places[place].refuses));
            }
            77..80 => {
                self.places[place].slow = *self.random.choice(&[1, 1, 20, 500]).unwrap();
                self.note(format!("{id} slow {}", self.places[place].slow));
            }
            80..84 => {
                let draining = self.random.bool();
                self.note(format!("{id} draining: {draining}"));
                self.backend_table.write().set_draining(&id, draining);
            }
            84..88 => self.jump(),
            88..92 => self.change_policy(),
            92..96 => self.save(),
            _ => {
                self.note("crash".into());
                self.crash();
            }
        }
    }

    /// Silently corrupts or deletes blocks at a location, and records the lost replicas.
    fn damage(&mut self, place: usize, change: impl FnOnce(&mut Location)) {
        let known = self.contents.keys().chain(self.removed.keys());
        let good: Vec<Cid> = known.filter(|r| self.places[place].is_good(r)).copied().collect();
        change(&mut self.places[place]);

        // A cached copy is not part of any guarantee.
        let counts = !self.cache || place > 0;
        for root in good.iter().filter(|_| counts) {
            if !self.places[place].is_good(root) {
                self.lost(root);
            }
        }

        // Check immediately, while the damage is attributable to this fault alone.
        self.check();
    }

    /// Steps the wall clock forwards or backwards.
    fn jump(&mut self) {
        let seconds = i64::from(self.random.i32(-200_000..200_000));
        let now = self.clock.now();
        let to = Timestamp { seconds: now.seconds + seconds, ..now };
        self.note(format!("the clock jumps by {seconds} s"));
        self.clock.set(to);
        self.forget_absences();
        self.clock.advance(Duration::ZERO);
    }

    /// Resets outage tracking, because the daemon may restart grace periods and forget recent
    /// state.
    pub fn forget_absences(&mut self) {
        for place in &mut self.places {
            (place.away_at, place.doubted_at) = (self.now, 0);
        }
    }

    /// Stops all faults. Backends return with whatever data they still have.
    pub fn calm_down(&mut self) {
        self.note("calm".into());
        self.calm = true;
        for place in &mut self.places {
            place.heal();
        }

        let ids: Vec<_> = self.places.iter().skip(1).map(|place| place.id.clone()).collect();
        for id in ids {
            self.backend_table.write().set_draining(&id, false);
        }

        if self.administrator.is_some() {
            self.release_all();
        }
    }
}
