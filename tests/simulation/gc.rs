//! Simulated garbage collection, following the daemon's rules.
//!
//! A pass marks all live blocks, deletes released replicas, and sweeps a listing that may fail or
//! be incomplete. The sweep deletes a block only after two passes, a grace period apart, found it
//! dead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::ContentRecord;
use cairnfs_replication::machine::{Content, DeletionCheck};

use crate::location::{Block, LEAVES, blocks};
use crate::world::{HOUR, World, short};

/// Grace period before a dead block is deleted, in seconds.
const TRASH_S: i64 = 24 * 3600;
/// Retention of the record of an unreferenced pin that has remote replicas, in seconds.
const KEEP_S: i64 = 72 * 3600;

type Marks = BTreeSet<Block>;

fn counts_at(record: &ContentRecord, id: &BackendId) -> bool {
    record.good_copies().any(|copy| copy.backend == *id)
}

impl World {
    /// Runs a GC pass at each location that is due for one.
    pub fn collect(&mut self) {
        for place in 0..self.places.len() {
            if self.places[place].collected_at > self.now {
                continue;
            }

            self.places[place].collected_at = self.now + self.random.u64(HOUR..18 * HOUR);
            let at = &self.places[place];
            if place == 0 {
                self.collect_here();
            } else if at.up && at.member && !self.is_read_only(place) {
                self.collect_at(place);
                self.check_whole(place);
                self.check();
            }
        }
    }

    /// Returns the live blocks, the blocks of unreferenced pins that still have a good replica at
    /// `id`, and the pins whose replica at `id` was released.
    fn mark(&self, id: &BackendId) -> (Marks, Marks, Vec<Cid>) {
        let in_hand: BTreeSet<Cid> =
            self.machine.queues().lock().all_in_hand().into_iter().collect();
        let mut marks = Marks::new();
        let mut spared = Marks::new();
        let mut given_up = Vec::new();
        marks.extend(in_hand.iter().flat_map(blocks));
        self.namespace
            .each_content(&mut |root, record| {
                if record.refs == 0 {
                    spared.extend(blocks(root).filter(|_| counts_at(record, id)));
                } else if record.is_given_up_at(id) && !in_hand.contains(root) {
                    given_up.push(*root);
                } else {
                    marks.extend(blocks(root));
                }
                ControlFlow::Continue(())
            })
            .unwrap();

        (marks, spared, given_up)
    }

    fn collect_at(&mut self, place: usize) {
        let id = self.places[place].id.clone();
        let (mut marks, spared, given_up) = self.mark(&id);

        // Write a checkpoint of the marked state before deleting anything.
        self.save();
        let (due, waiting): (Vec<Cid>, Vec<Cid>) =
            given_up.into_iter().partition(|root| self.may_collect(place, root));
        marks.extend(waiting.iter().flat_map(blocks));

        for root in due {
            if !self.may_collect(place, &root) {
                marks.extend(blocks(&root));
                continue;
            }

            self.check_release(place, &root, true);
            self.note(format!("{id} {} deleted", short(&root)));
            let gone: Vec<Block> = blocks(&root).collect();
            for block in gone.into_iter().rev() {
                if !marks.contains(&block) && !spared.contains(&block) {
                    self.places[place].set(block, None);
                }
                if self.random.u8(0..64) == 0 && !self.calm {
                    self.note(format!("{id}: the collection is cut off"));
                    return;
                }
            }

            self.machine.deleted(&[root], &id).unwrap();
            self.check_above_min(&root);
        }
        self.sweep(place, &id, marks);
    }

    /// Returns a possibly incomplete listing of the backend's blocks, or `None` if listing fails.
    fn list(&mut self, place: usize) -> Option<Vec<Block>> {
        let at = &self.places[place];
        let mut all: Vec<Block> = at.truth.keys().copied().map(Block::Root).collect();
        all.extend((0..LEAVES).filter(|n| at.leaves[*n].is_some()).map(Block::Leaf));
        if !self.calm {
            match self.random.u8(0..8) {
                0 => return None,
                1..4 => all.retain(|_| self.random.u8(0..3) > 0),
                _ => {}
            }
        }
        Some(all)
    }

    fn sweep(&mut self, place: usize, id: &BackendId, mut marks: Marks) {
        let Some(listed) = self.list(place) else { return };
        let now_s = self.clock.now().seconds;
        let mut due = BTreeSet::new();
        let mut keep = BTreeMap::new();
        for block in listed.into_iter().filter(|block| !marks.contains(block)) {
            // A timestamp in the future means that the clock was set back.
            let since = self.places[place].condemned.get(&block).copied();
            let since = since.filter(|at| *at <= now_s).unwrap_or(now_s);
            if now_s - since >= TRASH_S {
                due.insert(block);
            } else {
                keep.insert(block, since);
            }
        }

        for block in keep.keys() {
            if let Block::Root(root) = block {
                marks.extend(blocks(root));
            }
        }

        self.namespace
            .each_content(&mut |root, record| {
                if record.refs == 0 && counts_at(record, id) && !due.contains(&Block::Root(*root)) {
                    marks.extend(blocks(root));
                }
                ControlFlow::Continue(())
            })
            .unwrap();
        self.places[place].condemned = keep;

        // Roots sort before leaves, so they are processed first.
        for block in due {
            if marks.contains(&block) {
                continue;
            }

            if let Block::Root(root) = &block {
                match self.machine.let_go(root, id).unwrap() {
                    DeletionCheck::Wanted => {
                        marks.extend(blocks(root));
                        continue;
                    }
                    DeletionCheck::Changed => self.save(),
                    DeletionCheck::Gone => {}
                }
            }

            self.places[place].set(block, None);
            if self.random.u8(0..32) == 0 && !self.calm {
                return;
            }
        }
    }

    /// Returns whether the released replica of `root` at `place` is safe to delete.
    fn may_collect(&mut self, place: usize, root: &Cid) -> bool {
        let Some(record) = self.content(root) else { return false };
        let policy = self.machine.policy_of(&record);
        let confirmed = self.confirmed(place, root);
        let places = self.machine.locations();
        let content = Content { root, record: &record, policy: &policy };
        let id = &self.places[place].id;
        let moment = self.machine.moment(&places);
        record.is_given_up_at(id) && content.may_collect(id, &confirmed, &moment)
    }

    /// Deletes unreferenced blocks from the local store. Their records are removed later.
    fn collect_here(&mut self) {
        let (marks, ..) = self.mark(&BackendId::local());
        let mut roots = Vec::new();
        self.namespace
            .each_content(&mut |root, record| {
                if record.refs == 0 && !marks.contains(&Block::Root(*root)) {
                    roots.push(*root);
                }
                ControlFlow::Continue(())
            })
            .unwrap();

        let now_s = self.clock.now().seconds;
        self.namespace.remove_unreferenced(&roots, (now_s, now_s - KEEP_S)).unwrap();
        let here = &mut self.places[0];
        here.truth.retain(|root, _| marks.contains(&Block::Root(*root)));
        for number in 0..LEAVES {
            if !marks.contains(&Block::Leaf(number)) {
                here.leaves[number] = None;
            }
        }
        self.save();
    }

    /// Checks that every replica recorded at `place` is complete, except for blocks lost to faults.
    pub fn check_whole(&self, place: usize) {
        let at = &self.places[place];
        let mut broken = None;
        self.namespace
            .each_content(&mut |root, record| {
                let lacks = |block: &Block| at.block(block).is_none() && !at.harmed.contains(block);
                if counts_at(record, &at.id)
                    && let Some(block) = blocks(root).find(lacks)
                {
                    broken = Some(format!("{block:?} of {}, refs {}", short(root), record.refs));
                }
                ControlFlow::Continue(())
            })
            .unwrap();

        if let Some(what) = broken {
            self.fail(&format!("{} has a copy by its row, and we deleted {what}", at.id));
        }
    }
}
